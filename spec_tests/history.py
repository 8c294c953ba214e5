"""Keeps every stored version of the contract's objects, and who wrote it.

A wrong state may heal before a test looks. Only the emulator shows all versions, so the history of
a real cluster is empty.
"""

import threading
from dataclasses import dataclass
from typing import Any, Final

from emulator.cluster import Cluster
from emulator.contracts import Access, Json
from emulator.objects import Change
from spec_tests import contract
from spec_tests.observe import USER_AGENT

_CORE_RESOURCES: Final = {"nodes", "pods", "events", "configmaps"}


@dataclass(frozen=True, slots=True)
class StoredWrite:
    """One stored write. `before` is empty for a creation, and `after` for a deletion."""

    resource: str
    before: Json
    after: Json
    by_the_suite: bool

    @property
    def metadata(self) -> Json:
        """Return the object's metadata."""
        found: Json = (self.after or self.before)["metadata"]
        return found

    def changes(self, part: str) -> bool:
        """Return whether the write changes a top-level field, such as spec or status."""
        return self.before.get(part) != self.after.get(part)


class History:
    """Records the API writes of an emulated cluster from now on, oldest first."""

    def __init__(self, cluster: Any) -> None:
        self._writes: list[StoredWrite] = []
        # The emulator authorizes and stores a write on the same thread.
        self._request = threading.local()
        if isinstance(cluster, Cluster):
            cluster.api.add_access_listener(self._note_caller)
            cluster.api.store.observers.append(self._record)

    def writes(self) -> list[StoredWrite]:
        """Return the writes so far."""
        return list(self._writes)

    def _note_caller(self, access: Access) -> None:
        # Only the suite's client within the process has no user agent, not even "unknown".
        self._request.by_the_suite = access.caller.user_agent in {"", USER_AGENT}

    def _record(self, change: Change) -> None:
        group, resource = change.collection
        if group == contract.GROUP or resource in _CORE_RESOURCES:
            after = {} if change.type == "DELETED" else change.object
            by_the_suite = getattr(self._request, "by_the_suite", False)
            self._writes.append(StoredWrite(resource, change.previous or {}, after, by_the_suite))
