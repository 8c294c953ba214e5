"""Every TCP connection of the emulator sets TCP_NODELAY."""

import http.client
import socket
import ssl
import urllib.request
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import pytest

from emulator import Cluster
from emulator.clock import ManualClock
from emulator.faults import Relay
from emulator.http_server import Request, Response, Server
from emulator.hubs import Proxy
from tests.emulator.aggregated_session import ROOT, aggregated
from tests.emulator.secured_session import certificate
from tests.emulator.servers import config_map
from tests.emulator.webhook_server import webhook_server

_TIMEOUT_SECONDS = 30.0


@pytest.fixture
def without_nodelay(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Collect the connections that send without TCP_NODELAY."""
    found: list[str] = []

    def watch(kind: type[socket.socket], name: str) -> None:
        send = getattr(kind, name)

        def watched(self: socket.socket, *args: Any) -> Any:
            internet = self.family in {socket.AF_INET, socket.AF_INET6}
            if internet and not self.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY):
                found.append(f"{self.getsockname()} to {self.getpeername()}")
            return send(self, *args)

        monkeypatch.setattr(kind, name, watched)

    for kind in (socket.socket, ssl.SSLSocket):
        for name in ("send", "sendall"):
            watch(kind, name)
    return found


def _handle(request: Request) -> Response:
    return Response(200, body=request.body or b"served")


def test_webhook_calls_use_nodelay(without_nodelay: list[str]) -> None:
    with Cluster() as cluster, webhook_server() as hook:
        cluster.apply(hook.configuration())
        cluster.client.create(config_map("judged"))
        assert hook.requests
    assert without_nodelay == []


def test_availability_checks_and_proxied_requests_use_nodelay(without_nodelay: list[str]) -> None:
    with aggregated() as session:
        session.serve()
        headers = certificate("kubernetes-admin", "system:masters")
        session.send("POST", f"{ROOT}/namespaces/t1/gizmos", {"kind": "Gizmo"}, headers)
        assert session.backend.requests
    assert without_nodelay == []


def test_a_relay_uses_nodelay_in_both_directions(without_nodelay: list[str]) -> None:
    with Server(_handle, name="far") as far, Relay(("127.0.0.1", far.port)) as relay:
        host, port = relay.address
        request = urllib.request.Request(f"http://{host}:{port}/", data=b"x" * 3000)
        with urllib.request.urlopen(request, timeout=_TIMEOUT_SECONDS) as response:  # noqa: S310
            assert response.read() == b"x" * 3000
    assert without_nodelay == []


@pytest.mark.parametrize("tunnelled", [False, True])
def test_the_forward_proxy_uses_nodelay_in_both_directions(
    without_nodelay: list[str],
    tunnelled: bool,  # noqa: FBT001 - a parameter
) -> None:
    with Server(_handle, name="far") as far, Proxy(clock=ManualClock()) as proxy:
        address = urlsplit(proxy.url)
        client = http.client.HTTPConnection(
            address.hostname or "", address.port, timeout=_TIMEOUT_SECONDS
        )
        with closing(client):
            if tunnelled:
                client.set_tunnel("127.0.0.1", far.port)
            client.request("POST", "/" if tunnelled else f"{far.url}/", b"body")
            assert client.getresponse().read() == b"body"
    assert without_nodelay == []
