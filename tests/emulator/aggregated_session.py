"""A replay session with the API aggregation layer and a fake aggregated API server behind it."""

import base64
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from emulator.aggregation import Aggregation
from emulator.aggregation.front_proxy import FrontProxy
from emulator.api_server import ApiServer
from emulator.certificates import Authority, server_context
from emulator.client import Client
from emulator.clock import ManualClock
from emulator.contracts import Caller, Json
from emulator.discovery.handler import Discovery
from emulator.http_server import Request, Response, Server
from tests.emulator.comparison import differences
from tests.emulator.replay import Hook
from tests.emulator.secured_session import (
    ADDRESS,
    CERTIFICATE,
    VERSION,
    HeaderCertificates,
    SecuredSession,
    normalized,
    secured,
)

RECORDED_PORT = "19443"
SERVICES = "/apis/apiregistration.k8s.io/v1/apiservices"
ROOT = "/apis/agg.example.io/v1"
RESOURCES = [
    {
        "name": "gizmos",
        "singularName": "gizmo",
        "namespaced": True,
        "kind": "Gizmo",
        "verbs": ["get", "list"],
    }
]
_LIST = {"kind": "GizmoList", "apiVersion": "agg.example.io/v1", "metadata": {}, "items": []}
_NOT_FOUND = {
    "kind": "Status",
    "apiVersion": "v1",
    "metadata": {},
    "status": "Failure",
    "message": "the server could not find the requested resource",
    "reason": "NotFound",
    "details": {},
    "code": 404,
}


class _LoopbackServer(ApiServer):
    """An API server that gives every request a loopback client address."""

    def handle(self, request: Request) -> Response:
        return super().handle(replace(request, client=("127.0.0.1", 40000)))


class Backend:
    """A fake aggregated API server for `gizmos`. It logs all requests but the aggregator's own."""

    def __init__(self, authority: Authority, hosts: list[str], client_ca: str | None) -> None:
        self.authority = authority
        self.requests: list[Request] = []
        self.resources: list[Json] = list(RESOURCES)
        self.override: Callable[[Request], Response | None] = lambda _: None
        tls = server_context(authority.issue("agg", hosts), client_ca=client_ca)
        self.server = Server(self._handle, name="backend", tls=tls)

    @property
    def bundle(self) -> str:
        """Return the caBundle of this server."""
        return base64.b64encode(self.authority.certificate_pem.encode()).decode()

    def _handle(self, request: Request) -> Response:
        if request.headers.get("X-Remote-User") != "system:kube-aggregator":
            self.requests.append(request)
        given = self.override(request)
        if given is not None:
            return given
        if request.path == ROOT:
            listed = {
                "kind": "APIResourceList",
                "apiVersion": "v1",
                "groupVersion": "agg.example.io/v1",
                "resources": self.resources,
            }
            return json_response(200, listed)
        found = request.path.endswith("/gizmos")
        return json_response(200, _LIST) if found else json_response(404, _NOT_FOUND)


def json_response(status: int, body: Any) -> Response:
    return Response(status, [("Content-Type", "application/json")], json.dumps(body).encode())


