"""Worker and plugin against API server restarts, dead connections and compaction.

After each failure, changes made during it are applied once, and no thread, socket or watch leaks.
"""

import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from logging import INFO
from pathlib import Path
from typing import Any

import pytest

from conformance.embedded import Embedded, host_fault
from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.faults import Delay, Gone, Refuse
from emulator.faults.effects import Effect
from gpustack_delivery.api_types.resources import DRIVER_NAME
from gpustack_delivery.decisions.settings import (
    DOWNLOAD_CONCURRENCY,
)
from gpustack_delivery.kube import client as adapter
from spec_tests.waiting import eventually
from tests.unit.installed.installation import API, Installation, installed
from tests.unit.worker.replica import ACCOUNT, NAMESPACE, Replica

RESTARTS = 20
EVERY = 5
_SHORT_LIVED = re.compile(r":\d{4,}$|\.sock_\d+$|^(pod:|watchdog:probe|hub-timeout|look-up)")


class RunningCluster:
    """A test's handle on an emulated cluster with one node, its plugin and a worker."""

    def __init__(self, installation: Installation, other_threads: set[threading.Thread]) -> None:
        self._other_threads = other_threads
        self._installation = installation
        self.cluster = installation.cluster
        self.hub = installation.hub
        self._value = 3

    def advance(self, seconds: float) -> None:
        """Advance the clock and let the cluster settle."""
        self._installation.clock.advance(seconds)
        self.cluster.settle()

    def until(self, condition: Callable[[], bool], what: str) -> None:
        """Wait for a condition, letting time pass."""

        def later() -> bool:
            self.advance(5.0)
            return condition()

        eventually(later, what, timeout_seconds=60)

    def store(self) -> Any:
        """Return the NodeModelStore, or an empty dict."""
        found = self.cluster.client.list(API, "NodeModelStore")
        return found[0] if found else {}

    def configure(self) -> Callable[[], bool]:
        """Change a Setting; return a predicate for its arrival in the NodeModelStore."""
        self._value = value = self._value + 1
        self._installation.set_settings({DOWNLOAD_CONCURRENCY.name: str(value)})
        return lambda: bool(self.store()["spec"]["download"]["concurrency"] == value)

    def threads(self) -> Counter[str]:
        """Count the long-lived threads by name, but not those of earlier tests, which may end."""
        names = (thread.name for thread in set(threading.enumerate()) - self._other_threads)
        return Counter(name for name in names if not _SHORT_LIVED.search(name))


def sockets() -> int:
    """Return how many sockets this process has open, the emulated server's ends among them."""
    count = 0
    for file in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the listing's own
            count += str(file.readlink()).startswith("socket:")
    return count


@pytest.fixture(scope="module")
def env() -> Iterator[RunningCluster]:
    """An installation with one node and a resolved artifact."""
    other_threads = set(threading.enumerate())
    with installed() as installation:
        env = RunningCluster(installation, other_threads)
        installation.embedded.start_plugin(env.cluster.add_node("node-a"))
        installation.artifact("model", "team-a")
        installation.resolved("model", "team-a")
        env.until(lambda: bool(env.store()), "the NodeModelStore")
        env.until(env.configure(), "the first change")
        yield env


def test_restarts_lose_no_change_and_leak_nothing(env: RunningCluster) -> None:
    """Restarts of the API server leak no watch, thread or socket.

    A Setting that changes during an outage is applied exactly once.
    """
    faults = env.cluster.faults
    open_before = faults.open_watches()
    threads_before = env.threads()
    sockets_before = sockets()
    requests = len(env.hub.requests.entries())
    generation = env.store()["metadata"]["generation"]
    for number in range(RESTARTS):
        faults.stop_api_server()
        arrived = env.configure() if number % EVERY == 0 else None
        faults.start_api_server()
        env.advance(1.0)
        if arrived is not None:
            env.until(arrived, "the change during the outage")
    env.until(lambda: faults.open_watches() == open_before, "the original watches")
    env.until(lambda: env.threads() == threads_before, "the original threads")
    env.until(lambda: sockets() < sockets_before + RESTARTS, "no socket for each restart")
    assert len(env.hub.requests.entries()) == requests
    assert env.store()["metadata"]["generation"] == generation + RESTARTS // EVERY


