"""The informer: list, watch, reconnects and relists."""

import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from gpustack_delivery.api_types.resources import CONFIG_MAPS, Json
from gpustack_delivery.errors import ForbiddenError, UnreachableError
from gpustack_delivery.kube.informer import Informer, Key
from gpustack_delivery.ports import ListPage, ListSelection, WatchEvent
from spec_tests.waiting import WAIT_SECONDS, eventually
from tests.unit.emulated_kube import EmulatedKube, gone
from tests.unit.fakes import ManualClock

Changes = list[tuple[Key, str | None, str | None]]


def config_map(name: str, value: str) -> Json:
    """Return a ConfigMap with one value."""
    return {"metadata": {"name": name, "namespace": "ns"}, "data": {"value": value}}


def value_of(body: Json) -> str:
    """Return a ConfigMap's `data.value`; a missing one raises, as an undecodable object does."""
    value: str = body["data"]["value"]
    return value


class InformerHarness:
    """An informer with its API server and clock."""

    def __init__(self) -> None:
        self.kube = EmulatedKube(page_size=2)
        self.clock = ManualClock()
        self.seen: Changes = []
        self.informer = Informer(self.kube, self.clock, ListSelection(CONFIG_MAPS, "ns"), value_of)
        self.informer.subscribe(lambda key, old, new: self.seen.append((key, old, new)))

    def start(self) -> None:
        """Start the informer and wait until its watch is open."""
        self.informer.start()
        eventually(lambda: self.kube.watches and self.kube.watchers_idle, "a watch")

    def values(self) -> dict[str, str]:
        """Return the cached values by name."""
        return {name: value for (_, name), value in self.informer.items().items()}


@pytest.fixture
def harness() -> Iterator[InformerHarness]:
    """A harness whose informer is stopped after the test."""
    made = InformerHarness()
    yield made
    made.informer.stop()


def test_the_first_list_reads_every_page(harness: InformerHarness) -> None:
    """Five objects in pages of two take three requests."""
    for n in range(5):
        harness.kube.put(CONFIG_MAPS, config_map(f"m{n}", str(n)))
    assert not harness.informer.synced
    harness.start()
    assert harness.informer.synced
    assert harness.values() == {f"m{n}": str(n) for n in range(5)}
    assert harness.informer.get("m3", "ns") == "3"
    assert harness.informer.get("m3") is None
    assert harness.kube.calls.count("list configmaps") == 3


def test_changes_reach_cache_and_listeners(harness: InformerHarness) -> None:
    """Each addition, change and deletion is reported once, with the old record."""
    harness.start()
    harness.kube.put(CONFIG_MAPS, config_map("a", "1"))
    harness.kube.put(CONFIG_MAPS, config_map("a", "2"))
    harness.kube.put(CONFIG_MAPS, config_map("a", "2"))
    harness.kube.remove(CONFIG_MAPS, "a", "ns")
    eventually(lambda: len(harness.seen) == 3, "three changes")
    key = ("ns", "a")
    assert harness.seen == [(key, None, "1"), (key, "1", "2"), (key, "2", None)]
    assert harness.values() == {}


def test_a_watch_resumes_from_the_last_version(harness: InformerHarness) -> None:
    """A bookmark also advances the resourceVersion, and nothing is listed again."""
    harness.start()
    bookmark = WatchEvent("BOOKMARK", {"metadata": {"resourceVersion": "777"}})
    harness.kube.break_watches(bookmark)
    eventually(lambda: "watch configmaps 777" in harness.kube.calls, "the second watch")
    assert harness.kube.calls.count("list configmaps") == 1


@pytest.mark.parametrize("as_event", [True, False])
def test_410_gone_causes_a_relist(harness: InformerHarness, *, as_event: bool) -> None:
    harness.kube.put(CONFIG_MAPS, config_map("old", "1"))
    harness.start()
    harness.kube.break_watches()
    eventually(lambda: harness.clock.waiting, "the pause")
    harness.kube.remove(CONFIG_MAPS, "old", "ns")
    harness.kube.put(CONFIG_MAPS, config_map("new", "2"))
    if as_event:
        harness.kube.compact()
    else:
        harness.kube.next_errors = [gone()]
    harness.clock.advance(60)
    eventually(lambda: len(harness.seen) == 3, "the second list")
    assert harness.values() == {"new": "2"}
    assert harness.seen[1:] == [(("ns", "old"), "1", None), (("ns", "new"), None, "2")]


def test_failures_back_off_and_keep_the_cache(harness: InformerHarness) -> None:
    harness.kube.put(CONFIG_MAPS, config_map("a", "1"))
    harness.start()
    harness.kube.next_errors = [UnreachableError("away", code=503)]
    harness.kube.break_watches(UnreachableError("cut"))
    harness.kube.put(CONFIG_MAPS, config_map("a", "2"))
    assert harness.values() == {"a": "1"}
    assert harness.informer.synced

    def advanced_and_watching() -> bool:
        harness.clock.advance(5)
        return bool(harness.kube.watches) and harness.kube.count("watch") >= 3

    eventually(advanced_and_watching, "another watch")