@dataclass
class AggregatedSession(SecuredSession):
    """A replay session that also checks the requests that reach the aggregated API server."""

    aggregation: Aggregation = field(init=False)
    backend: Backend = field(init=False)
    other_authority: Authority = field(default_factory=lambda: Authority("stranger"))
    _audits: list[str] = field(default_factory=list)

    def wait_idle(self) -> None:
        """Wait until the aggregator has handled every change."""
        assert isinstance(self.clock, ManualClock)
        self.clock.wait_idle()

    def serve(self) -> None:
        """Route a Service to the backend, and register an APIService for that Service."""
        port = {"port": self.backend.server.port, "protocol": "TCP", "name": "https"}
        service = {"metadata": {"name": "agg"}, "spec": {"ports": [port]}}
        self.make("POST", "/api/v1/namespaces/default/services", service)
        self.webhooks.routes["default", "agg"] = ("127.0.0.1", self.backend.server.port)
        self.make("POST", SERVICES, self.service())
        self.wait_idle()

    def service(self, *, trusted: bool = True) -> Json:
        """Return the backend's APIService. Unless `trusted`, its caBundle is from another CA."""
        authority = self.backend.authority if trusted else self.other_authority
        bundle = base64.b64encode(authority.certificate_pem.encode()).decode()
        service = {"namespace": "default", "name": "agg", "port": self.backend.server.port}
        spec = {
            "group": "agg.example.io", "version": "v1", "groupPriorityMinimum": 1000,
            "versionPriority": 15, "service": service, "caBundle": bundle,
        }  # fmt: skip
        return {"metadata": {"name": "v1.agg.example.io"}, "spec": spec}

    def send(self, method: str, path: str, body: Any = None, headers: Any = None) -> Response:
        """Send a request with the recorded Accept-Encoding, and keep the response's audit ids."""
        sent = {"Accept-Encoding": "identity", **(headers or {})}
        response = super().send(method, path, body, sent)
        self._audits = [value for name, value in response.headers if name == "Audit-Id"]
        return response

    def _exchange(self, exchange: Json, hook: Hook) -> list[str]:
        self.backend.requests.clear()
        found = super()._exchange(exchange, hook)
        recorded = exchange.get("requestSeenByTheAggregatedServer")
        if recorded is None:
            return found
        seen = [self._as_recorded(_shown(one)) for one in self.backend.requests]
        if [one["headers"]["Audit-Id"] for one in seen] != self._audits:
            found.append("the audit ids of the request and of its response differ")
        return found + differences(normalized(recorded), normalized(seen), self.bindings)

    def _body(self, request: Json) -> Any:
        body = super()._body(request)
        text = json.dumps(body).replace("<base64-pem>", self.backend.bundle)
        return json.loads(text.replace(RECORDED_PORT, str(self.backend.server.port)))

    def _received(self, response: Response) -> Json:
        received = self._as_recorded(super()._received(response))
        body = received.get("body")
        if isinstance(body, dict) and body.get("kind") == "Table":
            # The recording left the built-in groups out of this list.
            names = ("v1.agg.example.io", "v1.rig.example.io")
            body["rows"] = [row for row in body["rows"] if row["cells"][0] in names]
        return received

    def _as_recorded(self, value: Json) -> Json:
        text = json.dumps(value).replace(str(self.backend.server.port), RECORDED_PORT)
        for authority in (self.backend.authority, self.other_authority):
            bundle = base64.b64encode(authority.certificate_pem.encode()).decode()
            text = text.replace(bundle, "<base64-pem>")
        found: Json = json.loads(text)
        return found


def _shown(request: Request) -> Json:
    """Return a request's method, path and headers in the JSON form of the recordings."""
    headers: dict[str, Any] = {}
    for name, _ in request.headers.items():
        values = request.headers.get_all(name)
        headers[name] = values[0] if len(values) == 1 else values
    headers.pop(CERTIFICATE, None)  # stands for what TLS would have found
    return {"method": request.method, "path": request.path, "headers": headers}


@contextmanager
def aggregated(hosts: tuple[str, ...] = ("agg.default.svc",)) -> Iterator[AggregatedSession]:
    """Open a replay session with API aggregation, and start the fake aggregated API server."""
    clock = ManualClock()
    with ExitStack() as stack:
        opened = stack.enter_context(secured(AggregatedSession, clock))
        assert isinstance(opened, AggregatedSession)
        proxy = FrontProxy(opened.security.features, "")
        caller = Caller(
            "system:apiserver", ("system:masters",), user_agent="kube-apiserver/emulator"
        )
        client = Client(opened.api, caller)
        opened.aggregation = Aggregation(client, clock, proxy, opened.webhooks.routes)
        opened.backend = Backend(Authority("agg-ca"), list(hosts), proxy.authority_pem)
        opened.backend.server.start()
        stack.callback(opened.backend.server.stop)
        opened.aggregation.start()
        stack.callback(opened.aggregation.stop)
        discovery = Discovery(
            opened.api, VERSION, ADDRESS, opened.security.signer, opened.aggregation
        )
        authenticator = HeaderCertificates(opened.security)
        opened.server = _LoopbackServer(opened.api, authenticator, discovery, opened.aggregation)
        opened.wait_idle()
        yield opened
