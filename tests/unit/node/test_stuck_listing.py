"""A listing that paginates for ever or hangs: it times out, and does not delay a stop."""

import itertools
import json
import threading
from collections.abc import Iterator

import pytest

from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness
from tests.unit.origin import Origin, ReceivedRequest, ResponseWriter
from tests.unit.silent import SilentServer


class EndlessHub:
    """A fake hub's request handler whose file listing always links to one more page."""

    def __init__(self) -> None:
        self._numbers = itertools.count()

    def __call__(self, seen: ReceivedRequest, wire: ResponseWriter) -> None:
        """Serve a page."""
        number = next(self._numbers)
        page = [{"type": "file", "path": f"{number}", "size": 1, "oid": "a" * 40}]
        path = seen.target.partition("?")[0]
        link = f'<{path}?recursive=true&page={number}>; rel="next"'
        wire.hung_up(0.01)
        wire.respond(200, json.dumps(page).encode(), Link=link)


@pytest.fixture
def listing(node: NodeHarness) -> Iterator[str]:
    """Start an attempt against an endless hub over real HTTP; yield its digest."""
    with Origin(EndlessHub()) as origin:
        node.configure(hub={"huggingFaceEndpoint": origin.url})
        digest = node.add_artifact()
        node.start(fake_hub=False)
        eventually(lambda: node.publish(digest)[0] == "ABORTED", "an attempt")
        eventually(lambda: len(origin.seen) > 3, "a few pages")
        yield digest
        node.stop()


def test_an_endless_listing_times_out_with_a_reason(node: NodeHarness, listing: str) -> None:
    """The attempt fails after five minutes."""
    for _ in range(10):
        node.clock.advance(29)
        node.publish(listing)
    node.clock.advance(11)
    node.wait_for_attempts()
    code, message = node.publish(listing)
    assert code == "UNAVAILABLE"
    assert "did not answer in full within 5 minutes" in message


def test_an_endless_listing_does_not_delay_a_stop(node: NodeHarness, listing: str) -> None:
    """The listing is aborted, and no failure is recorded."""
    node.stop()
    (record,) = (node.cache / "ledger" / "digests").iterdir()
    assert b"reason" not in record.read_bytes()


@pytest.mark.parametrize(
    ("scheme", "accepts"),
    [("http", True), ("https", True), ("http", False)],
    ids=["no-answer", "no-handshake", "no-connection"],
)
def test_a_silent_hub_does_not_delay_a_stop(
    node: NodeHarness, scheme: str, *, accepts: bool
) -> None:
    """The request is aborted before its 30 s timeout, and no failure is recorded."""
    digest = node.add_artifact()
    with SilentServer(accepts=accepts) as hub:
        node.configure(hub={"huggingFaceEndpoint": f"{scheme}://{hub.address}"})
        node.start(fake_hub=False)
        eventually(lambda: node.publish(digest)[0] == "ABORTED", "an attempt")
        eventually(hub.has_waiting_client, "a listing that waits")
        stopping = threading.Thread(target=node.stop)
        stopping.start()
        eventually(lambda: not stopping.is_alive(), "the stop")  # shorter than any request timeout
    (record,) = (node.cache / "ledger" / "digests").glob("*.json")
    assert b"reason" not in record.read_bytes()
