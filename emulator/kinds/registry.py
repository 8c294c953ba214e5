"""Which resources are served right now: the built-in ones, and those of established CRDs."""

import threading
from collections.abc import Iterable, Sequence

from emulator.contracts import Resource
from emulator.errors import not_emulated, not_served
from emulator.kinds.catalogue import builtin_kinds
from emulator.kinds.custom import Custom
from emulator.kinds.kind import Kind
from emulator.kinds.unserved import RESOURCES

Served = tuple[str, str, str]  # group, version, plural


class KindRegistry:
    """Kinds by group, version and plural. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        builtin = builtin_kinds()
        self._kinds: dict[Served, Kind] = {_key(kind.resource): kind for kind in builtin}
        self._unconverted: dict[tuple[str, str], Sequence[str]] = {}
        self._builtin_versions = frozenset(
            (one.resource.group, one.resource.version) for one in builtin
        )

    def kinds(self) -> tuple[Kind, ...]:
        with self._lock:
            return tuple(self._kinds.values())

    def replace(
        self, group: str, plural: str, kinds: Iterable[Custom], unconverted: Sequence[str] = ()
    ) -> None:
        """Replace all served versions of a CRD with `kinds`, which has one entry per version.

        `unconverted` names the versions that would need the CRD's conversion webhook.
        """
        with self._lock:
            self._unconverted[group, plural] = unconverted
            stale = [key for key in self._kinds if key[0] == group and key[2] == plural]
            for key in stale:
                del self._kinds[key]
            self._kinds.update({_key(kind.resource): kind for kind in kinds})

    def kind(self, resource: Resource) -> Kind:
        """Return the strategy of a resource. Raises ApiError 404 when it is no longer served."""
        return self.find(*_key(resource))

    def find(self, group: str, version: str, plural: str) -> Kind:
        """Return a resource's `Kind`. Raises ApiError 404, or 501 if it is not emulated."""
        found = self._kinds.get((group, version, plural))
        if found is None:
            if (group, version, plural) in RESOURCES:
                qualified = f"{plural}.{group}" if group else plural
                raise not_emulated(qualified)
            if version in self._unconverted.get((group, plural), ()):
                raise not_emulated(f"conversion webhooks, which {version} of {plural} needs")
            raise self.missing(group, version)
        return found

    def find_kind(self, api_version: str, kind: str) -> Kind | None:
        """Return the strategy of the resource whose objects carry this apiVersion and kind."""
        group, _, version = api_version.rpartition("/")
        for found in self.kinds():
            resource = found.resource
            if resource.group == group and resource.version == version and resource.kind == kind:
                return found
        return None

    def missing(self, group: str, version: str) -> Exception:
        """Return the 404 for an unknown resource: plain text outside built-in group versions."""
        return not_served(plain=(group, version) not in self._builtin_versions)


def _key(resource: Resource) -> Served:
    return (resource.group, resource.version, resource.plural)
