"""Lets unchanged Go binaries follow the suite's clock; docs/go-clock.md describes how."""
