"""Shutdown while the API server accepts connections but never responds.

A process must exit before its requests time out, and within a Pod's grace period.
"""

import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS
from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.httpd import Request, Response, Server
from gpustack_delivery.kube.client import connect
from spec_tests.waiting import eventually
from tests.unit.fakes import write_kubeconfig
from tests.unit.node.harness import NodeHarness
from tests.unit.silent import SilentServer

TIMEOUT_SECONDS = 25.0


@contextmanager
def program(*args: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a `gpustack-delivery` command in a subprocess, and kill it when the block ends."""
    line = [sys.executable, "-m", "gpustack_delivery", *args]
    process = subprocess.Popen(line, stderr=subprocess.PIPE)  # noqa: S603 - our own command line
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def assert_exits_on_sigterm(process: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM and expect exit status 0 before any request times out."""
    process.send_signal(signal.SIGTERM)
    _, stderr = process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode == 0, stderr.decode()


@pytest.mark.parametrize(
    ("scheme", "accepts"),
    [("http", True), ("https", True), ("http", False)],
    ids=["no-answer", "no-handshake", "no-connection"],
)
def test_abort_requests_interrupts_every_phase(
    tmp_path: Path, scheme: str, *, accepts: bool
) -> None:
    """A request in flight fails at once, and so do later ones."""
    faults: list[UnreachableError] = []
    with SilentServer(accepts=accepts) as server:
        kube = connect(str(write_kubeconfig(tmp_path, f"{scheme}://{server.address}")))

        def send_request() -> None:
            try:
                kube.within(3600.0).get(MODEL_ARTIFACTS, "a", "ns")
            except UnreachableError as fault:
                faults.append(fault)

        thread = threading.Thread(target=send_request)
        thread.start()
        eventually(server.has_waiting_client, "a request that waits")
        kube.abort_requests()
        eventually(lambda: not thread.is_alive(), "the end of the request")
        send_request()
    assert len(faults) == 2


@pytest.fixture
def node() -> Iterator[NodeHarness]:
    """Yield a node without a plugin."""
    made = NodeHarness()
    yield made
    made.close()


def test_a_plugin_stops_while_the_api_is_silent(node: NodeHarness, tmp_path: Path) -> None:
    """Blocked informers and status writes do not delay the exit."""
    with SilentServer() as server:
        flags = {
            "node-name": "node-a",
            "kubelet-dir": node.kubelet,
            "cache-root": node.cache,
            "csi-socket": node.socket,
            "host": "127.0.0.1",
            "secure-port": 0,
            "kubeconfig": write_kubeconfig(tmp_path, f"http://{server.address}"),
        }
        args = (f"--{name}={value}" for name, value in flags.items())
        with program("model-manager", *args) as process:
            eventually(node.socket.exists, "the socket")
            eventually(server.has_waiting_client, "a request that waits")
            assert_exits_on_sigterm(process)


def worker_args(config: Path) -> list[str]:
    """Return the command line of a worker on free ports."""
    return [
        "worker",
        f"--kubeconfig={config}",
        "--host=127.0.0.1",
        "--webhook-port=0",
        "--namespace=ns",
        "--model-manager-service-account=plugin",
    ]


def test_a_worker_stops_while_it_waits_for_the_api_to_start(tmp_path: Path) -> None:
    """SIGTERM interrupts the SelfSubjectReview."""
    with SilentServer() as server:
        args = worker_args(write_kubeconfig(tmp_path, f"http://{server.address}"))
        with program(*args) as process:
            eventually(server.has_waiting_client, "a request that waits")
            assert_exits_on_sigterm(process)


def test_a_worker_stops_while_the_api_is_silent(tmp_path: Path) -> None:
    """Blocked informers and Lease requests do not delay the exit."""
    silent = threading.Event()

    def handler(request: Request) -> Response:
        if "selfsubjectreviews" in request.path:
            body = {"status": {"userInfo": {"username": "worker"}}}
            return Response(201, [], json.dumps(body).encode())
        silent.wait()
        return Response(503)

    with Server(handler, name="api") as server:
        try:
            with program(*worker_args(write_kubeconfig(tmp_path, server.url))) as process:
                assert process.stderr is not None
                assert any(b"serving as" in line for line in process.stderr)
                assert_exits_on_sigterm(process)
        finally:
            silent.set()
