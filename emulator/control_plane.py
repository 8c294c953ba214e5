"""Assembles the API server, its controllers and the scheduler for a `Cluster`."""

import base64
import json
from collections.abc import Mapping
from typing import Self

from emulator.access.accounts import PREFIX
from emulator.access.security import Security
from emulator.admission import AdmissionChain, NodeRestriction, Policies, Webhooks
from emulator.aggregation import Aggregation
from emulator.aggregation.front_proxy import FrontProxy
from emulator.api import Api
from emulator.api_server import ApiServer
from emulator.certificates import Authority, server_context
from emulator.client import Client
from emulator.contracts import Caller, Clock, Json, Target
from emulator.discovery.handler import Discovery
from emulator.errors import ApiError, failure
from emulator.fake_nodes import FakeNodes
from emulator.faults.requests import RequestFaults
from emulator.features import full_version
from emulator.http_server import Request, Response, Server
from emulator.node import Node
from emulator.node_lifecycle import NodeLifecycle
from emulator.routes import Route
from emulator.scheduler import Scheduler
from emulator.state import State

_HOSTS = ("127.0.0.1", "localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc")
_TOKEN_SECONDS = 10 * 365 * 86400
_KUBELET_PATHS = {"configz", "healthz"}
_PLAIN_TEXT = "text/plain; charset=utf-8"


class ControlPlane:
    """One API server over HTTPS, its controllers and a scheduler, from `start` to `stop`."""

    request_faults: RequestFaults  # set by the cluster before `start`

    def __init__(
        self,
        kubernetes: str,
        clock: Clock,
        nodes: Mapping[str, Node],
        seed: int | None = None,
        host: str = "127.0.0.1",
    ) -> None:
        """`nodes` is a live mapping of the nodes that the node proxy can reach."""
        self._kubernetes = kubernetes
        self._nodes = nodes
        self._host = host
        self.authority = Authority("emulated-kubernetes")
        state = State(clock, seed)
        self.webhooks = Webhooks(state)
        state.admission = AdmissionChain(
            NodeRestriction(state.store), Policies(state), self.webhooks
        )
        self.security = Security(state, kubernetes)
        self.api = Api(state, root_ca=self.authority.certificate_pem)
        self.fake_nodes = FakeNodes(self.api, clock, full_version(kubernetes))
        self.security.install(self.api)
        self.front_proxy = FrontProxy(self.security.features, self.authority.certificate_pem)
        self.aggregation = Aggregation(
            self._component("apiserver", "kube-apiserver"),
            clock,
            self.front_proxy,
            self.webhooks.routes,
        )
        self._scheduler = Scheduler(self._component("kube-scheduler"), clock)
        self._lifecycle = NodeLifecycle(self._component("kube-controller-manager"), clock)
        pair = self.authority.issue("kube-apiserver", tuple(dict.fromkeys((*_HOSTS, host))))
        context = server_context(pair, client_ca=self.authority.certificate_pem)
        self._server = Server(self._handle, name="kube-apiserver", host=host, tls=context)
        self._api_server: ApiServer | None = None

    def start(self) -> Self:
        self._server.start()
        address = f"{self._host}:{self._server.port}"
        discovery = Discovery(
            self.api, self._kubernetes, address, self.security.signer, self.aggregation
        )
        self._api_server = ApiServer(
            self.api,
            self.security.authenticator,
            discovery,
            self.aggregation,
            connectors={("", "nodes", "proxy"): self._proxy},
        )
        self.aggregation.start()
        self._scheduler.start()
        self._lifecycle.start()
        return self

    def stop(self) -> None:
        self._lifecycle.stop()
        self._scheduler.stop()
        self.aggregation.stop()
        self.api.close()
        self._server.stop(drain_seconds=1.0)
        self.webhooks.close()

    def start_server(self) -> None:
        """Serve again after `stop_server`, at the same address."""
        self.request_faults.set_blocking(blocking=True)
        self.api.store.mark_restarted()
        self._server.start()

    def stop_server(self) -> None:
        """Close all connections and refuse new ones; controllers and the store keep running."""
        self.request_faults.set_blocking(blocking=False)
        self._server.stop(drain_seconds=0.0)
        self.webhooks.close()

    @property
    def url(self) -> str:
        return self._server.url

    def kubeconfig(self, user: str, pod: tuple[str, str] | None) -> Json:
        """Return a client's configuration with a new token for a user.

        Raises:
            LookupError: the account, or the Pod that its token is to be bound to, does not exist.
        """
        name = "emulated"
        encoded = base64.b64encode(self.authority.certificate_pem.encode()).decode()
        cluster = {"server": self.url, "certificate-authority-data": encoded}
        return {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": name, "cluster": cluster}],
            "users": [{"name": user, "user": {"token": self._token(user, pod)}}],
            "contexts": [{"name": name, "context": {"cluster": name, "user": user}}],
            "current-context": name,
        }

    def _token(self, user: str, pod: tuple[str, str] | None) -> str:
        """Return a user's token that outlives any test, as a kubeconfig may be read only once."""
        if not user.startswith(PREFIX):
            return self.security.user_token(user)
        namespace, _, name = user.removeprefix(PREFIX).partition(":")
        bound = pod[1] if pod is not None else ""
        return self.security.account_token(namespace, name, pod=bound, seconds=_TOKEN_SECONDS)

    def _handle(self, request: Request) -> Response:
        if self._api_server is None:  # the port is open before `start` has finished
            return Response(503, [("Retry-After", "1")])
        return self.request_faults.respond(request, self._api_server.handle)

    def user_of(self, request: Request) -> str:
        """Return the name of a request's user, "" if authentication fails."""
        try:
            return self.security.authenticator.authenticate(request).name
        except ApiError:
            return ""

    def _component(self, name: str, manager: str = "") -> Client:
        """Return a client for a part of the control plane, which may do everything."""
        groups = ("system:masters", "system:authenticated")
        agent = f"{manager or name}/emulator"
        return Client(self.api, Caller(f"system:{name}", groups, user_agent=agent))

    def _proxy(self, _: Caller, target: Target, route: Route, request: Request) -> Response:
        """Answer a nodes/proxy request as the kubelet would; only configz and healthz exist."""
        name = target.name.split(":")[0]
        self.api.get(Target(target.resource, name=name))
        node = self._nodes.get(name) or self.fake_nodes.get(name)
        configuration = None
        address = name
        if node is not None:
            configuration = node.configz()
            address = node.address
        if configuration is None:
            text = f"dial tcp {address}:10250: connect: connection refused"
            raise failure(503, "ServiceUnavailable", f"error trying to reach service: {text}")
        if request.method not in {"GET", "HEAD"} or route.rest not in _KUBELET_PATHS:
            return Response(404, [("Content-Type", _PLAIN_TEXT)], b"404 page not found\n")
        if route.rest == "healthz":
            return Response(200, [("Content-Type", _PLAIN_TEXT)], b"ok")
        body = json.dumps(configuration).encode()
        return Response(200, [("Content-Type", "application/json")], body)
