"""Proxies requests to extension API servers and adds them to discovery and OpenAPI."""

from collections.abc import Iterator
from urllib.parse import unquote

from emulator.aggregation.availability import API_SERVICES, AvailabilityController
from emulator.aggregation.backends import BackendError, BackendRequest, Backends, end_to_end_headers
from emulator.aggregation.front_proxy import FrontProxy, is_identity_header
from emulator.aggregation.local import LocalServices
from emulator.aggregation.specifications import OpenApiAggregator
from emulator.client import Client
from emulator.contracts import Caller, Clock, Json, condition_of
from emulator.discovery.merging import RemoteVersion
from emulator.http_server import Request, Response
from emulator.services import Address, Routes, ServiceError

_TEXT = [
    ("Content-Type", "text/plain; charset=utf-8"),
    ("X-Content-Type-Options", "nosniff"),
]
_OPENAPI = "/openapi/v3/apis/"
_FORWARDED = frozenset(
    ("host", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-forwarded-uri")
)


class Aggregation:
    """The aggregation layer, which checks APIServices and proxies to them. Thread-safe."""

    def __init__(self, client: Client, clock: Clock, proxy: FrontProxy, routes: Routes) -> None:
        """`client` acts as the API server itself; `routes` give the addresses of Services."""
        self._client = client
        self._proxy = proxy
        self._store = client.api.store
        self._backends = Backends(self._store, routes, proxy, clock)
        self._local = LocalServices(client)
        self.specifications = OpenApiAggregator(self._backends, self._services)
        self._availability = AvailabilityController(
            client, clock, self._backends, self._local, routes
        )

    def start(self) -> None:
        """Publish the front proxy's ConfigMap and start the availability controller."""
        for document in self._proxy.objects():
            self._client.create(document)
        self._local.install()
        self._availability.start()

    def stop(self) -> None:
        self._availability.stop()

    def _services(self) -> Iterator[tuple[Json, bool]]:
        """Yield the APIServices of other servers, and whether each is available."""
        for found in self._store.all(API_SERVICES):
            if found["spec"].get("service"):
                yield found, _available(found)

    def remote_versions(self) -> Iterator[RemoteVersion]:
        """Yield the group versions of extension servers, available or not."""
        for found, available in self._services():
            spec = found["spec"]
            resources = tuple(self._availability.served(found["metadata"]["name"]))
            if not available:
                resources = ()
            yield RemoteVersion(
                group=spec["group"],
                version=spec["version"],
                priorities=(spec["groupPriorityMinimum"], spec["versionPriority"]),
                available=available,
                resources=resources,
            )

    def forward(self, caller: Caller, request: Request, audit_id: str) -> Response | None:
        """Proxy a request; return None if no APIService claims the path."""
        path = request.path
        if path.startswith(_OPENAPI):
            path = "/" + path.removeprefix("/openapi/v3/")
        parts = path.split("/", 4)
        if len(parts) < 4 or parts[1] != "apis" or not parts[3]:
            return None
        name = f"{unquote(parts[3])}.{unquote(parts[2])}"
        found = self._store.get(API_SERVICES, "", name)
        if found is None or not found["spec"].get("service"):
            return None
        if request.headers.get("Upgrade"):
            text = "501: connections that change protocol are not emulated behind an APIService\n"
            return Response(501, list(_TEXT), text.encode())
        if request.path.startswith(_OPENAPI):
            self.specifications.wait()
        return self._proxy_request(found, caller, request, audit_id)

    def _proxy_request(
        self, api_service: Json, caller: Caller, request: Request, audit_id: str
    ) -> Response:
        if not _available(api_service):
            return _unavailable("service unavailable")
        spec = api_service["spec"]
        try:
            address = self._backends.address(spec)
            return self._backends.send(
                spec, address, self._outgoing(caller, request, address, audit_id)
            )
        except ServiceError:
            return _unavailable("service unavailable")
        except BackendError as error:
            return _unavailable(f"error trying to reach service: {error}")

    def _outgoing(
        self, caller: Caller, request: Request, address: Address, audit_id: str
    ) -> BackendRequest:
        """Build the request that is forwarded to the extension server."""
        host = f"{address.host}:{address.port}"
        before = request.headers.get_all("X-Forwarded-For")
        kept = [
            (key, value)
            for key, value in end_to_end_headers(request.headers.items())
            if not is_identity_header(key) and key.lower() not in _FORWARDED
        ]
        headers = [
            ("Host", host),
            *kept,
            ("Audit-Id", audit_id),
            ("X-Forwarded-For", ", ".join([*before, request.client[0]])),
            ("X-Forwarded-Host", host),
            ("X-Forwarded-Proto", "https"),
            ("X-Forwarded-Uri", request.path),
            *self._proxy.headers(caller),
        ]
        target = request.path
        if request.query:
            target += f"?{request.query}"
        return BackendRequest(request.method, target, tuple(headers), request.body)


def _available(api_service: Json) -> bool:
    return bool(condition_of(api_service, "Available")["status"] == "True")


def _unavailable(text: str) -> Response:
    return Response(503, list(_TEXT), f"{text}\n".encode())
