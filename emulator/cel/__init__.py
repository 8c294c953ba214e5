"""The subset of CEL that validation rules and policies use."""
