"""The timeout of hub queries, against a hub that never responds."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.node_store import SourceAccess
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions import settings
from gpustack_delivery.httpd import Request, Response, Server
from gpustack_delivery.kube.controller import Controller
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.sources.timeouts import SOURCE_CALL_SECONDS, SourceTimeouts, for_each
from gpustack_delivery.worker.source_clients import open_source_client
from spec_tests.waiting import eventually
from tests.unit.fakes import ManualClock
from tests.unit.worker.controllers.artifact_harness import DAY, HEALTHY, HUB_SOURCE, ArtifactHarness
from tests.unit.worker.fake_hub import FakeHub
from tests.unit.worker.harness import set_setting


class SilentHub(FakeHub):
    """A fake hub whose HTTP server accepts requests, and answers 503 only once it is released."""

    def __init__(self) -> None:
        super().__init__()
        self.silent = True
        self.requested = threading.Event()
        self.released = threading.Event()
        self.server = Server(self._handle, name="silent")

    @contextmanager
    def open(self, kind: SourceKind, access: SourceAccess, ca_pem: str) -> Iterator[SourceClient]:
        """Open a client of the silent server, or of a working fake hub once `silent` is off."""
        if not self.silent:
            yield self
            return
        with open_source_client(kind, SourceAccess(self.server.url), ca_pem) as hub:
            yield hub

    def _handle(self, request: Request) -> Response:
        self.requested.set()
        self.released.wait()
        return Response(503)


@contextmanager
def silent_hub() -> Iterator[SilentHub]:
    """Run the silent hub."""
    hub = SilentHub()
    with hub.server:
        try:
            yield hub
        finally:
            hub.released.set()


def test_a_finished_call_leaves_no_watcher_and_shortens_no_later_timeout() -> None:
    clock = ManualClock()
    timeouts = SourceTimeouts(clock)
    before = set(threading.enumerate())
    for _ in range(2):
        with timeouts.source_call() as call:
            clock.advance(SOURCE_CALL_SECONDS - 1)
            assert not call.aborted
    assert set(threading.enumerate()) <= before


@pytest.mark.parametrize(("periods", "minutes"), [(1, 10), (6, 30)])
def test_each_answered_file_extends_the_timeout_up_to_a_limit(periods: int, minutes: int) -> None:
    """A hub query's five-minute timeout is renewed while files get answers, up to 30 minutes.

    A slow server needs more than five minutes for hundreds of shards.
    """
    clock = ManualClock()
    with SourceTimeouts(clock).source_call() as call:

        def judged() -> bool:
            return call.aborted or call.granted_seconds > clock.monotonic() - began

        began = clock.monotonic()
        for period in range(minutes // 5):
            assert not call.aborted
            answered = [ManifestEntry("shard", 1, "")] if period < periods else []
            for_each(lambda _: None, answered)
            clock.advance(SOURCE_CALL_SECONDS)
            eventually(judged, "the watcher's decision")
        assert call.aborted
        assert call.too_long.endswith(f"within {minutes} minutes")


def test_a_call_begun_after_leadership_has_ended_is_aborted_at_once() -> None:
    timeouts = SourceTimeouts(ManualClock())
    timeouts.end()
    with timeouts.source_call() as call:
        eventually(lambda: call.aborted, "the abort")
    assert timeouts.aborted


def test_a_query_times_out_after_five_minutes() -> None:
    """When the hub never answers, the artifact becomes SourceUnavailable after five minutes."""
    with silent_hub() as hub, ArtifactHarness(hub=hub) as run:
        run.create()
        assert hub.requested.wait(20)
        run.advance(SOURCE_CALL_SECONDS - 1)
        assert run.condition_summary == "Unknown/Resolving"
        run.advance(1)
        outage = "False/SourceUnavailable True/SourceUnavailable"
        eventually(lambda: run.condition_summary == outage, "the outage")
        message = run.body["status"]["conditions"][0]["message"]
        assert message == "the hub did not answer in full within 5 minutes"


@pytest.mark.parametrize("namespaces", [1, 8])
def test_silent_sources_hold_up_no_other_namespace(namespaces: int) -> None:
    with silent_hub() as hub, ArtifactHarness(hub=hub) as run:
        for number in range(24):
            metadata = {"name": f"m{number}", "namespace": f"slow-{number % namespaces}"}
            run.kube.put(MODEL_ARTIFACTS, {"metadata": metadata, "spec": {"source": HUB_SOURCE}})
        assert hub.requested.wait(20)
        run.settle()
        hub.silent = False
        run.create()
        run.until(lambda: run.condition_summary == HEALTHY)
        assert sum(call.startswith("resolve") for call in hub.calls) == 1


@pytest.mark.parametrize("revalidating", [False, True])
def test_new_hub_settings_cancel_hub_requests(
    monkeypatch: pytest.MonkeyPatch, *, revalidating: bool
) -> None:
    """The query is repeated at once, and the cancelled one counts neither as failed nor as made."""
    with silent_hub() as hub, ArtifactHarness(hub=hub) as run:
        hub.silent = not revalidating
        run.create()
        if revalidating:
            hub.silent = True
            run.advance(DAY)
        assert hub.requested.wait(20)
        results: list[str] = []
        monkeypatch.setattr(run.metrics, "source_queried", results.append)
        hub.silent = False
        set_setting(run.kube, settings.HUGGING_FACE_ENDPOINT, "https://mirror.example")
        run.until(lambda: results and run.condition_summary == HEALTHY)
        assert results == ["Answered"]


def test_losing_leadership_cancels_hub_requests() -> None:
    """A cancelled request is not written to the status as an outage."""
    with silent_hub() as hub:
        with ArtifactHarness(hub=hub) as run:
            run.create()
            assert hub.requested.wait(20)
        assert not hub.released.is_set()
        assert run.condition_summary == "Unknown/Resolving"


@pytest.mark.parametrize(("others", "listings"), [(100, 2), (20_000, 3)])
def test_few_files_of_a_huge_repository_are_no_small_query(others, listings, monkeypatch) -> None:
    """Small queries run by the dozen. One that reads much ends, and is run again as a large one."""
    names = ["config.json", *(f"run/{number}.pt" for number in range(others))]
    page = json.dumps([{"type": "file", "path": one, "size": 1, "oid": "a" * 40} for one in names])
    small: set[int] = set()  # the listings of small reconciles, by their number
    seen: list[str] = []

    class ListingHub(SilentHub):
        def _handle(self, request: Request) -> Response:
            if "/tree/" in request.path:
                seen.append(request.path)
                return Response(200, body=page.encode())
            return Response(200, body=b"1" if "/resolve/" in request.path else details)

    details = json.dumps({"sha": "c" * 40}).encode()
    mark_small = Controller.mark_small
    monkeypatch.setattr(
        Controller, "mark_small", lambda *given: (mark_small(*given), small.add(len(seen)))
    )
    hub = ListingHub()
    with hub.server, ArtifactHarness(hub=hub) as run:
        run.create(allowPatterns=["*.json"])
        eventually(lambda: run.condition_summary == HEALTHY, "the resolution")
        before = run.resolved["lastValidatedTime"]
        run.advance(1.2 * DAY)
        eventually(lambda: run.resolved["lastValidatedTime"] > before, "the revalidation")
        assert run.condition_summary == HEALTHY
    assert len(seen) == listings
    assert 1 in small
    assert listings == 2 or 2 not in small
