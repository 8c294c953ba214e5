"""Tests to which URL range requests go, and how often the hub is asked for that URL."""

import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing

import pytest

from emulator.clock import ManualClock
from emulator.hubs import HuggingFaceHub
from emulator.hubs.content import GeneratedFile
from emulator.hubs.wrong_answers import Redirect, Status
from gpustack_delivery.download.locations import SMALL_FILE_BYTES, FileLocation
from gpustack_delivery.download.responses import RetryableError
from gpustack_delivery.errors import AttemptError, FailureReason
from gpustack_delivery.net.http import (
    Http,
    HttpResponse,
    OpenRequest,
    ResponseStream,
    TransportError,
)
from gpustack_delivery.redaction import Token
from spec_tests.waiting import eventually
from tests.unit.origin import Origin, ReceivedRequest, ResponseWriter

LARGE = SMALL_FILE_BYTES + 1
CONTENT = bytes(range(100))
PATH = "/org/model/resolve/main/model.safetensors"
THREADS = 8


class Client:
    """The HTTP client that `FileLocation` calls. It sends a token only to trusted URLs."""

    def __init__(self, http: Http) -> None:
        self.http = http
        self.open_request = OpenRequest()

    def locate(self, url: str, *, trusted: bool) -> HttpResponse:
        token = Token("canary") if trusted else None
        return self.http.locate(url, token=token, open_request=self.open_request)

    def stream(self, url: str, headers: Mapping[str, str], *, trusted: bool) -> ResponseStream:
        token = Token("canary") if trusted else None
        return self.http.stream(url, token=token, headers=headers)

    def now(self) -> float:
        return 0.0

    def read(self, location: FileLocation, *offsets: int) -> None:
        """Request one byte of the file at each offset, and assert that it arrives."""
        for offset in offsets:
            stream, _ = location.open(self, {"Range": f"bytes={offset}-{offset}"})
            with closing(stream):
                assert stream.headers["Content-Range"].startswith(f"bytes {offset}-{offset}/")
                assert stream.read_into(memoryview(bytearray(2))) == 1

    def read_together(self, location: FileLocation, first: int = 0) -> None:
        """Request a byte on each of several threads."""
        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(lambda at: self.read(location, at), range(first, first + THREADS)))


@pytest.fixture
def client() -> Iterator[Client]:
    with closing(Http(environment={})) as http:
        yield Client(http)


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def hub(clock: ManualClock) -> Iterator[HuggingFaceHub]:
    with HuggingFaceHub(clock=clock) as running:
        running.add_token("canary", "me")
        running.add_repository("org/model", {"model.safetensors": GeneratedFile(1000, b"seed")})
        yield running


def asked(hub: HuggingFaceHub) -> list[str]:
    """Return the Range of each request that counts against the hub's rate limit."""
    return [entry.range for entry in hub.requests.entries(host="hub")]


def statuses(hub: HuggingFaceHub) -> set[int]:
    """Return the statuses that the content host sent."""
    return {entry.status for entry in hub.requests.entries(host="cdn")}


def test_the_hub_is_asked_once_for_each_lifetime_of_a_url(
    client: Client, hub: HuggingFaceHub, clock: ManualClock
) -> None:
    location = FileLocation(hub.url + PATH, LARGE)
    client.read_together(location)
    assert asked(hub) == [""]
    assert statuses(hub) == {206}
    clock.advance(3601)
    client.read_together(location, THREADS)
    assert asked(hub) == ["", ""]
    assert all(e.method == "GET" and e.authorized for e in hub.requests.entries(host="hub"))
    assert all(e.range and not e.authorized for e in hub.requests.entries(host="cdn"))


def test_a_small_file_is_asked_for_without_a_range_only_after_a_redirect(
    client: Client, hub: HuggingFaceHub
) -> None:
    client.read(FileLocation(hub.url + PATH, SMALL_FILE_BYTES), 0, 1, 2, 3)
    assert asked(hub) == ["bytes=0-0", ""]
    assert statuses(hub) == {206}


def test_a_relative_redirect_is_followed_with_the_token(
    client: Client, hub: HuggingFaceHub
) -> None:
    """A renamed repository redirects to its new name, and that to the content host."""
    hub.faults.add(Redirect(PATH, 307), at="resolve", times=1)
    client.read(FileLocation(hub.url + PATH.replace("org", "old"), LARGE), 0, 1, 2)
    assert asked(hub) == ["", ""]
    assert statuses(hub) == {206}
    assert all(entry.authorized for entry in hub.requests.entries(host="hub"))


