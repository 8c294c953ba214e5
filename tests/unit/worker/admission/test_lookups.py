"""Tests the webhooks' API reads (lookups): their concurrency, deadline and thread limit."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from gpustack_delivery.api_types.resources import (
    MODEL_STORE_BINDINGS,
    NODES,
    Json,
    Resource,
)
from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.ports import ListPage, ListSelection
from gpustack_delivery.waiting import wait_until
from gpustack_delivery.worker.admission.lookups import Lookups
from spec_tests.waiting import eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import SteppedClock
from tests.unit.worker.admission.webhook_client import WebhookClient
from tests.unit.worker.controllers.prefetch_harness import add, cluster, prefetch_spec


class SlowKube(EmulatedKube):
    """An API server that delays every read."""

    def __init__(self, clock: SteppedClock, seconds: float) -> None:
        super().__init__()
        self._clock = clock
        self._seconds = seconds
        self._never = threading.Condition()
        self.reading = 0

    def get(self, resource: Resource, name: str, namespace: str = "") -> Json:
        """Return an object after the delay."""
        self._delay()
        return super().get(resource, name, namespace)

    def list_page(self, selection: ListSelection, continue_token: str = "") -> ListPage:
        """Return a page after the delay."""
        self._delay()
        return super().list_page(selection, continue_token)

    def _delay(self) -> None:
        until = self._clock.monotonic() + self._seconds
        with self._never:
            self.reading += 1
            wait_until(self._clock, self._never, lambda: False, until)
            self.reading -= 1


def review_prefetch(kube: EmulatedKube, clock: SteppedClock, timeout: str) -> Json:
    """Return the webhook's response to a new prefetch that names an InstanceType."""
    new = {"spec": prefetch_spec(placement={"instanceTypes": ["small"]})}
    return WebhookClient(kube, clock, timeout).review(
        "modelprefetches", namespace="team-a", new=new
    )


@pytest.fixture
def pool(clock: SteppedClock) -> Iterator[ThreadPoolExecutor]:
    """Threads for blocking calls; a call that a failed test leaves behind times out."""
    with ThreadPoolExecutor() as pool:
        yield pool
        clock.advance(3600)


@pytest.fixture
def clock() -> SteppedClock:
    """A manual clock."""
    return SteppedClock()


def slow(clock: SteppedClock, seconds: float) -> SlowKube:
    """Return a cluster with an artifact and a binding, whose reads take `seconds`."""
    kube = SlowKube(clock, seconds)
    cluster("node-a", kube=kube)
    binding = {"storeRefs": [{"name": "pool"}], "quota": {"bytes": 1}}
    add(kube, MODEL_STORE_BINDINGS, "binding", binding)
    return kube


def test_independent_lookups_run_concurrently(
    pool: ThreadPoolExecutor, clock: SteppedClock
) -> None:
    """API reads of three seconds each overlap, so the whole review takes only six seconds."""
    kube = slow(clock, 3)
    response = pool.submit(review_prefetch, kube, clock, "10s")
    eventually(lambda: kube.reading == 5, "the first lookups, the nodes among them")
    clock.advance(3)
    eventually(lambda: kube.reading == 1, "the dependent lookup")
    clock.advance(3)
    verdict = response.result(20)
    assert verdict["allowed"], "an unknown InstanceType selects no node"


@pytest.mark.parametrize(("timeout", "seconds"), [("10s", 8), ("5s", 4), ("", 8), ("soon", 8)])
def test_the_response_comes_before_the_webhook_timeout(
    pool: ThreadPoolExecutor, clock: SteppedClock, timeout: str, seconds: float
) -> None:
    """With a slow API server, the client still gets our error message."""
    kube = slow(clock, 60)
    response = pool.submit(review_prefetch, kube, clock, timeout)
    eventually(lambda: kube.reading == 5, "the lookups")
    clock.advance(seconds - 0.5)
    assert not response.done()
    clock.advance(0.5)
    verdict = response.result(20)
    assert verdict["allowed"] is False
    assert verdict["status"]["code"] == 500
    assert (
        "cannot validate this now: the Kubernetes API did not answer"
        in verdict["status"]["message"]
    )
    clock.advance(60)
    eventually(lambda: kube.reading == 0, "the abandoned lookups end")


def test_concurrent_lookups_are_limited(pool: ThreadPoolExecutor, clock: SteppedClock) -> None:
    """A further lookup waits for a free thread, and fails at its deadline."""
    kube = slow(clock, 6)
    lookups = Lookups(kube, clock, at_once=1)

    def get_node(seconds: float) -> Json:
        return lookups.open(seconds).submit(lambda kube: kube.get(NODES, "node-a"))()

    first = pool.submit(get_node, 20)
    eventually(lambda: kube.reading == 1, "the first lookup")
    second = pool.submit(get_node, 20)
    short = pool.submit(get_node, 2)
    clock.settle(4)
    clock.advance(2)
    with pytest.raises(UnreachableError, match="too many concurrent"):
        short.result(20)
    clock.advance(4)
    assert first.result(20)["metadata"]["name"] == "node-a"
    eventually(lambda: kube.reading == 1, "the second lookup")
    clock.advance(6)
    assert second.result(20) == first.result()


def test_a_lookups_exception_reaches_the_caller(clock: SteppedClock) -> None:
    """The lookup also frees its slot in the concurrency limit, so that the next one runs."""
    lookups = Lookups(EmulatedKube(), clock, at_once=1)
    for _ in range(2):
        result = lookups.open(8).submit(lambda _: 1 // 0)
        with pytest.raises(ZeroDivisionError):
            result()


def test_thread_exhaustion_fails_one_lookup(
    clock: SteppedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lookup that cannot start a thread raises `Unreachable`, and the next one works."""
    lookups = Lookups(EmulatedKube(), clock, at_once=1)

    def fail(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        with pytest.raises(UnreachableError):
            lookups.open(8).submit(lambda _: 1)
    assert lookups.open(8).submit(lambda _: 1)() == 1
