"""`peek_server_name` reads the TLS server name (SNI) without consuming the ClientHello."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from gpustack_delivery.httpd.server_names import peek_server_name


def client_hello(name: str | None) -> bytes:
    """Return a TLS ClientHello with this server name, or without one."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=name).do_handshake()
    return sent.read()


@pytest.mark.parametrize(
    ("sent", "name"),
    [
        (client_hello("worker.team.svc"), "worker.team.svc"),
        (client_hello(None), None),
        (client_hello("worker.team.svc")[:40], None),
        (b"GET / HTTP/1.1\r\n\r\n", None),
        (b"", None),
    ],
    ids=["named", "nameless", "cut short", "plain HTTP", "nothing"],
)
def test_the_name_is_found_in_bytes_that_trickle(sent: bytes, name: str | None) -> None:
    """`peek_server_name` finds the SNI name in a ClientHello sent byte by byte, and consumes none.

    A real ClientHello with a post-quantum key takes two TCP segments.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        client = socket.create_connection(listener.getsockname())
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with listener.accept()[0] as server:
            server.settimeout(20)
            found = pool.submit(peek_server_name, server)
            with client:
                for byte in sent:
                    client.sendall(bytes([byte]))
            assert found.result() == name
            assert server.recv(65536) == sent
