"""Compares our request parser with h11 on generated requests, both valid and damaged.

Requests are smuggled where two parsers read the same bytes differently. Ours may refuse damaged
input that h11 tolerates, but whatever it accepts must mean the same to both.
"""

import io
import random
import re
from dataclasses import dataclass

import h11
import pytest

from gpustack_delivery.httpd.messages import HttpError, ServerLimits
from gpustack_delivery.httpd.reading import RequestReader

CASES_PER_SEED = 1000
CRLF = b"\r\n"
NEXT_REQUEST = b"GET /next HTTP/1.1\r\nHost: a\r\n\r\n"
METHODS = (b"GET", b"HEAD", b"POST", b"PATCH", b"get", b"M-SEARCH")
TARGETS = (b"/", b"/a%20b?x=1&y", b"//a/../b", b"http://a:1/b?c")
HOSTS = (b"Host: a", b"host:a.example:443", b"HOST: [::1] ")
FIELDS = (
    b"Accept: */*",
    b"Empty:",
    b"X-Padded: \t a \t b \t",
    b"X-Latin: \xa0\xe9\x85",
    b"Connection: keep-alive",
    b"Connection: TE, Close",
    b"connection: close",
)
CONTENTS = (b"a", b"0123456789abc", CRLF, b"0\r\n\r\n", b"\x00\xff", NEXT_REQUEST)
CHUNK_SIZES = (b"%x", b"%X", b"00%x", b"%x;name", b'%x;name="a b"')
ODD_BYTES = b'\r\n\t \x00\x0b\x0c\x1c\x7f\x85\xa0\xb2:;,"+-_019fx'
ODD_LINES = (
    b"",
    b" folded",
    b"0",
    b"Host: b",
    b"Connection: close\xa0",
    b"Content-Length: 1",
    b"Content-Length: 1, 1",
    b"Transfer-Encoding: chunked",
    b"Transfer-Encoding: identity",
    b"GET /smuggled HTTP/1.1",
)
SPACE_BEFORE_EXTENSION = re.compile(rb"\r\n[0-9A-Fa-f]+[ \t]+;")


@dataclass
class Parsed:
    """The first request of a connection, and the bytes that are left for the next one."""

    method: bytes
    target: bytes
    http_1_0: bool
    fields: list[tuple[bytes, bytes]]
    body: bytes
    keep_alive: bool
    rest: bytes


class FakeSocket(io.BytesIO):
    """A fake socket whose `recv` returns `data` in packets of at most `packet_bytes`."""

    def __init__(self, data: bytes, packet_bytes: int) -> None:
        super().__init__(data)
        self._packet_bytes = packet_bytes

    def settimeout(self, seconds: float) -> None:
        pass

    def recv(self, size: int) -> bytes:
        return self.read(min(size, self._packet_bytes))


def parse_with_ours(data: bytes, packet_bytes: int = 65536) -> Parsed | None:
    """Return the first request, or None if it is refused or incomplete."""
    sock = FakeSocket(data, packet_bytes)
    reader = RequestReader(sock, ServerLimits())
    try:
        head = reader.head(timeout_seconds=10)
        body = reader.body(head)
    except HttpError, ConnectionAbortedError:
        return None
    fields = []
    for name, text in head.headers.items():
        value = text.encode("latin-1")
        if name.lower() == "transfer-encoding":
            value = value.lower()  # h11 reports this value in lower case.
        fields.append((name.encode(), value))
    return Parsed(
        method=head.method.encode(),
        target=head.target.encode(),
        http_1_0=head.http_1_0,
        fields=fields,
        body=body,
        keep_alive=head.keep_alive,
        rest=bytes(reader._buffer) + sock.read(),
    )


def parse_with_h11(data: bytes) -> Parsed | None:
    """Return the first request, or None if it is refused or incomplete."""
    connection = h11.Connection(h11.SERVER)
    # RFC 9112, section 2.2, asks a server to skip an empty line here, which h11 does not do.
    connection.receive_data(data.removeprefix(CRLF))
    connection.receive_data(b"")
    body = b""
    try:
        request = connection.next_event()
        while isinstance(event := connection.next_event(), h11.Data):
            body += event.data
    except h11.RemoteProtocolError:
        return None
    return Parsed(
        method=request.method,
        target=request.target,
        http_1_0=request.http_version == b"1.0",
        fields=request.headers.raw_items(),
        body=body,
        keep_alive=connection.their_state is not h11.MUST_CLOSE,
        rest=connection.trailing_data[0],
    )


