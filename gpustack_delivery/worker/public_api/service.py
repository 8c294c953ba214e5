"""The public API's server: authentication, authorization, routing and error responses.

It is served on the webhooks' port, which every control plane already reaches, and also on a port of
its own if it is given one. The front proxy's CA is read at startup and every minute. While the CA
is unavailable or that port is in use, a warning is logged; readiness and the rest of the worker are
unaffected.
"""

import logging
import ssl
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from gpustack_delivery.api_types.resources import CONFIG_MAPS
from gpustack_delivery.errors import (
    ConflictError,
    DeliveryError,
    ForbiddenError,
    InvalidError,
    KubeError,
    UnreachableError,
)
from gpustack_delivery.httpd import Request, Response, Server, ServerLimits
from gpustack_delivery.ports import ApiForwarder, Clock, Kube, PluginDownloads
from gpustack_delivery.worker.certificates import CertificateSource, ServingCertificate
from gpustack_delivery.worker.options import WorkerOptions
from gpustack_delivery.worker.public_api import discovery, request_info
from gpustack_delivery.worker.public_api.access import AccessReviewer
from gpustack_delivery.worker.public_api.front_proxy import (
    CONFIG_MAP,
    CONFIG_MAP_NAMESPACE,
    FrontProxy,
)
from gpustack_delivery.worker.public_api.models import ModelsApi
from gpustack_delivery.worker.public_api.openapi import ROOT, OpenApi
from gpustack_delivery.worker.public_api.progress import ProgressApi
from gpustack_delivery.worker.public_api.registration import inject_ca
from gpustack_delivery.worker.public_api.request_info import PROGRESS
from gpustack_delivery.worker.public_api.settings_api import SettingsApi
from gpustack_delivery.worker.public_api.settings_store import SettingsStore
from gpustack_delivery.worker.public_api.statuses import (
    StatusError,
    document,
    no_such_path,
    status_response,
    unavailable,
)
from gpustack_delivery.worker.public_api.writes.as_caller import CallerWrites

# The first segments of the API's paths.
PATHS: Final = frozenset({"apis", "openapi"})
# The API server's own bound on a request.
_BODY_BYTES: Final = 3 * 1024 * 1024
# Half of a server's connections: watches must leave room for webhooks and probes.
MAX_OPEN_REQUESTS: Final = ServerLimits().connections // 2

_log = logging.getLogger(__name__)