def test_a_mirror_that_redirects_to_the_hub_costs_two_hub_requests(
    client: Client, hub: HuggingFaceHub
) -> None:
    with Origin(lambda seen, wire: wire.respond(308, Location=hub.url + PATH)) as mirror:
        client.read(FileLocation(mirror.url + PATH, LARGE), 0, 1, 2, 3)
    assert len(mirror.seen) == 1
    assert asked(hub) == ["bytes=0-0", ""]
    assert statuses(hub) == {206}
    assert not any(entry.authorized for entry in hub.requests.entries())


@pytest.mark.parametrize("status", [200, 400])
@pytest.mark.parametrize(("size", "questions"), [(LARGE, 1), (SMALL_FILE_BYTES, 0)])
@pytest.mark.parametrize("start", ["/file", "/moved"])
def test_range_requests_go_to_a_hub_that_does_not_redirect(
    client: Client, start: str, size: int, questions: int, status: int
) -> None:
    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if seen.target == "/moved":
            wire.respond(307, Location="/file")
        elif "range" in seen.headers:
            wire.respond_range(seen, CONTENT)
        else:
            wire.respond(status, Content_Length=str(size))
            wire.wait_for_hangup()

    with Origin(handler) as origin:
        client.read(FileLocation(origin.url + start, size), 0, 1, 2)
    ranged = ["range" in seen.headers for seen in origin.seen if seen.target == "/file"]
    assert ranged == [False] * questions + [True] * 3
    assert len(origin.seen) - len(ranged) == (start == "/moved")
    assert all("authorization" in seen.headers for seen in origin.seen)


def test_the_token_is_not_sent_after_a_redirect_away_and_back(client: Client) -> None:
    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if seen.target == "/file":
            wire.respond(302, Location=other.url)
        else:
            wire.respond_range(seen, CONTENT)

    with (
        Origin(handler) as origin,
        Origin(lambda seen, wire: wire.respond(302, Location=f"{origin.url}/back")) as other,
    ):
        client.read(FileLocation(f"{origin.url}/file", len(CONTENT)), 0, 1, 2, 3)
    assert {seen.target for seen in origin.seen if "authorization" in seen.headers} == {"/file"}


def test_a_refusal_of_the_hub_is_final(client: Client, hub: HuggingFaceHub) -> None:
    hub.faults.add(Status(403), at="resolve")
    with pytest.raises(AttemptError) as fault:
        client.read(FileLocation(hub.url + PATH, LARGE), 0)
    assert fault.value.reason == FailureReason.ACCESS_DENIED
    assert asked(hub) == [""]


def test_an_abort_ends_one_request_and_no_other(client: Client, clock: ManualClock) -> None:
    ended = threading.Event()

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if len(origin.seen) == 1:
            ended.wait(60)
        elif "range" in seen.headers:
            wire.respond_range(seen, CONTENT)
        else:
            wire.respond(400)

    asker = Client(client.http)
    waiter = Client(client.http)
    with Origin(handler) as origin, ThreadPoolExecutor() as pool:
        location = FileLocation(f"{origin.url}/file", LARGE)
        asking = pool.submit(asker.read, location, 0)
        eventually(lambda: origin.seen, "the first question")
        waiting, last = (pool.submit(one.read, location, 1) for one in (waiter, client))
        clock.wait_idle()
        try:
            for aborted, read in ((waiter, waiting), (asker, asking)):
                aborted.open_request.abort()
                assert isinstance(read.exception(timeout=20), TransportError)
        finally:
            ended.set()
        assert last.exception() is None


def test_threads_that_wait_for_a_location_share_its_failure(
    client: Client, hub: HuggingFaceHub
) -> None:
    location = FileLocation(hub.url + PATH, LARGE)
    arrived = threading.Barrier(THREADS)
    one_at_a_time = location._one_at_a_time

    def when_all_want_it(open_request: OpenRequest) -> AbstractContextManager[None]:
        arrived.wait()
        return one_at_a_time(open_request)

    hub.faults.add(Status(429, retry_after=7), at="resolve", times=1)
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(THREADS) as pool:
        patch.setattr(location, "_one_at_a_time", when_all_want_it)
        reads = [pool.submit(client.read, location, at) for at in range(THREADS)]
    for read in reads:
        failure = read.exception()
        assert isinstance(failure, RetryableError)
        assert failure.retry_after_seconds == 7
    client.read(location, 0)
    assert asked(hub) == ["", ""]
