"""Records on whose behalf a tree was downloaded, which decides who else may use it.

An artifact can resolve to its `expectedDigest` without the hub confirming that its namespace may
read the model. Only a tree's allowed namespaces may use it on such a digest alone. They are stored
in the tree's marker and sent to peers with its listing, under the key `audience`.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from gpustack_delivery.api_types.resources import Json


class Scope(StrEnum):
    """Who may use a tree by its digest alone, which follows from how the tree was obtained."""

    EVERYONE = "Everyone"  # without a credential, or from an administrator's import
    NAMESPACES = "Namespaces"  # with the credentials of some namespaces
    UNRECORDED = "Unrecorded"  # by an older plugin, which recorded none


@dataclass(frozen=True, slots=True)
class AllowedNamespaces:
    """The namespaces that may use a tree by its digest alone; see `decisions.node.access`."""

    scope: Scope
    namespaces: frozenset[str] = frozenset()

    def __or__(self, other: AllowedNamespaces) -> AllowedNamespaces:
        """Return the union; UNRECORDED adds nothing to recorded namespaces."""
        if Scope.EVERYONE in (self.scope, other.scope):
            return EVERYONE
        if self == other:
            return self
        return AllowedNamespaces(Scope.NAMESPACES, self.namespaces | other.namespaces)

    @classmethod
    def from_wire(cls, wire: object) -> AllowedNamespaces:
        """Read the JSON form; a malformed or a newer one admits no namespace."""
        match wire:
            case {"scope": Scope.EVERYONE}:
                return EVERYONE
            case None | {"scope": Scope.UNRECORDED}:
                return UNRECORDED
            case {"scope": Scope.NAMESPACES, "namespaces": list(names)}:
                return cls(Scope.NAMESPACES, frozenset(n for n in names if isinstance(n, str)))
        return NOBODY

    def to_wire(self) -> Json:
        """Return the JSON form."""
        return {"scope": self.scope.value, "namespaces": sorted(self.namespaces)}


EVERYONE: Final = AllowedNamespaces(Scope.EVERYONE)
NOBODY: Final = AllowedNamespaces(Scope.NAMESPACES)
UNRECORDED: Final = AllowedNamespaces(Scope.UNRECORDED)
