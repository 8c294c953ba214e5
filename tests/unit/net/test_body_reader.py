"""TLS records are read many at a time, and none is held back or lost."""

import random
import socket
import ssl
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from gpustack_delivery.httpd.certificates import self_signed, server_context
from gpustack_delivery.net import tls_records
from gpustack_delivery.net.body_reader import READ_BYTES, BodyReader
from gpustack_delivery.net.transport import tls_context

type Ends = tuple[ssl.SSLSocket, BodyReader]
RECORD = bytes(range(250)) * 4
RECORD_HEADER = b"\x17\x03\x03\x00\x20"


def read(reader: BodyReader, size: int = READ_BYTES) -> bytes:
    """Return the bytes of one read."""
    view = memoryview(bytearray(size))
    return bytes(view[: reader.read_into(view)])


on_the_fast_path = pytest.mark.skipif(
    "_ssl" in sys.builtin_module_names or sys.version_info[:2] > tls_records._NEWEST_PYTHON,
    reason="this Python hides its OpenSSL, or is too new, and reads one TLS record at a time",
)


def connect(version: ssl.TLSVersion) -> tuple[ssl.SSLSocket, ssl.SSLSocket]:
    """Return the server's and the client's end of a TLS connection."""
    near, far = socket.socketpair()
    near.settimeout(20)
    far.settimeout(20)
    context = server_context(self_signed(["localhost"]))
    context.maximum_version = version
    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(context.wrap_socket, near, server_side=True)
        client = tls_context("", verify=False).wrap_socket(far)
    return accepted.result(), client


@pytest.fixture(params=["TLSv1_2", "TLSv1_3", "record by record"])
def ends(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Ends]:
    """Yield the server's socket and the client's `BodyReader` of a TLS connection."""
    if request.param == "record by record":
        monkeypatch.setattr(tls_records, "_openssl", None)
    server, client = connect(getattr(ssl.TLSVersion, request.param, ssl.TLSVersion.TLSv1_3))
    with server, client, client.makefile("rb") as buffered:
        reader = BodyReader(buffered, client)
        server.sendall(b"h")
        assert read(reader) == b"h"
        yield server, reader
        # The connection goes back to a pool.
        assert client.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1


@on_the_fast_path
def test_many_records_are_read_in_one_call() -> None:
    server, client = connect(ssl.TLSVersion.TLSv1_3)
    with server, client:
        for _ in range(21):
            server.sendall(RECORD)
        records = tls_records.TlsRecords.of(client)
        view = memoryview(bytearray(20_001))
        assert records is not None
        assert records.read_into(view) == len(view)
        assert bytes(view) + client.recv() == RECORD * 21
        client.sendall(b"the next request")
        assert server.recv() == b"the next request"


def test_no_byte_is_lost_with_any_size_of_record_or_buffer(ends: Ends) -> None:
    server, reader = ends
    choices = random.Random(0)  # noqa: S311 - test data
    sizes = (1, 100, 4096, 4097, 16_383, 16_384, 16_385, 20_000, 70_000)
    pieces = [choices.randbytes(choices.choice(sizes)) for _ in range(200)]
    expected = b"".join(pieces)
    received = bytearray()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: list(map(server.sendall, pieces)))
        while len(received) < len(expected) and (piece := read(reader, choices.choice(sizes))):
            received += piece
    assert received == expected


def test_data_is_returned_before_a_reset(ends: Ends) -> None:
    """A reset is an error, not the end of the body."""
    server, reader = ends
    server.sendall(RECORD)
    reader._connection.sendall(b"closing with this unread resets the connection")
    server.close()
    assert read(reader) == RECORD
    if reader._records:  # some versions of `ssl` report a reset as EOF
        with pytest.raises(ConnectionResetError):
            read(reader)


def test_an_incomplete_record_does_not_delay_earlier_ones(ends: Ends) -> None:
    server, reader = ends
    server.sendall(RECORD)
    socket.socket.sendall(server, RECORD_HEADER)
    assert read(reader) == RECORD


def test_data_is_returned_before_an_error(ends: Ends) -> None:
    server, reader = ends
    server.sendall(RECORD)
    socket.socket.sendall(server, RECORD_HEADER + bytes(32))
    assert read(reader) == RECORD
    with pytest.raises(ssl.SSLError):
        read(reader)


def test_data_is_returned_before_eof(ends: Ends) -> None:
    server, reader = ends
    server.sendall(RECORD)
    socket.socket.shutdown(server, socket.SHUT_WR)
    assert [read(reader), read(reader)] == [RECORD, b""]
