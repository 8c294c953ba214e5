"""Authentication, tokens, access reviews and RBAC. `Security` puts them together."""

from emulator.access.security import Security

__all__ = ["Security"]
