"""The state that all verbs share: clock, store, kinds, authorizer and admission."""

import random
import uuid
from collections import Counter
from collections.abc import Callable

from emulator.clock import wait_until
from emulator.contracts import (
    Access,
    Admission,
    Authorizer,
    Clock,
    Json,
    Resource,
    Target,
    Virtual,
)
from emulator.errors import access_denied, not_found, version_ahead
from emulator.features import RECORDED
from emulator.kinds.catalogue import SHARED
from emulator.kinds.kind import Kind
from emulator.kinds.registry import KindRegistry
from emulator.objects import CollectionKey, ObjectStore
from emulator.patches import FieldPatcher
from emulator.timestamps import time

_VERSION_TIMEOUT_SECONDS = 3.0
HEARTBEAT_SECONDS = 10.0
"""How often a kubelet renews its Lease."""
_ALPHABET = "bcdfghjklmnpqrstvwxz2456789"


class State:
    """What the parts of one API server share: clock, store, kinds, authorizer and admission."""

    def __init__(self, clock: Clock, seed: int | None = None) -> None:
        """`seed` makes uids and generated names reproducible."""
        # Names and uids need no secrecy, and a test may want the same ones twice.
        self._random = random.Random()  # noqa: S311
        self._seed = seed
        self._draws: Counter[str] = Counter()
        self.clock = clock
        self.patcher = FieldPatcher()
        self.authorizer: Authorizer | None = None  # without one everybody may do everything
        self.admission: Admission | None = None
        self.store = ObjectStore()
        self.registry = KindRegistry()
        self.virtuals: dict[tuple[str, str, str], Virtual] = {}
        self.listeners: list[Callable[[Access], None]] = []
        self.features = RECORDED
        self.heartbeat_seconds = HEARTBEAT_SECONDS
        self.closed = False
        for kind in self.registry.kinds():
            self.store.open(collection_of(kind.resource))

    def authorize(self, access: Access) -> None:
        """Raise ApiError 403 unless the request is authorized."""
        for listener in self.listeners:
            listener(access)
        if self.authorizer is None:
            return
        decision = self.authorizer.decide(access)
        if not decision.allowed:
            raise access_denied(access, decision.reason)

    def now(self) -> str:
        """Return the current time as an API timestamp."""
        return self.time_after(0)

    def time_after(self, seconds: float) -> str:
        """Return the API timestamp of a time that is some seconds from now."""
        return time(self.clock.now() + seconds)

    def uid(self, of: str = "") -> str:
        """Return a new uid. With a random seed, each key `of` has its own repeatable sequence."""
        return str(uuid.UUID(int=self._random_for(f"uid {of}").getrandbits(128), version=4))

    def suffix(self, of: str) -> str:
        """Return a random suffix for generateName. With a seed, it is reproducible."""
        return "".join(self._random_for(f"suffix {of}").choices(_ALPHABET, k=5))

    def _random_for(self, what: str) -> random.Random:
        """Return a random generator for one draw.

        With a seed, each `what` has its own sequence, so the order of threads does not matter.
        """
        if self._seed is None:
            return self._random
        with self.store.lock:
            self._draws[what] += 1
            return random.Random(f"{self._seed} {what} {self._draws[what]}")  # noqa: S311 - no secret

    def stored(self, target: Target) -> Json:
        """Return the stored object a target names. Raises ApiError 404."""
        found = self.store.get(collection_of(target.resource), target.namespace, target.name)
        if found is None:
            raise not_found(target.resource, target.name)
        return found

    def kind(self, resource: Resource) -> Kind:
        """Return the strategy of a resource. Raises ApiError 404 when it is no longer served."""
        return self.registry.kind(resource)

    def await_version(self, version: int) -> None:
        """Wait until the store reaches a resourceVersion. Raises ApiError 504 on timeout."""
        with self.store.lock:
            if not wait_until(
                self.clock,
                self.store.changed,
                lambda: self.closed or self.store.version >= version,
                _VERSION_TIMEOUT_SECONDS,
            ):
                raise version_ahead(version, self.store.version)

    def retrying(self, attempt: Callable[[], Json | None]) -> Json:
        """Repeat an optimistic write until no concurrent write conflicts with it."""
        while True:
            result = attempt()
            if result is not None:
                return result


def collection_of(resource: Resource) -> CollectionKey:
    """Return the store's key of a resource; Events of both groups share one collection."""
    return SHARED.get(resource.collection, resource.collection)
