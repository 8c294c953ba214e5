"""Authentication, tokens, access reviews and RBAC. `Security` puts them together."""

from emulator.access.security import Security, SecurityOptions

__all__ = ["Security", "SecurityOptions"]
