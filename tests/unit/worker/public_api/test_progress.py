"""Live progress: its limits, and plugins that time out or send invalid data."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from emulator.idle import wait_until_idle
from gpustack_delivery.api_types.plugin_pods import download_id
from gpustack_delivery.api_types.resources import NODE_MODEL_STORES, PODS, Json
from gpustack_delivery.errors import HostError
from gpustack_delivery.httpd import Request, Response, Server
from gpustack_delivery.httpd.certificates import self_signed, server_context
from gpustack_delivery.worker.plugin_port import MAX_BYTES, PluginPort
from gpustack_delivery.worker.public_api.progress import LIVE_NODES, ProgressApi
from gpustack_delivery.worker.public_api.statuses import StatusError
from spec_tests.waiting import WAIT_SECONDS, eventually
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import ManualClock
from tests.unit.worker.public_api.fake_forwarder import FakeForwarder, Reply

DIGEST = "sha256:" + "12" * 32
NAMESPACE = "gpustack-system"


class FakePlugins:
    """Plugins with canned responses, which count concurrent requests and wait for `gate`."""

    def __init__(self, responses: dict[str, Any]) -> None:
        self._responses = responses
        self._lock = threading.Lock()
        self._concurrent = 0
        self.max_concurrent = 0
        self.queried: list[str] = []
        self.gate = threading.Event()
        self.gate.set()

    def read(self, address: str, port: int, *, timeout_seconds: float) -> bytes:
        """Return the canned download progress for a plugin's address, or raise `HostError`."""
        assert port == 32444
        assert timeout_seconds == 2.0
        with self._lock:
            self._concurrent += 1
            self.max_concurrent = max(self.max_concurrent, self._concurrent)
            self.queried.append(address)
        try:
            self.gate.wait()
            if address not in self._responses:
                raise HostError("the plugin does not answer")
            response = self._responses[address]
            if isinstance(response, bytes):
                return response
            return json.dumps(response).encode()
        finally:
            with self._lock:
                self._concurrent -= 1


def artifact() -> Json:
    """Return a resolved artifact."""
    resolved = {"manifestDigest": DIGEST, "sizeBytes": 1000, "resolvedTime": "2026-01-01T00:00:00Z"}
    source = {"huggingFace": {"repository": "acme/tiny"}}
    metadata = {"name": "model", "namespace": "team-a", "uid": "u"}
    return {"metadata": metadata, "spec": {"source": source}, "status": {"resolved": resolved}}


def downloads(number: int, amount: int, digest: str = DIGEST) -> Json:
    """Return the progress response of a node's plugin that has downloaded `amount` bytes."""
    name = download_id(f"uid-node-{number:03d}", digest)
    return {"downloads": [{"id": name, "downloadedBytes": amount}]}


def add_node(kube: EmulatedKube, number: int, downloaded: int, *, ready: bool = True) -> None:
    """Add a node that reports a download, and its plugin's Pod."""
    name = f"node-{number:03d}"
    entry = {"digest": DIGEST, "state": "Downloading", "sizeBytes": 1000}
    status = {"models": [entry | {"downloadedBytes": downloaded}]}
    kube.put(NODE_MODEL_STORES, {"metadata": {"name": name}, "spec": {}, "status": status})
    condition = {"type": "Ready", "status": str(ready)}
    labels = {"app.kubernetes.io/component": "model-manager"}
    pod = {
        "metadata": {"name": f"plugin-{name}", "namespace": NAMESPACE, "labels": labels},
        "spec": {"nodeName": name, "containers": [{"name": "main"}]},
        "status": {"podIP": name, "conditions": [condition]},
    }
    kube.put(PODS, pod)


@contextmanager
def progress_api(
    kube: EmulatedKube, plugins: FakePlugins, status: int = 200
) -> Iterator[ProgressApi]:
    """Yield `ProgressApi` with synced informers."""
    forwarder = FakeForwarder(Reply(status, artifact()), max_timeout_seconds=3)
    found = ProgressApi(kube, forwarder, ManualClock(), plugins, NAMESPACE)
    found.start()
    try:
        eventually(lambda: found.synced, "the informers")
        yield found
    finally:
        found.stop()


