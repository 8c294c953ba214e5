"""Admission lookups: concurrency, deadline and thread limit."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from typing import Any

import pytest

from gpustack_delivery.errors import Unreachable
from gpustack_delivery.httpd import Headers, Request
from gpustack_delivery.ports import ListPage, ListSelection
from gpustack_delivery.vocabulary.resources import (
    GROUP,
    MODEL_STORE_BINDINGS,
    NODES,
    Json,
    Resource,
)
from gpustack_delivery.worker.lookups import Lookups
from gpustack_delivery.worker.prefetch_admission import PrefetchAdmission
from gpustack_delivery.worker.webhooks import Webhooks
from spec_tests.waiting import eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.warming_run import add, cluster
from tests.unit.worker.world import NAMESPACE, SteppedClock


class SlowKube(EmulatedKube):
    """An API server that takes its time over every read."""

    def __init__(self, clock: SteppedClock, seconds: float) -> None:
        super().__init__()
        self._clock = clock
        self._seconds = seconds
        self._never = threading.Condition()
        self.reading = 0

    def get(self, resource: Resource, name: str, namespace: str = "") -> Json:
        """Return an object, later."""
        self._linger()
        return super().get(resource, name, namespace)

    def list_page(self, selection: ListSelection, continue_token: str = "") -> ListPage:
        """Return a page, later."""
        self._linger()
        return super().list_page(selection, continue_token)

    def _linger(self) -> None:
        until = self._clock.monotonic() + self._seconds
        with self._never:
            self.reading += 1
            while (left := until - self._clock.monotonic()) > 0:
                self._clock.wait(self._never, left)
            self.reading -= 1


class BackgroundCall(threading.Thread):
    """A call on its own thread."""

    def __init__(self, ask: Callable[[], object]) -> None:
        super().__init__(daemon=True)
        self._ask = ask
        self.condition_summary: list[Any] = []
        self.start()

    def run(self) -> None:
        """Ask."""
        try:
            self.condition_summary.append(self._ask())
        except Unreachable as fault:
            self.condition_summary.append(str(fault))


def prefetch_review(kube: EmulatedKube, clock: SteppedClock, timeout: str) -> Callable[[], Json]:
    """Return what asks the webhooks about a prefetch and returns their verdict."""
    webhooks = Webhooks(
        Lookups(kube, clock),
        NullObserver(),
        PrefetchAdmission(kube, clock),
        worker_username="w",
        plugin_username="p",
        namespace=NAMESPACE,
    )
    spec = {
        "artifactRef": {"name": "model"},
        "bindingRef": {"name": "grant"},
        "placement": {"instanceTypes": ["small"]},
    }
    request = {
        "uid": "1",
        "resource": {"group": GROUP, "resource": "modelprefetches"},
        "operation": "CREATE",
        "namespace": "team-a",
        "name": "warm",
        "object": {"spec": spec},
    }
    wire = {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request}
    body, query = json.dumps(wire).encode(), f"timeout={timeout}"

    def ask() -> Json:
        sent = Request("POST", f"/validate?{query}", "/validate", query, Headers(), body)
        answered = webhooks.handle(sent).body
        assert isinstance(answered, bytes)
        verdict: Json = json.loads(answered)["response"]
        return verdict

    return ask


class NullObserver:
    """Ignores reviews."""

    def reviewed(self, resource: str, result: str) -> None:
        """Forget."""


@pytest.fixture
def clock() -> SteppedClock:
    """Return time that stands still."""
    return SteppedClock()


def slow(clock: SteppedClock, seconds: float) -> SlowKube:
    """Return a cluster with an artifact and a grant, so slow over every read."""
    kube = SlowKube(clock, seconds)
    cluster("node-a", kube=kube)
    grant = {"storeRefs": [{"name": "pool"}], "quota": {"bytes": 1}}
    add(kube, MODEL_STORE_BINDINGS, "grant", grant)
    return kube


def test_independent_lookups_run_concurrently(clock: SteppedClock) -> None:
    """Seven lookups of three seconds take only as long as their longest chain."""
    kube = slow(clock, 3)
    asked = BackgroundCall(prefetch_review(kube, clock, "10s"))
    eventually(lambda: kube.reading == 5, "the first look-ups, the nodes among them")
    clock.advance(3)
    eventually(lambda: kube.reading == 1, "the look-up that only the others called for")
    clock.advance(3)
    asked.join(20)
    (verdict,) = asked.condition_summary
    assert verdict["allowed"], "a type that nobody has declared means no node"


@pytest.mark.parametrize(("timeout", "seconds"), [("10s", 8), ("5s", 4), ("", 8), ("soon", 8)])
def test_the_response_comes_before_the_webhook_timeout(
    clock: SteppedClock, timeout: str, seconds: float
) -> None:
    """However slow the API server is, the caller reads why, while it still waits."""
    kube = slow(clock, 60)
    asked = BackgroundCall(prefetch_review(kube, clock, timeout))
    eventually(lambda: kube.reading == 5, "the look-ups")
    clock.advance(seconds - 0.5)
    assert not asked.condition_summary
    clock.advance(0.5)
    asked.join(20)
    (verdict,) = asked.condition_summary
    assert (verdict["allowed"], verdict["status"]["code"]) == (False, 500)
    assert (
        "cannot judge this now: the Kubernetes API did not answer" in verdict["status"]["message"]
    )
    clock.advance(60)
    eventually(lambda: kube.reading == 0, "the end of the look-ups that nobody waits for")


def test_concurrent_lookups_are_limited(clock: SteppedClock) -> None:
    """A further lookup waits for a free thread, and fails at its deadline."""
    kube = slow(clock, 6)
    lookups = Lookups(kube, clock, at_once=1)

    def ask(seconds: float) -> BackgroundCall:
        def find() -> object:
            answer = lookups.open(seconds).submit(lambda kube: kube.get(NODES, "node-a"))
            return answer()["metadata"]["name"]

        return BackgroundCall(find)

    first = ask(20)
    eventually(lambda: kube.reading == 1, "the first look-up")
    second, hasty = ask(20), ask(2)
    eventually(lambda: clock.waiting == 4, "everybody's wait")
    clock.advance(2)
    hasty.join(20)
    assert hasty.condition_summary == ["too much is asked of the Kubernetes API at once"]
    clock.advance(4)
    first.join(20)
    eventually(lambda: kube.reading == 1, "the second look-up")
    clock.advance(6)
    second.join(20)
    assert (first.condition_summary, second.condition_summary) == (["node-a"], ["node-a"])


def test_a_lookups_exception_reaches_the_caller(clock: SteppedClock) -> None:
    """It is raised where the answer is wanted, and its thread is free again."""
    lookups = Lookups(EmulatedKube(), clock, at_once=1)
    for _ in range(2):
        answer = lookups.open(8).submit(lambda _: 1 // 0)
        with pytest.raises(ZeroDivisionError):
            answer()


def test_thread_exhaustion_fails_one_lookup(
    clock: SteppedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next lookup works again."""
    lookups = Lookups(EmulatedKube(), clock, at_once=1)

    def fail(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        with pytest.raises(Unreachable):
            lookups.open(8).submit(lambda _: 1)
    assert lookups.open(8).submit(lambda _: 1)() == 1
