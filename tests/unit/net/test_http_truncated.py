"""Truncated response headers and 1xx responses."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from gpustack_delivery.net.http import Http, TransportError
from tests.unit.download.harness import SEGMENT, EngineHarness, entry, pattern
from tests.unit.net.helpers import (
    call_and_stream,
    get,
)
from tests.unit.origin import HANG_UP, Origin, ReceivedRequest, ResponseWriter

HEADS: Final = {
    "a part": b"HTTP/1.1 206 Part\r\nContent-Range: bytes 0-9/1234\r\nContent-Length: 10\r\n\r\n",
    "all": b"HTTP/1.1 200 OK\nContent-Type: text/html\nContent-Length: 1234\n\n",
    "a redirect": b"HTTP/1.1 302 Found\r\nContent-Length: 0\r\nLocation: /signed?by=us\r\n\r\n",
    "a refusal": b"HTTP/1.1 404 No\r\nContent-Length: 0\r\nX-Error-Code: RevisionNotFound\r\n\r\n",
    "an interim one": b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
}
CONTENT: Final = pattern(SEGMENT * 2 + 5)


@call_and_stream
@pytest.mark.parametrize("what", HEADS)
def test_truncated_headers_are_a_transport_error(http: Http, what: str, via: str) -> None:
    head = HEADS[what]
    cuts = [head[:length] for length in range(len(head))]

    def handler(_: ReceivedRequest, wire: ResponseWriter) -> object:
        wire.send(remaining.pop(0))
        return HANG_UP

    remaining = list(cuts)
    with Origin(handler) as origin:
        for _ in cuts:
            with pytest.raises(TransportError):
                get(http, via, origin.url)
        assert all(seen.target == "/" for seen in origin.seen)


@call_and_stream
def test_informational_responses_are_skipped(http: Http, via: str) -> None:
    """A hub or proxy may send any number of 1xx responses, such as Early Hints."""
    interim = b"".join(b"HTTP/1.1 %d Wait\r\nLink: </x>\r\n\r\n" % code for code in (103, 100, 199))

    def handler(_: ReceivedRequest, wire: ResponseWriter) -> None:
        wire.send(interim + b"HTTP/1.1 206 Part\r\nContent-Length: 2\r\n\r\nok")

    with Origin(handler) as origin:
        for _ in range(2):  # the second request reuses the connection
            if via == "call":
                whole = http.call("GET", origin.url)
                assert whole.status == 206
                assert whole.body == b"ok"
                assert whole.headers.get("Link") is None
            else:
                stream = http.stream(origin.url)
                view = memoryview(bytearray(9))
                assert stream.status == 206
                assert bytes(view[: stream.read_into(view)]) == b"ok"
                stream.close()


def test_a_download_resumes_after_truncated_headers(tmp_path: Path) -> None:
    """A truncated Content-Range is not mistaken for a changed file."""
    cuts: Iterator[int] = iter(())

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> object:
        first, last = seen.byte_range
        head = f"HTTP/1.1 206 Partial\r\nContent-Range: bytes {first}-{last}/{len(CONTENT)}\r\n"
        if first and (end := next(cuts, None)) is not None:
            wire.send(head.encode()[:end])
            return HANG_UP
        wire.respond_range(seen, CONTENT)
        return None

    for cut in range(-8, 0):
        cuts = iter((cut, cut))
        with Origin(handler) as origin:
            engine = EngineHarness(tmp_path / str(cut), origin.url)
            engine.fetch(entry("model", CONTENT))
            assert engine.content("model") == CONTENT
            assert engine.received_bytes == len(CONTENT)
            engine.close()
