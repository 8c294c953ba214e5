"""The executable specification: black-box tests for every rule."""
