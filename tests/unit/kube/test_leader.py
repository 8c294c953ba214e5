"""Leader election: one leader at a time, tolerance of clock skew, and a graceful hand-over."""

import threading
from collections.abc import Callable
from unittest import mock

import pytest

from gpustack_delivery.api_types.resources import LEASES
from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.kube.leader import MAX_LEASE_SECONDS, Elector
from gpustack_delivery.ports import Clock
from spec_tests.waiting import eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import SteppedClock
from tests.unit.worker.harness import NAMESPACE

LONGEST_RETRY = 2.4


class Candidate:
    """A replica that runs for leader and records each time that it wins or loses."""

    def __init__(self, kube: EmulatedKube, clock: Clock, name: str) -> None:
        self.kube = PartitionedKube(kube)
        self.transitions: list[str] = []
        self.elector = Elector(
            self.kube,  # type: ignore[arg-type]  # the three calls an elector makes
            clock,
            namespace=NAMESPACE,
            name="worker",
            identity=name,
            on_started_leading=lambda: self.transitions.append("won"),
            on_stopped_leading=lambda: self.transitions.append("lost"),
        )


class PartitionedKube:
    """A Kubernetes client whose calls raise Unreachable while the event `cut` is set."""

    def __init__(self, kube: EmulatedKube) -> None:
        self.cut = threading.Event()
        self._kube = kube

    def __getattr__(self, name: str) -> Callable[..., object]:
        if self.cut.is_set():
            raise UnreachableError("cut off")
        call: Callable[..., object] = getattr(self._kube, name)
        return call


def holder(kube: EmulatedKube) -> str:
    """Return who holds the Lease."""
    lease = kube.find(LEASES, "worker", NAMESPACE)
    return str(lease["spec"]["holderIdentity"]) if lease else "nobody"


def test_the_first_replica_leads_and_releases_the_lease() -> None:
    """After a graceful stop, the other replica leads without waiting for the expiry."""
    kube = EmulatedKube()
    clock = SteppedClock()
    first = Candidate(kube, clock, "first")
    second = Candidate(kube, clock, "second")
    first.elector.start()
    eventually(lambda: first.transitions == ["won"])
    assert first.elector.leading
    second.elector.start()
    clock.settle(4)
    assert holder(kube) == "first"
    assert second.transitions == []
    first.elector.stop()
    assert first.transitions == ["won", "lost"]
    assert not first.elector.leading
    assert holder(kube) == ""
    clock.advance(LONGEST_RETRY)
    eventually(lambda: second.transitions == ["won"])
    lease = kube.stored(LEASES, "worker", NAMESPACE)
    assert lease["spec"]["leaseTransitions"] == 1
    second.elector.stop()


def test_a_dead_leader_is_replaced_after_its_duration() -> None:
    """The old leader stops by itself first; only after its Lease ran out does another begin."""
    kube = EmulatedKube()
    clock = SteppedClock()
    first = Candidate(kube, clock, "first")
    second = Candidate(kube, clock, "second")
    first.elector.start()
    eventually(lambda: first.transitions == ["won"])
    second.elector.start()
    clock.settle(4)
    first.kube.cut.set()
    while not second.transitions:
        assert clock.monotonic() < 30
        clock.advance(0.5)
        clock.settle(4)
        assert not (first.elector.leading and second.elector.leading)
    assert clock.monotonic() >= 15
    assert first.transitions == ["won", "lost"]
    first.kube.cut.clear()
    clock.advance(LONGEST_RETRY)
    clock.settle(4)
    assert not first.elector.leading
    first.elector.stop()
    second.elector.stop()
    assert holder(kube) == ""


def test_a_leader_survives_a_short_outage() -> None:
    """An outage shorter than the renew deadline does not end leadership."""
    kube = EmulatedKube()
    clock = SteppedClock()
    only = Candidate(kube, clock, "only")
    only.elector.start()
    eventually(lambda: only.transitions == ["won"])
    clock.settle(2)
    only.kube.cut.set()
    for _ in range(14):
        clock.advance(0.5)
        clock.settle(2)
    only.kube.cut.clear()
    clock.advance(LONGEST_RETRY)
    clock.settle(2)
    assert only.elector.leading
    assert only.transitions == ["won"]
    only.elector.stop()


def test_clock_skew_does_not_expire_a_lease() -> None:
    """A Lease with old timestamps is valid as long as they keep changing."""
    kube = EmulatedKube()
    clock = SteppedClock()
    only = Candidate(kube, clock, "only")
    for second in range(40):
        spec = {
            "holderIdentity": "old",
            "leaseDurationSeconds": 15,
            "renewTime": f"2001-01-01T00:00:{second:02}Z",
        }
        kube.put(LEASES, {"metadata": {"name": "worker", "namespace": NAMESPACE}, "spec": spec})
        if second == 0:
            only.elector.start()
        clock.settle(2)
        clock.advance(LONGEST_RETRY)
    assert only.transitions == []
    only.elector.stop()
    assert only.transitions == []
    assert holder(kube) == "old"


def test_lease_duration_is_capped_at_an_hour() -> None:
    """A Lease written for decades and never renewed is taken over."""
    kube = EmulatedKube()
    clock = SteppedClock()
    spec = {"holderIdentity": "stranger", "leaseDurationSeconds": 2**31 - 1, "renewTime": "2099"}
    kube.put(LEASES, {"metadata": {"name": "worker", "namespace": NAMESPACE}, "spec": spec})
    only = Candidate(kube, clock, "only")
    only.elector.start()
    clock.settle(2)
    assert holder(kube) == "stranger"
    assert only.transitions == []
    clock.advance(MAX_LEASE_SECONDS)
    eventually(lambda: only.transitions == ["won"])
    assert holder(kube) == "only"
    only.elector.stop()


def test_an_elector_that_never_led_writes_no_lease_when_it_stops() -> None:
    kube = EmulatedKube()
    clock = SteppedClock()
    spec = {"holderIdentity": "other", "leaseDurationSeconds": 15}
    kube.put(LEASES, {"metadata": {"name": "worker", "namespace": NAMESPACE}, "spec": spec})
    only = Candidate(kube, clock, "only")
    only.elector.start()
    only.elector.stop()
    assert only.transitions == []
    assert kube.count("get leases") > 0
    assert kube.writes == []
    assert holder(kube) == "other"


def test_the_election_goes_on_after_an_internal_error(caplog: pytest.LogCaptureFixture) -> None:
    kube = EmulatedKube()
    clock = SteppedClock()
    only = Candidate(kube, clock, "only")
    with mock.patch.object(kube, "get", side_effect=RuntimeError):
        only.elector.start()
        clock.settle(2)
    assert "RuntimeError" in caplog.text
    clock.advance(LONGEST_RETRY)
    eventually(lambda: only.transitions == ["won"])
    assert not only.elector.broken
    only.elector.stop()


def test_an_elector_is_broken_if_its_renewing_thread_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Elector, "_renew_loop", lambda _: None)
    elector = Candidate(EmulatedKube(), SteppedClock(), "only").elector
    assert not elector.broken
    elector.start()
    eventually(lambda: elector.broken)
    elector.stop()
    assert not elector.broken
