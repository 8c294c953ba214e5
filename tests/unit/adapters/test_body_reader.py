"""TLS records are read many at a time, and none is held back or lost."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TypeAlias

import pytest

from gpustack_delivery.adapters.body_reader import READ_BYTES, BodyReader
from gpustack_delivery.adapters.transport import tls_context
from gpustack_delivery.httpd.certificates import self_signed, server_context

Ends: TypeAlias = tuple[ssl.SSLSocket, BodyReader]
RECORD = bytes(range(250)) * 4
RECORD_HEADER = b"\x17\x03\x03\x00\x20"


def read(reader: BodyReader, size: int = READ_BYTES) -> bytes:
    """Return the bytes of one read."""
    view = memoryview(bytearray(size))
    return bytes(view[: reader.read_into(view)])


@pytest.fixture
def ends() -> Iterator[Ends]:
    """Yield a server's socket and a reader whose header buffer is drained."""
    near, far = socket.socketpair()
    far.settimeout(20)
    context = server_context(self_signed(["localhost"]))
    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(context.wrap_socket, near, server_side=True)
        client = tls_context("", verify=False).wrap_socket(far)
    with accepted.result() as server, client, client.makefile("rb") as buffered:
        reader = BodyReader(buffered, client)
        server.sendall(b"h")
        assert read(reader) == b"h"
        yield server, reader
        # The connection goes back to a pool.
        assert client.gettimeout() == 20
        assert client.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1


def test_buffered_records_are_read_in_one_call(ends: Ends) -> None:
    """Many records fill one view, and what does not fit waits for the next."""
    server, reader = ends
    for _ in range(20):
        server.sendall(RECORD)
    assert read(reader, len(RECORD) + 1) == RECORD + RECORD[:1]
    assert read(reader) == (RECORD * 19)[1:]


def test_half_a_record_holds_back_nothing(ends: Ends) -> None:
    """The records before it are returned without waiting for its end."""
    server, reader = ends
    server.sendall(RECORD)
    socket.socket.sendall(server, RECORD_HEADER)
    assert read(reader) == RECORD
    assert reader._failure is None


def test_data_is_returned_before_an_error(ends: Ends) -> None:
    """A corrupt record makes the next call raise."""
    server, reader = ends
    server.sendall(RECORD)
    socket.socket.sendall(server, RECORD_HEADER + bytes(32))
    assert read(reader) == RECORD
    with pytest.raises(ssl.SSLError):
        read(reader)


def test_data_is_returned_before_eof(ends: Ends) -> None:
    """If data and EOF arrive together, the data is returned first."""
    server, reader = ends
    server.sendall(RECORD)
    socket.socket.shutdown(server, socket.SHUT_WR)
    assert [read(reader), read(reader)] == [RECORD, b""]