@pytest.mark.parametrize("effect", [Gone(), Refuse(410, "Expired")], ids=["event", "answer"])
def test_compacted_versions_cause_a_relist(env: RunningCluster, effect: Effect) -> None:
    """After a 410, as an event or a response, the missed change is applied."""
    faults = env.cluster.faults
    open_before = faults.open_watches()
    threads_before = env.threads()
    faults.stop_api_server()
    arrived = env.configure()
    faults.forget_history()
    rule = faults.add(effect, verb="watch", times=30)
    faults.start_api_server()
    env.until(arrived, "the compacted change")
    env.until(lambda: faults.open_watches() == open_before, "the original watches")
    assert rule.hits == 30
    faults.remove(rule)
    env.until(lambda: env.threads() == threads_before, "the original threads")


def test_idle_watches_are_restarted(
    env: RunningCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Watches without bookmarks time out and resume, and no error is reported."""
    faults = env.cluster.faults
    open_before = faults.open_watches()
    with monkeypatch.context() as patch:
        patch.setattr(adapter, "WATCH_SILENCE_SECONDS", 5.0)
        faults.drop_watches()
        plugins = faults.add(Delay(0), verb="watch", user="*:gpustack-delivery-model-manager")
        workers = faults.add(Delay(0), verb="watch", resource="persistentvolumeclaims")

        def reopened() -> bool:
            env.advance(1.0)  # slowly, since a bookmark in each minute would end the silence
            return workers.hits >= 4 and plugins.hits >= 8

        eventually(reopened, "the same watches again", timeout_seconds=90, interval_seconds=0.5)
        env.until(env.configure(), "a change after the timeouts")
    faults.clear()
    faults.drop_watches()
    env.until(lambda: faults.open_watches() == open_before, "the original watches")
    assert [record.getMessage() for record in caplog.records if record.levelno > INFO] == []


def test_dead_watches_are_replaced(env: RunningCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """An open connection that delivers nothing times out, and no change is missed."""
    faults = env.cluster.faults
    open_before = faults.open_watches()
    threads_before = env.threads()
    with monkeypatch.context() as patch:
        patch.setattr(adapter, "WATCH_SILENCE_SECONDS", 5.0)
        faults.drop_watches()  # the next ones have the short timeout
        env.until(lambda: faults.open_watches() == open_before, "the new watches")
        assert faults.silence_watches() > 0
        env.until(env.configure(), "the missed change")
    faults.drop_watches()
    env.until(lambda: faults.open_watches() == open_before, "the original watches")
    env.until(lambda: env.threads() == threads_before, "the original threads")


@pytest.fixture(scope="module")
def idle_cluster() -> Iterator[Cluster]:
    """A cluster with the chart installed and no worker."""
    with Cluster(clock=ManualClock(), translate=host_fault) as cluster:
        Embedded(cluster, values={"publicApi": {"enabled": False}}).install()
        yield cluster


def add_node(cluster: Cluster, name: str) -> None:
    """Add a fake node with the driver registered, and wait for its NodeModelStore."""
    cluster.fake_nodes.add(name, drivers=[DRIVER_NAME])

    def made() -> bool:
        cluster.clock.advance(1.0)  # type: ignore[union-attr]  # the fixture's is manual
        found = cluster.client.list(API, "NodeModelStore")
        return any(store["metadata"]["name"] == name for store in found)

    eventually(made, f"the object of {name}")


def test_leadership_survives_token_rotation_and_is_handed_over(idle_cluster: Cluster) -> None:
    """The leader reloads its expired token; after its shutdown the other replica leads."""
    with Replica(idle_cluster, "one") as one:
        eventually(lambda: one.worker.leading)
        with Replica(idle_cluster, "two") as two:
            idle_cluster.faults.expire_token(one.kubeconfig)
            idle_cluster.faults.rotate_token(one.kubeconfig)
            add_node(idle_cluster, "node-a")
            assert one.worker.leading is True
            assert two.worker.leading is False
            one.worker.stop()
            add_node(idle_cluster, "node-b")
            assert one.worker.leading is False
            assert two.worker.leading is True
    stores = idle_cluster.client.list(API, "NodeModelStore")
    assert [store["metadata"]["generation"] for store in stores] == [1, 1]
    lease = idle_cluster.client.get("coordination.k8s.io/v1", "Lease", ACCOUNT, namespace=NAMESPACE)
    assert lease["spec"]["holderIdentity"] == ""
    assert lease["spec"]["leaseTransitions"] == 1