def valid_request(rng: random.Random) -> bytes:
    version = rng.choice((b"HTTP/1.1", b"HTTP/1.1", b"HTTP/1.0"))
    fields = [rng.choice(HOSTS), *rng.choices(FIELDS, k=rng.randrange(3))]
    pieces = rng.choices(CONTENTS, k=rng.randrange(3))
    body = b"".join(pieces)
    if version == b"HTTP/1.1" and rng.random() < 0.6:
        fields.append(rng.choice((b"Transfer-Encoding: chunked", b"transfer-encoding:Chunked")))
        body = chunked_body(rng, pieces)
    elif body:
        fields.append(rng.choice((b"Content-Length: %d", b"content-length:0%d ")) % len(body))
    rng.shuffle(fields)
    request_line = b" ".join((rng.choice(METHODS), rng.choice(TARGETS), version))
    empty_line = rng.choice((b"", b"", CRLF))
    return empty_line + CRLF.join((request_line, *fields, b"", body))


def chunked_body(rng: random.Random, pieces: list[bytes]) -> bytes:
    lines = []
    for piece in pieces:
        lines += [rng.choice(CHUNK_SIZES) % len(piece), piece]
    last_chunk = rng.choice(CHUNK_SIZES) % 0
    trailer = rng.choices(FIELDS, k=rng.randrange(2))
    return CRLF.join((*lines, last_chunk, *trailer, b"", b""))


def damaged_request(rng: random.Random) -> bytes:
    """Return a request in which one or two bytes or lines were added, replaced or removed."""
    lines = valid_request(rng).split(CRLF)
    for _ in range(rng.randint(1, 2)):
        number = rng.randrange(len(lines))
        match rng.choice(("add line", "remove line", "change byte", "change byte")):
            case "add line":
                lines.insert(number, rng.choice(ODD_LINES))
            case "remove line":
                del lines[number]
            case "change byte":
                lines[number] = change_byte(rng, lines[number])
    return CRLF.join(lines)


def change_byte(rng: random.Random, line: bytes) -> bytes:
    # Parsers differ most at the ends of lines, and around the colon.
    start = rng.choice((0, len(line), line.find(b":") + 1, rng.randint(0, len(line))))
    end = start + rng.randrange(2)
    added = rng.choices(ODD_BYTES, k=rng.choice((0, 1, 1, 1)))
    return line[:start] + bytes(added) + line[end:]


@pytest.fixture(params=range(4))
def rng(request: pytest.FixtureRequest) -> random.Random:
    return random.Random(request.param)  # noqa: S311 - test data


def test_both_parsers_read_valid_requests_alike(rng: random.Random) -> None:
    for _ in range(CASES_PER_SEED):
        data = valid_request(rng) + NEXT_REQUEST
        ours = parse_with_ours(data)
        assert ours is not None, data
        assert ours.rest == NEXT_REQUEST, data
        assert ours == parse_with_h11(data), data


def test_a_damaged_request_is_refused_or_read_as_h11_reads_it(rng: random.Random) -> None:
    compared = 0
    for _ in range(CASES_PER_SEED):
        data = damaged_request(rng) + NEXT_REQUEST
        ours = parse_with_ours(data)
        if ours is None:
            continue
        theirs = parse_with_h11(data)
        if theirs is None and SPACE_BEFORE_EXTENSION.search(data):
            continue  # RFC 9112, section 7.1.1, allows that space, but h11 does not.
        assert ours == theirs, data
        compared += 1
    assert compared > CASES_PER_SEED / 10


def test_the_size_of_packets_does_not_change_the_result(rng: random.Random) -> None:
    for _ in range(CASES_PER_SEED):
        data = damaged_request(rng) + NEXT_REQUEST
        packet_bytes = rng.choice((1, 2, 3, 7, 30))
        assert parse_with_ours(data, packet_bytes) == parse_with_ours(data), data