def test_an_outage_is_logged_when_it_begins_and_ends(
    harness: InformerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """Each type of error is logged once, and so is the recovery."""
    caplog.set_level(logging.INFO)
    down = UnreachableError("away")
    forbidden = ForbiddenError("may not", code=403)
    harness.kube.next_errors = [down, down, down, forbidden, forbidden]
    harness.informer.start()

    def logged(*levels: str) -> Callable[[], bool]:
        def holds() -> bool:
            harness.clock.advance(60)
            return [record.levelname for record in caplog.records] == list(levels)

        return holds

    eventually(logged("WARNING", "WARNING", "INFO"), "the outage and its end")
    assert not harness.kube.next_errors
    harness.kube.break_watches(down)
    eventually(logged("WARNING", "WARNING", "INFO", "WARNING", "INFO"), "the next outage")


def test_an_empty_watch_backs_off(harness: InformerHarness) -> None:
    """A server that closes watches at once causes no busy loop."""
    harness.start()
    harness.kube.break_watches()
    eventually(lambda: harness.clock.waiting, "the pause")
    assert len(harness.kube.calls) == 2
    harness.clock.advance(2)
    eventually(lambda: len(harness.kube.calls) == 3, "the next watch")


def test_an_undecodable_object_is_skipped(harness: InformerHarness) -> None:
    """Other objects of the same list or watch are unaffected."""
    harness.kube.put(CONFIG_MAPS, {"metadata": {"name": "odd", "namespace": "ns"}})
    harness.kube.put(CONFIG_MAPS, config_map("good", "1"))
    harness.start()
    harness.kube.put(CONFIG_MAPS, {"metadata": {"name": "good", "namespace": "ns"}})
    harness.kube.put(CONFIG_MAPS, config_map("last", "1"))
    eventually(lambda: harness.values() == {"last": "1"}, "the readable object")


def test_wait_synced_times_out_while_the_api_server_is_unreachable(
    harness: InformerHarness,
) -> None:
    harness.kube.failing["list"] = UnreachableError("down")
    harness.informer.start()
    pool = ThreadPoolExecutor(1)
    synced = pool.submit(harness.informer.wait_synced, 60)
    pool.shutdown(wait=False)  # if the test fails, the fixture ends the wait
    eventually(lambda: harness.clock.waiting == 2, "the informer and the caller wait")
    harness.clock.advance(60)
    assert synced.result(WAIT_SECONDS) is False
    eventually(lambda: harness.clock.waiting == 1, "the informer backs off again")
    harness.kube.failing.clear()
    harness.clock.advance(60)
    eventually(lambda: harness.informer.synced, "the first list")
    assert harness.informer.wait_synced(60)


def test_stop_is_idempotent_and_safe_before_start() -> None:
    harness = InformerHarness()
    harness.informer.stop()
    assert not harness.informer.wait_synced(60)
    started = InformerHarness()
    started.start()
    started.informer.stop()
    started.informer.stop()


def test_restart_watch_replaces_a_silent_watch_and_is_rate_limited(
    harness: InformerHarness,
) -> None:
    harness.start()
    harness.kube.watches[0].silent = True
    harness.kube.put(CONFIG_MAPS, config_map("a", "1"))
    assert not harness.values()
    harness.informer.restart_watch()
    eventually(lambda: harness.clock.waiting, "the pause")
    harness.clock.advance(1)
    eventually(lambda: harness.values() == {"a": "1"}, "the object")
    harness.informer.restart_watch()
    assert not harness.kube.watches[-1].closed


def test_jitter_never_shortens_retry_after(harness: InformerHarness) -> None:
    """An overloaded API server gets the whole pause that it asks for."""
    harness.kube.next_errors = [UnreachableError("busy", code=429, retry_after_seconds=60)]
    with patch.object(harness.clock, "wait", wraps=harness.clock.wait) as wait:
        harness.informer.start()
        assert eventually(lambda: wait.call_args).args[1] == 60


def test_stop_does_not_wait_for_the_rest_of_a_long_list(harness: InformerHarness) -> None:
    """A leader has to release its Lease before its Pod is killed."""
    for n in range(10):
        harness.kube.put(CONFIG_MAPS, config_map(f"m{n}", str(n)))
    list_page = harness.kube.list_page

    def until_stopped(selection: ListSelection, token: str) -> ListPage:
        harness.informer.wait_synced(60)
        return list_page(selection, token)

    with patch.object(harness.kube, "list_page", until_stopped):
        harness.informer.start()
        eventually(lambda: harness.clock.waiting, "the first page")
        harness.informer.stop()
    assert harness.kube.calls == ["list configmaps"]
    assert not harness.informer.synced
