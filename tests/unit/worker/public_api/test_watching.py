"""A proxied watch survives upstream read timeouts, and ends at its own timeout."""

import json
from collections.abc import Callable, Iterator
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest

from gpustack_delivery.errors import KubeError, ReadTimeoutError, UnreachableError
from gpustack_delivery.httpd import Headers, Request
from gpustack_delivery.ports import ForwardedRequest
from gpustack_delivery.worker.public_api.models import ModelsApi
from gpustack_delivery.worker.public_api.request_info import parse
from gpustack_delivery.worker.public_api.watching import PublicWatchBody
from tests.unit.fakes import ManualClock
from tests.unit.worker.public_api.fake_forwarder import Reply, writes_through

PATH = "/apis/worker.gpustack.ai/v1/namespaces/team-a/modelartifacts"


def event(kind: str, name: str, version: str) -> bytes:
    """Return a JSON watch event of type `kind` for a v1alpha1 ModelArtifact."""
    metadata = {"name": name, "resourceVersion": version}
    api_version = "worker.gpustack.ai/v1alpha1"
    body = {"kind": "ModelArtifact", "apiVersion": api_version, "metadata": metadata}
    return json.dumps({"type": kind, "object": body}).encode()


class WatchReply(Reply):
    """An upstream watch that sends some lines, then ends or raises `then`."""

    def __init__(self, *lines: bytes, then: KubeError | None = None, status: int = 200) -> None:
        super().__init__(status, {})
        self.closed = False
        self.before_the_end: Callable[[], None] = lambda: None
        self._lines = lines
        self._then = then

    def lines(self) -> Iterator[bytes]:
        """Yield the lines, then end or raise."""
        yield from self._lines
        self.before_the_end()
        if self._then is not None:
            raise self._then

    def close(self) -> None:
        """Set `closed`."""
        self.closed = True


class FakeApiServer:
    """A fake API server that returns watches in order; each uses up the read timeout."""

    def __init__(self, *responses: WatchReply) -> None:
        self.clock = ManualClock()
        self.queries: list[dict[str, str]] = []
        self._responses = list(responses)

    def forward(self, request: ForwardedRequest, *, timeout_seconds: float) -> WatchReply:
        """Record the query and return the next response."""
        self.queries.append(dict(parse_qsl(urlsplit(request.target).query)))
        answer = self._responses.pop(0)
        answer.before_the_end = lambda: self.clock.advance(timeout_seconds)
        return answer

    def watch(self, query: str) -> PublicWatchBody:
        """Open a public watch with this query."""
        query = f"watch=1&{query}"
        request = Request("GET", f"{PATH}?{query}", PATH, query, Headers())
        api = ModelsApi(self, self.clock)
        response = api.handle(parse(request), request, writes_through(self), lambda: False)
        assert isinstance(response.body, PublicWatchBody)
        return response.body


def received(events: PublicWatchBody) -> list[str]:
    """Return the names and types of a watch's events until it ends."""
    received = [json.loads(line) for line in events]
    return [f"{one['type']} {one['object']['metadata']['name']}" for one in received]


def timing_out(*lines: bytes) -> WatchReply:
    """Return a watch that times out after these lines."""
    return WatchReply(*lines, then=ReadTimeoutError("silent"))


def test_a_watch_resumes_from_the_newest_version() -> None:
    """After a read timeout, the watch resumes from the highest resourceVersion, not the last.

    Initial events are ordered by name, so the two can differ.
    """
    begin = (event("ADDED", "a", "900"), event("ADDED", "b", "500"))
    server = FakeApiServer(
        timing_out(*begin), timing_out(), WatchReply(event("MODIFIED", "a", "910"))
    )
    query = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&resourceVersion=400"
    events = server.watch(f"{query}&labelSelector=x%3Dy&timeoutSeconds=400")
    assert received(events) == ["ADDED a", "ADDED b", "MODIFIED a"]
    always = {"watch": "true", "labelSelector": "x=y", "allowWatchBookmarks": "true"}
    assert server.queries[0] == dict(parse_qsl(query)) | always | {"timeoutSeconds": "400"}
    again = always | {"resourceVersion": "900"}
    assert server.queries[1:] == [
        {**again, "timeoutSeconds": "250"},
        {**again, "timeoutSeconds": "100"},
    ]


def test_a_watch_without_events_repeats_its_request() -> None:
    """A watch that times out before any event is reopened at the client's resourceVersion."""
    for begin in ({}, {"resourceVersion": "0"}, {"resourceVersion": "400"}):
        server = FakeApiServer(timing_out(), WatchReply(event("ADDED", "a", "500")))
        assert received(server.watch(urlencode(begin))) == ["ADDED a"]
        assert server.queries[1].get("resourceVersion") == begin.get("resourceVersion")


def test_filtered_bookmarks_advance_the_version() -> None:
    """The watch resumes from a bookmark that the client did not receive."""
    bookmark = event("BOOKMARK", "", "700")
    server = FakeApiServer(timing_out(bookmark), WatchReply())
    assert received(server.watch("resourceVersion=400")) == []
    assert server.queries[1]["resourceVersion"] == "700"


@pytest.mark.parametrize(("requested", "seconds"), [("300", 300), ("", 1800), ("x", 1800)])
def test_a_watch_ends_at_its_timeout(requested: str, seconds: int) -> None:
    """It lasts for timeoutSeconds, by default 30 minutes; the next one is authorized again."""
    server = FakeApiServer(*(timing_out() for _ in range(seconds)))
    assert received(server.watch(f"timeoutSeconds={requested}")) == []
    assert server.clock.monotonic() == seconds
    assert len(server.queries) == seconds / 150


@pytest.mark.parametrize(
    "answer",
    [
        WatchReply(),
        WatchReply(then=UnreachableError("broke")),
        WatchReply(status=403),
        WatchReply(status=503),
    ],
    ids=["ended", "broke", "forbidden", "unavailable"],
)
def test_other_upstream_errors_end_the_watch(answer: WatchReply) -> None:
    """Only read timeouts are retried."""
    server = FakeApiServer(timing_out(event("ADDED", "a", "1")), answer)
    assert received(server.watch("")) == ["ADDED a"]
    assert len(server.queries) == 2


def test_close_during_a_reconnect_closes_the_new_watch() -> None:
    """If the client hangs up while the upstream watch is reopened, no connection leaks."""
    late = WatchReply()
    server = FakeApiServer(timing_out(), late)
    events = server.watch("")
    forward = server.forward

    def hang_up(request: ForwardedRequest, *, timeout_seconds: float) -> WatchReply:
        events.close()
        return forward(request, timeout_seconds=timeout_seconds)

    server.forward = hang_up  # type: ignore[method-assign]  # a client hangs up just then
    assert received(events) == []
    assert late.closed
