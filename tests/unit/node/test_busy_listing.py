"""A hub that asks a node's listing to wait: only the refused page is requested again."""

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from unittest.mock import MagicMock

import pytest

from gpustack_delivery.errors import FailureReason
from gpustack_delivery.net.repeats import REPEATS
from gpustack_delivery.node.attempt_steps import AttemptSteps
from spec_tests.waiting import eventually
from tests.unit.fakes import skip_pauses
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import NodeHarness
from tests.unit.origin import Origin, ReceivedRequest, ResponseWriter

FILES = {"a": b"1", "b": b"2"}


@contextmanager
def listing(node: NodeHarness, seconds: int, refusals: int) -> Iterator[tuple[str, Counter[str]]]:
    """Start a plugin whose hub refuses the second page; yield the digest, and the pages' counts."""
    asked = Counter[str]()
    pages = {
        entry.path: [{"type": "file", "path": entry.path, "size": 1, "lfs": lfs}]
        for entry in manifest_of(FILES).entries
        for lfs in [{"oid": entry.digest.removeprefix("sha256:"), "size": 1}]
    }

    def hub(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if "/resolve/" in seen.target:
            return wire.respond(200, FILES[seen.target[-1]])
        page = "b" if "cursor" in seen.target else "a"
        asked[page] += 1
        if page == "b" and asked[page] <= refusals:
            return wire.respond(503, b"", **{"Retry-After": str(seconds)})
        link = {"Link": f'<{seen.target}&cursor=2>; rel="next"'} if page == "a" else {}
        return wire.respond(200, json.dumps(pages[page]).encode(), **link)

    with Origin(hub) as origin:
        node.configure(hub={"huggingFaceEndpoint": origin.url})
        digest = node.add_artifact(files=FILES)
        node.start(fake_hub=False)
        yield digest, asked
        node.stop()


def failure(node: NodeHarness, digest: str) -> FailureReason:
    return eventually(lambda: node.plugin._cache.digest_records.get(digest).reason, "the end")


def test_a_page_is_repeated_seven_times(node: NodeHarness, monkeypatch) -> None:
    skip_pauses(monkeypatch)
    with listing(node, seconds=1, refusals=100) as (digest, asked):
        eventually(lambda: node.publish(digest)[0] == "ABORTED" or asked, "an attempt")
        assert failure(node, digest) is FailureReason.SOURCE_UNAVAILABLE
    assert asked == {"a": 1, "b": 1 + REPEATS}


def test_a_long_pause_is_reported_and_loses_no_page(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """The pause is longer than the time limit of a listing."""
    with listing(node, seconds=400, refusals=1) as (digest, asked):
        eventually(lambda: "the files; waiting until" in node.publish(digest)[1], "the wait")
        assert "as the source asks: HTTP 503" in caplog.text
        for _ in range(5):
            assert asked == {"a": 1, "b": 1}
            node.publish(digest)
            node.clock.advance(99)
        node.mount(digest)
    assert asked == {"a": 1, "b": 2}


def test_a_pause_as_short_as_the_backoff_is_reported_too(node: NodeHarness) -> None:
    with listing(node, seconds=20, refusals=1) as (digest, _):
        eventually(lambda: "the files; waiting until" in node.publish(digest)[1], "the wait")


def test_a_peers_listing_spares_the_pause(node: NodeHarness, monkeypatch) -> None:
    steering = MagicMock()
    steering.listing.return_value = manifest_of(FILES)
    monkeypatch.setattr(AttemptSteps, "_join", lambda _: nullcontext(steering))
    with listing(node, seconds=400, refusals=1) as (digest, asked):
        node.mount(digest)
    assert asked == {"a": 1, "b": 1}
    steering.listing.assert_called_once()


def test_an_attempt_that_ends_during_a_pause_is_canceled(node: NodeHarness) -> None:
    with listing(node, seconds=590, refusals=1) as (digest, _):
        eventually(lambda: "waiting until" in node.publish(digest)[1], "the wait")
        node.clock.advance(301)
        assert failure(node, digest) is FailureReason.CANCELED
