"""On a real cluster, a test of the suite either sees every event of its watch or has no verdict."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from spec_tests.targets import Unsupported
from spec_tests.targets.cluster.kubernetes_api import KubernetesClient

LISTED = {"metadata": {"name": "a", "resourceVersion": "5"}}
CHANGED = {"metadata": {"name": "a", "resourceVersion": "8"}}
DOCUMENTS = {
    "/api/v1": {"resources": [{"name": "nodes", "kind": "Node", "namespaced": False}]},
    "/api/v1/nodes": {"metadata": {"resourceVersion": "7"}, "items": [LISTED]},
}
# What Kubernetes 1.34 on etcd 3.4.16 answers to a watch without a version, while its cache lags.
TIMEOUT = {"type": "ERROR", "object": {"kind": "Status", "metadata": {}, "reason": "Timeout"}}


@contextmanager
def api_server(event, *, status=200, stays_open=True):
    """Give a client of a server that sends one event to a watch from the list's version."""
    finished = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            if self.path in DOCUMENTS:
                self.answer(200, DOCUMENTS[self.path])
            elif "resourceVersion=7" in self.path:
                self.answer(status, event)
                if stays_open:
                    finished.wait()
            else:
                self.answer(200, TIMEOUT)

        def answer(self, code, document):
            self.send_response(code)
            self.end_headers()
            self.wfile.write(json.dumps(document).encode() + b"\n")

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever, poll_interval=0.01)
        try:
            yield KubernetesClient(f"http://127.0.0.1:{server.server_port}")
        finally:
            finished.set()
            server.shutdown()


def test_a_watch_gives_the_existing_objects_and_then_their_changes():
    with api_server({"type": "MODIFIED", "object": CHANGED}) as client:
        with client.watch("v1", "Node") as events:
            assert next(events) == ("ADDED", LISTED)
            assert next(events) == ("MODIFIED", CHANGED)
        assert list(events) == []


@pytest.mark.parametrize(
    ("event", "options", "reason"),
    [
        (TIMEOUT, {}, "with an error: Timeout"),
        ({"kind": "Status"}, {"status": 429}, "HTTP 429"),
        ({"type": "MODIFIED", "object": CHANGED}, {"stays_open": False}, "closed .* early"),
    ],
)
def test_a_watch_that_ends_early_leaves_its_test_untried(event, options, reason):
    with (
        api_server(event, **options) as client,
        client.watch("v1", "Node") as events,
        pytest.raises(Unsupported, match=reason),
    ):
        list(events)
