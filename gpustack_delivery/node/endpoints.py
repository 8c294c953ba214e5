"""The plugin's HTTPS port, which serves metrics, health and the progress of running downloads.

    /metrics            the metrics in Prometheus' text format
    /readyz             200, or 503 with the reason while the plugin is starting or cut off
    /livez              200 while the process responds
    /model/downloads    the bytes that each running download has received

No route needs a credential, so none may identify a model, by its digest or by its size. The
certificate is self-signed and generated at startup, since callers send no secret.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from gpustack_delivery.api_types.plugin_pods import DOWNLOADS_PATH, download_id
from gpustack_delivery.httpd import Request, Response, Server, ServerLimits
from gpustack_delivery.httpd.certificates import self_signed, server_context
from gpustack_delivery.node.attempt_state import AttemptProgress
from gpustack_delivery.node.metrics import CONTENT_TYPE, Metrics

# Each connection costs a thread; at the limit old ones are closed so that probes get through.
_LIMITS: Final = ServerLimits(body_bytes=0, connections=128)


class Endpoints(Server):
    """The HTTPS server for metrics, health probes and download progress.

    Args:
        address: host and port to listen on; port 0 takes a free one.
        unready: returns why the plugin is not ready, or None.
        running: returns the progress of each running download.
        store_uid: returns the UID of the node's NodeModelStore, or None if it has none.
    """

    def __init__(
        self,
        address: tuple[str, int],
        metrics: Metrics,
        unready: Callable[[], str | None],
        running: Callable[[], tuple[AttemptProgress, ...]],
        store_uid: Callable[[], str | None],
    ) -> None:
        """Set up the HTTPS server and its paths; `start` opens the port.

        Rule: NS-MET-01.
        """
        host, port = address
        names = ["localhost", "127.0.0.1"]
        if host not in ("", "0.0.0.0", "::"):  # noqa: S104
            names.insert(0, host)
        context = server_context(self_signed(names))
        self._metrics = metrics
        self._unready = unready
        self._running = running
        self._store_uid = store_uid
        super().__init__(
            self._handle, name="endpoints", host=host, port=port, tls=context, limits=_LIMITS
        )
        self._handlers: dict[str, Callable[[], Response]] = {
            "/metrics": self._show_metrics,
            "/readyz": self._show_ready,
            "/livez": lambda: Response.text(200, "ok"),
            DOWNLOADS_PATH: self._show_downloads,
        }

    def _handle(self, request: Request) -> Response:
        handler = self._handlers.get(request.path)
        if handler is None:
            return Response.text(404, "not found")
        if request.method not in ("GET", "HEAD"):
            return Response.text(405, "method not allowed", ("Allow", "GET"))
        return handler()

    def _show_metrics(self) -> Response:
        return Response(200, [("Content-Type", CONTENT_TYPE)], self._metrics.text())

    def _show_ready(self) -> Response:
        reason = self._unready()
        return Response.text(503, reason) if reason else Response.text(200, "ok")

    def _show_downloads(self) -> Response:
        """Answer with the live byte counts, which the worker's progress subresource reads.

        Rule: NS-MET-09.
        """
        uid = self._store_uid()
        downloads = [
            {"id": download_id(uid, progress.digest), "downloadedBytes": progress.downloaded_bytes}
            for progress in self._running()
            if uid
        ]
        body = msgspec.json.encode({"downloads": downloads})
        return Response(200, [("Content-Type", "application/json")], body)
