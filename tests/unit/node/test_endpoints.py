"""The plugin's HTTPS port answers probes at its connection limit."""

import socket
import ssl
import threading
from contextlib import ExitStack

import pytest

from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness

MANY = 150  # more than the connection limit
_REQUEST = b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n"


@pytest.mark.parametrize("sent", [_REQUEST, _REQUEST[:9]], ids=["idle", "slow"])
def test_probes_are_answered_while_every_connection_is_taken(
    node: NodeHarness, sent: bytes
) -> None:
    """Idle and slow clients cost a bounded number of threads, and keep no probe out."""
    node.start()
    address = ("127.0.0.1", node.plugin.secure_port)
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE

    def threads() -> int:
        return sum(thread.name.startswith("endpoints:") for thread in threading.enumerate())

    with ExitStack() as stack:
        for _ in range(MANY):
            client = stack.enter_context(socket.create_connection(address, timeout=20))
            stack.enter_context(context.wrap_socket(client)).sendall(sent)
        for path in ("/livez", "/readyz", "/metrics"):
            assert node.https(path)[0] == 200
        eventually(lambda: threads() < MANY, "the oldest connections to close")