def test_at_most_64_nodes_are_queried_16_at_once() -> None:
    """Nodes beyond the limit and unresponsive nodes count with their last status."""
    kube = EmulatedKube()
    for number in range(80):
        add_node(kube, number, 10)
    plugins = FakePlugins({f"node-{number:03d}": downloads(number, 20) for number in range(2, 80)})
    plugins.gate.clear()
    with progress_api(kube, plugins) as found, ThreadPoolExecutor(1) as pool:
        request = pool.submit(found.progress, "team-a", "model")
        try:
            eventually(lambda: len(plugins.queried) >= 16, "16 open queries")
            # Any further query would begin before all threads are idle.
            wait_until_idle(lambda: False, timeout_seconds=WAIT_SECONDS)
        finally:
            plugins.gate.set()
        response = request.result()
    assert len(plugins.queried) == 64
    assert plugins.max_concurrent == 16
    assert response["downloading"] == 80
    assert response["live"] == LIVE_NODES - 2
    assert response["downloadingBytes"] == 80 * 10 + (LIVE_NODES - 2) * 10
    assert response["downloadingPercent"] == 1


def test_stale_or_invalid_readings_are_ignored() -> None:
    kube = EmulatedKube()
    for number in range(6):
        add_node(kube, number, 500, ready=number != 4)
    responses = {
        "node-000": downloads(0, 100),
        "node-001": downloads(1, 900, "sha256:" + "34" * 32),
        "node-002": b"<html>",
        "node-003": {"downloads": [{"downloadedBytes": 900}]},
        "node-004": downloads(4, 900),
        "node-005": downloads(0, 900),
    }
    plugins = FakePlugins(responses)
    with progress_api(kube, plugins) as found:
        response = found.progress("team-a", "model")
    assert response["live"] == 1
    assert response["downloadingBytes"] == 6 * 500
    assert "node-004" not in plugins.queried


def test_a_missing_artifact_is_not_found() -> None:
    with progress_api(EmulatedKube(), FakePlugins({}), status=404) as found:
        with pytest.raises(StatusError) as refused:
            found.progress("team-a", "model")
        assert refused.value.code == 404


def test_progress_is_unavailable_until_synced() -> None:
    """Until the informers have synced, a progress request gets a 503 instead of wrong zeros."""
    found = ProgressApi(
        EmulatedKube(), FakeForwarder(Reply(200, artifact())), ManualClock(), FakePlugins({}), "ns"
    )
    with pytest.raises(StatusError) as refused:
        found.progress("team-a", "model")
    assert refused.value.code == 503


class _BlockedBody:
    """A body that never comes, until its connection is closed."""

    def __init__(self) -> None:
        self._closed = threading.Event()

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        """Block until the body is closed."""
        self._closed.wait(20)
        raise StopIteration

    def close(self) -> None:
        """Wake the blocked reader."""
        self._closed.set()


@pytest.mark.parametrize("kind", ["silent", "refusing", "huge", "absent"])
def test_plugin_errors_raise_host_fault(kind: str) -> None:
    """Reading a plugin's progress fails on a timeout, a 500, a body over 1 MiB or a closed port."""

    def handle(_request: Request) -> Response:
        if kind == "silent":
            return Response(200, [], _BlockedBody(), live=True)
        if kind == "refusing":
            return Response(500, [], b"{}")
        return Response(200, [], b"x" * (MAX_BYTES + 1))

    server = Server(handle, name="plugin", tls=server_context(self_signed(["127.0.0.1"])))
    server.start()
    port = server.port
    if kind == "absent":
        server.stop()
    try:
        with pytest.raises(HostError):
            PluginPort().read("127.0.0.1", port, timeout_seconds=0.3)
    finally:
        server.stop()
