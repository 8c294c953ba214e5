"""Records on whose behalf a tree was downloaded, which decides who else may use it.

An artifact can resolve to its `expectedDigest` without the hub confirming that its namespace may
read the model. A tree's audience is the set of namespaces that may use the tree on such a digest
alone. It is stored in the tree's marker and sent to peers with the tree's listing.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from gpustack_delivery.api_types.resources import Json


class Scope(StrEnum):
    """Who may use a tree by its digest alone, which follows from how the tree was obtained."""

    EVERYONE = "Everyone"  # without a credential, or from an administrator's import
    NAMESPACES = "Namespaces"  # with the credentials of some namespaces
    UNRECORDED = "Unrecorded"  # by an older plugin, which recorded no audience


@dataclass(frozen=True, slots=True)
class Audience:
    """The namespaces that may use a tree by its digest alone; see `decisions.node.access`."""

    scope: Scope
    namespaces: frozenset[str] = frozenset()

    def __or__(self, other: Audience) -> Audience:
        """Return the union of two audiences; UNRECORDED adds nothing to a recorded audience."""
        if Scope.EVERYONE in (self.scope, other.scope):
            return EVERYONE
        if self == other:
            return self
        return Audience(Scope.NAMESPACES, self.namespaces | other.namespaces)

    @classmethod
    def from_wire(cls, wire: object) -> Audience:
        """Read an audience; a malformed one, or one in a newer format, admits no namespace."""
        match wire:
            case {"scope": Scope.EVERYONE}:
                return EVERYONE
            case None | {"scope": Scope.UNRECORDED}:
                return UNRECORDED
            case {"scope": Scope.NAMESPACES, "namespaces": list(names)}:
                return cls(Scope.NAMESPACES, frozenset(n for n in names if isinstance(n, str)))
        return NOBODY

    def to_wire(self) -> Json:
        """Write an audience."""
        return {"scope": self.scope.value, "namespaces": sorted(self.namespaces)}


EVERYONE: Final = Audience(Scope.EVERYONE)
NOBODY: Final = Audience(Scope.NAMESPACES)
UNRECORDED: Final = Audience(Scope.UNRECORDED)
