"""The API types as frozen dataclasses, and their JSON form; no I/O and no threads."""
