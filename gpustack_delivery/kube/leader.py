"""Leader election with a Lease.

A replica acquires the Lease when it is free or was not renewed for its duration. Because of clock
skew, each replica measures that on its own monotonic clock, from when it saw the last renewal. A
leader that cannot renew stops leading before the Lease expires. On shutdown it releases the Lease,
so that the next leader starts at once.

`FencedKube` checks `leading` before each write.
"""

import logging
import random
import threading
from collections.abc import Callable
from typing import Final

from gpustack_delivery.api_types.resources import LEASES, Json
from gpustack_delivery.api_types.wire import format_micro_time
from gpustack_delivery.errors import AlreadyExistsError, KubeError, NotFoundError
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.redaction import describe_defect
from gpustack_delivery.waiting import wait_until

LEASE_SECONDS: Final = 15
MAX_LEASE_SECONDS: Final = 3600
# The renew deadline and the retry period, as fractions of the Lease's duration.
_DEADLINE_SHARE: Final = 2 / 3
_RETRY_SHARE: Final = 2 / 15

_log = logging.getLogger(__name__)


class Elector:
    """Runs leader election from `start` to `stop`.

    `identity` must be unique, and `lease_seconds` the same in all replicas. Both callbacks run on
    the elector's thread, in pairs; another thread renews the Lease meanwhile.
    """

    def __init__(
        self,
        kube: Kube,
        clock: Clock,
        *,
        namespace: str,
        name: str,
        identity: str,
        lease_seconds: int = LEASE_SECONDS,
        on_started_leading: Callable[[], None],
        on_stopped_leading: Callable[[], None],
    ) -> None:
        self._kube = kube
        self._clock = clock
        self._namespace = namespace
        self._name = name
        self._identity = identity
        self._lease_seconds = lease_seconds
        self._on_started_leading = on_started_leading
        self._on_stopped_leading = on_stopped_leading
        self._changed = threading.Condition()
        self._stopping = False
        self._renewed_at: float | None = None  # None: not leading
        self._seen: tuple[object, float] | None = None  # the last renewal seen, and when
        self._renewer = threading.Thread(target=self._renew_loop, name="leader:renew", daemon=True)
        self._thread = threading.Thread(target=self._run_callbacks, name="leader", daemon=True)

    def start(self) -> None:
        """Join the election."""
        self._renewer.start()
        self._thread.start()

    def stop(self) -> None:
        """Stop leading and release the Lease."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        for thread in (self._thread, self._renewer):
            if thread.ident is not None:
                thread.join()

    @property
    def leading(self) -> bool:
        """Return whether this replica is the leader and has renewed its Lease recently enough."""
        return self._remaining_seconds() > 0

    @property
    def broken(self) -> bool:
        """Whether the thread that renews the Lease or the one that runs the callbacks crashed."""
        threads = (self._renewer, self._thread)
        ended = any(thread.ident is not None and not thread.is_alive() for thread in threads)
        return ended and not self._stopping

    def _remaining_seconds(self) -> float:
        """Return for how long this replica may still act as leader without renewing its Lease."""
        renewed_at = self._renewed_at
        if renewed_at is None:
            return 0.0
        return renewed_at + self._lease_seconds * _DEADLINE_SHARE - self._clock.monotonic()

    def _renew_loop(self) -> None:
        """Acquire or renew the Lease periodically until `stop`."""
        while True:
            began = self._clock.monotonic()
            held = False
            lost = False
            try:
                held = self._acquire_or_renew()
                lost = not held
            except KubeError as error:
                # A failed request leaves a leader in place until its deadline.
                _log.warning("the Lease cannot be acquired or renewed: %s %s", error, error.detail)
            except Exception as error:  # noqa: BLE001 - the replica must stay in the election
                _log.error("the election failed with an internal error: %s", describe_defect(error))
            with self._changed:
                if held:
                    self._renewed_at = began
                elif lost or not self.leading:
                    self._renewed_at = None
                self._changed.notify_all()
                jitter = random.uniform(0.8, 1.2)  # noqa: S311 - jitter, not cryptography
                pause = self._lease_seconds * _RETRY_SHARE * jitter
                deadline = self._clock.monotonic() + pause
                if wait_until(self._clock, self._changed, lambda: self._stopping, deadline):
                    return

    def _run_callbacks(self) -> None:
        """Run the callbacks as leadership is won and lost."""
        while self._await(leading=True):
            _log.info("leading as %s", self._identity)
            self._on_started_leading()
            self._await(leading=False)
            self._on_stopped_leading()
            _log.info("no longer leading")
        self._renewer.join()
        if self._renewed_at is not None:
            self._renewed_at = None
            self._release()

    def _await(self, *, leading: bool) -> bool:
        """Wait until `self.leading` has this value; False if `stop` came first."""
        with self._changed:
            while not self._stopping and self.leading is not leading:
                # Leadership expires without a notification, so that wait needs a timeout.
                left = None if leading else self._remaining_seconds()
                self._clock.wait(self._changed, left)
            return not self._stopping

    def _acquire_or_renew(self) -> bool:
        """Acquire or renew the Lease; return whether we hold it."""
        try:
            lease = self._kube.get(LEASES, self._name, self._namespace)
        except NotFoundError:
            try:
                self._kube.create(LEASES, self._body({}, 0), self._namespace)
            except AlreadyExistsError:
                return False
            return True
        spec = lease.get("spec") or {}
        holder = spec.get("holderIdentity") or ""
        if holder not in {"", self._identity} and not self._expired(spec):
            return False
        transitions = spec.get("leaseTransitions", 0)
        if holder != self._identity:
            transitions += 1
        body = self._body(spec, transitions)
        # The resourceVersion lets only one of two racing replicas succeed.
        self._kube.update(LEASES, lease | {"spec": body["spec"]})
        return True

    def _expired(self, spec: Json) -> bool:
        """Return whether another replica's Lease has expired, by our own clock."""
        now = self._clock.monotonic()
        renewal = (spec.get("holderIdentity"), spec.get("renewTime"), spec.get("leaseTransitions"))
        if self._seen is None or self._seen[0] != renewal:
            self._seen = (renewal, now)
        duration = spec.get("leaseDurationSeconds") or self._lease_seconds
        # No replica writes a longer duration, so cap it: nobody would release such a Lease.
        return now - self._seen[1] >= min(duration, MAX_LEASE_SECONDS)

    def _body(self, spec: Json, transitions: int) -> Json:
        now = format_micro_time(self._clock.now())
        acquired = now
        if spec.get("holderIdentity") == self._identity:
            acquired = spec.get("acquireTime", now)
        return {
            **LEASES.type_meta,
            "metadata": {"name": self._name, "namespace": self._namespace},
            "spec": {
                "holderIdentity": self._identity,
                "leaseDurationSeconds": self._lease_seconds,
                "acquireTime": acquired,
                "renewTime": now,
                "leaseTransitions": transitions,
            },
        }

    def _release(self) -> None:
        try:
            lease = self._kube.get(LEASES, self._name, self._namespace)
            spec = lease.get("spec") or {}
            if spec.get("holderIdentity") == self._identity:
                freed = spec | {"holderIdentity": "", "leaseDurationSeconds": 1}
                self._kube.update(LEASES, lease | {"spec": freed})
        except KubeError as error:
            _log.info("the Lease cannot be released and will expire: %s %s", error, error.detail)