class PublicApi:
    """Serves the public API from `start` to `stop`.

    Args:
        on_new_proxy: called when the front proxy's configuration has changed. It must close the
            connections that were verified against the old CA, or not verified at all.
    """

    def __init__(
        self,
        options: WorkerOptions,
        kube: Kube,
        clock: Clock,
        certificate: CertificateSource,
        *,
        forwarder: ApiForwarder,
        plugins: PluginDownloads,
        on_new_proxy: Callable[[], None],
    ) -> None:
        self._options = options
        self._kube = kube
        self._forwarder = forwarder
        self._clock = clock
        self._source = certificate
        self._certificate: ServingCertificate | None = None
        self._access = AccessReviewer(forwarder)
        self._openapi = OpenApi(forwarder, clock)
        self._progress = ProgressApi(kube, forwarder, clock, plugins, options.namespace)
        self._models = ModelsApi(forwarder, clock, self._progress.is_available)
        store = SettingsStore(
            kube, options.namespace, options.environment, options.webhook_configuration
        )
        self._settings = SettingsApi(kube, clock, store)
        self._proxy: FrontProxy | None = None
        self._server: Server | None = None
        self._on_new_proxy = on_new_proxy
        self._open_requests = threading.Semaphore(MAX_OPEN_REQUESTS)

    def start(self) -> None:
        """Start serving; if that fails, `refresh` retries."""
        self._progress.start()
        # Before listening: after an error the aggregator retries OpenAPI only minutes later.
        self._openapi.start()
        self.refresh()

    def stop(self) -> None:
        """Stop serving; safe before `start`, but not during `refresh`."""
        if self._server is not None:
            self._server.stop()
            self._server = None
        self._openapi.stop()
        self._progress.stop()

    @property
    def port(self) -> int:
        """The public API's own port, or 0 if it listens only on the webhooks' port."""
        return self._server.port if self._server else 0

    def tls(self) -> ssl.SSLContext | None:
        """Return a context that requests the front proxy's certificate; None without its CA."""
        if self._certificate is None:
            return None
        return self._certificate.context()

    def refresh(self) -> None:
        """Reload the front proxy's CA and our certificate; called every minute."""
        try:
            config_map = self._kube.get(CONFIG_MAPS, CONFIG_MAP, CONFIG_MAP_NAMESPACE)
            proxy = FrontProxy.from_wire(config_map)
            if self._certificate is not None:
                self._certificate.refresh()
            if proxy != self._proxy or self._certificate is None:
                self._certificate = ServingCertificate(
                    self._source, self._clock, self._trust, proxy.ca_pem
                )
                self._proxy = proxy
                self._on_new_proxy()
                if self._server is not None:
                    self._server.renew_connections()
            self._trust(self._certificate.ca_pem)
            if self._server is None and self._options.own_public_api_port is not None:
                self._listen(self._options.own_public_api_port, self._certificate)
        except (DeliveryError, OSError, ValueError) as error:
            detail = getattr(error, "detail", "")
            _log.warning(
                "refreshing the public API failed, so it is unchanged: %s %s", error, detail
            )

    def _trust(self, ca_pem: str) -> None:
        options = self._options
        if options.webhook_configuration:
            inject_ca(self._kube, options.public_api_service, options.namespace, ca_pem)

    def _listen(self, port: int, first: ServingCertificate) -> None:
        self._server = Server(
            self.handle,
            name="public-api",
            host=self._options.host,
            port=port,
            tls=lambda _name: (self._certificate or first).context(),
        ).start()
        _log.info("serving the public API on port %d too", self._server.port)

    def handle(self, request: Request) -> Response:
        """Answer a request, which counts as open until its response has been sent."""
        if not self._open_requests.acquire(blocking=False):
            message = "this replica has too many open requests and watches; try again"
            retry = [("Retry-After", "1")]
            return status_response(StatusError(429, "TooManyRequests", message, headers=retry))
        try:
            response = self._answer(request)
        except BaseException:
            self._open_requests.release()
            raise
        finish = response.done

        def done() -> None:
            self._open_requests.release()
            if finish is not None:
                finish()

        return replace(response, done=done)

    def _answer(self, request: Request) -> Response:
        try:
            return self._route(request)
        except StatusError as error:
            return status_response(error)
        except KubeError as error:
            _log.warning("the public API cannot answer: %s %s", error, error.detail)
            return status_response(_as_status_error(error))

    def _route(self, request: Request) -> Response:
        """Authenticate a request, authorize it and pass it to its handler.

        Discovery and OpenAPI need only authentication. Every other request needs a
        SubjectAccessReview for its resource and subresource, so the right to get `modelartifacts`
        does not include `modelartifacts/progress`.

        Rule: VW-AUT-01.
        """
        proxy = self._proxy
        if proxy is None:
            raise unavailable("the public API is starting; try again")
        caller = proxy.caller(request)
        if len(request.body) > _BODY_BYTES:
            raise StatusError(413, "RequestEntityTooLarge", "the request's body exceeds 3 MiB")
        if request.method == "GET":
            found = discovery.find(request.path)
            if found is not None:
                return document(found)
        if request.path.startswith(ROOT):
            return self._openapi.handle(request)
        if not request.path.startswith("/apis/"):
            raise no_such_path()
        info = request_info.parse(request)
        self._access.authorize(caller, info.action)
        if info.subresource == PROGRESS:
            return document(self._progress.progress(info.namespace, info.name))
        own_service = (self._options.namespace, self._options.webhook_service)
        writes = CallerWrites(caller, self._kube, self._forwarder, own_service)
        if info.served.resource == request_info.SETTINGS:
            return self._settings.handle(info, request, writes)
        create = replace(info.action, verb="create")
        return self._models.handle(
            info, request, writes, lambda: self._access.allows(caller, create)
        )


def _as_status_error(error: KubeError) -> StatusError:
    """Map a failure of the worker's own API request to the client's error."""
    match error:
        case UnreachableError():
            return unavailable(f"{error}; try again")
        case ConflictError():
            return StatusError(409, "Conflict", f"{error}; read it again")
        case InvalidError():
            return StatusError(422, "Invalid", error.detail or str(error))
        case ForbiddenError():
            message = "the worker itself may not do this: apply the RBAC rules of its version"
            return StatusError(500, "InternalError", message)
    return StatusError(500, "InternalError", str(error))
