"""A replay session with tokens, RBAC, the Node authorizer and admission.

A header stands in for the recorded client certificates. Recorded tokens are placeholders: each
issued token takes the next one, and a hook chooses the one that a request sends.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from emulator.access import Security
from emulator.admission import AdmissionChain, NodeRestriction, Policies, Webhooks
from emulator.api import Api
from emulator.api_server import ApiServer
from emulator.contracts import Caller, Clock, Json
from emulator.discovery.handler import Discovery
from emulator.http_server import Request, Response
from emulator.state import State
from tests.emulator.replay import Hook, Session, SteppingClock
from tests.emulator.servers import create_recorded_objects

VERSION = "1.36.2"
ADDRESS = "192.0.2.2:6443"
RBAC = "rbac.authorization.k8s.io"
CERTIFICATE = "X-Client-Certificate"
_JWT = re.compile(r"^[\w-]+\.[\w-]+\.[\w-]+$")
_KEY_IDS = {"kid": "<kid>", "n": "<n>"}


def certificate(user: str, *groups: str) -> dict[str, str]:
    """Return the header that stands in for a client certificate of this user and these groups."""
    return {CERTIFICATE: json.dumps([user, *groups])}


ADMIN = certificate("kubernetes-admin", "system:masters")
CALLERS: Mapping[str, Mapping[str, str]] = {
    "": ADMIN,
    "anonymous": {},
    "client certificate: alice": certificate("alice", "dev"),
    "client certificate: node-a": certificate("system:node:node-a", "system:nodes"),
    "client certificate: node-b": certificate("system:node:node-b", "system:nodes"),
}


class HeaderCertificates:
    """An authenticator that treats the X-Client-Certificate header as a verified certificate."""

    def __init__(self, security: Security) -> None:
        self._security = security

    def authenticate(self, request: Request) -> Caller:
        header = request.headers.get(CERTIFICATE)
        if header:
            user, *groups = json.loads(header)
            organizations = [(("organizationName", group),) for group in groups]
            subject = (*organizations, (("commonName", user),))
            request = replace(request, client_certificate={"subject": subject})
        return self._security.authenticator.authenticate(request)


@dataclass
class SecuredSession(Session):
    """A replay session on a server with access control. It remembers the tokens that are issued."""

    security: Security = field(kw_only=True)
    webhooks: Webhooks = field(kw_only=True)
    clock: Clock = field(kw_only=True)
    tokens: dict[str, str] = field(default_factory=dict)  # placeholder -> token
    _kind_only: bool = False  # the recording kept only the response's kind
    _no_body: bool = False

    def send(
        self, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None
    ) -> Response:
        """Send one request with the Accept header that the recordings omit."""
        return super().send(method, path, body, {"Accept": "application/json", **(headers or {})})

    def use_token(self, token: str) -> None:
        """Send this token with later recorded requests that used a bearer token."""
        assert isinstance(self.callers, dict)
        self.callers["bearer token"] = {"Authorization": f"Bearer {token}"}

    def _exchange(self, exchange: Json, hook: Hook) -> list[str]:
        recorded = exchange["response"].get("body")
        self._kind_only = isinstance(recorded, dict) and recorded.keys() == {"kind"}
        self._no_body = exchange["request"]["method"] == "HEAD"  # the HTTP server drops it
        return super()._exchange(exchange, hook)

    def _body(self, request: Json) -> Any:
        body = super()._body(request)
        if not isinstance(body, dict):
            return body
        text = json.dumps(body)
        for placeholder, token in self.tokens.items():
            text = text.replace(placeholder, token)
        return json.loads(text)

    def _expected(self, recorded: Json) -> Json:
        found: Json = normalized(super()._expected(recorded))
        return found

    def _received(self, response: Response) -> Json:
        received = super()._received(response)
        if self._kind_only:
            received["body"] = {"kind": received["body"]["kind"]}
        if self._no_body:
            received.pop("body", None)
        token = _issued(received.get("body"))
        if token:
            self.tokens.setdefault(f"<jwt-{len(self.tokens) + 1}>", token)
        text = json.dumps(received)
        for placeholder, known in self.tokens.items():
            text = text.replace(known, placeholder)
        found: Json = normalized(json.loads(text))
        return found


def _issued(body: Any) -> str:
    status = body.get("status") if isinstance(body, dict) else None
    token = status.get("token") if isinstance(status, dict) else None
    return token if isinstance(token, str) and _JWT.match(token) else ""


def normalized(value: Any) -> Any:
    """Normalize key ids, credential ids and the order of rules for comparison."""
    if isinstance(value, dict):
        opened = {name: _KEY_IDS.get(name) or normalized(item) for name, item in value.items()}
        for name in opened.keys() & {"resourceRules", "nonResourceRules"}:
            opened[name] = sorted(opened[name], key=_sorted_text)
        return opened
    if isinstance(value, list):
        return [normalized(item) for item in value]
    if isinstance(value, str) and value.startswith("JTI="):
        return {"JTI": value.removeprefix("JTI=")}
    if isinstance(value, str) and value.startswith("X509SHA256="):
        return "X509SHA256"
    return value


def _sorted_text(value: Json) -> str:
    return json.dumps(value, sort_keys=True)


@contextmanager
def secured(
    kind: type[SecuredSession] = SecuredSession, clock: Clock | None = None, **more: Any
) -> Iterator[SecuredSession]:
    """Open a session with access control on a fresh server with the recordings' CRD."""
    clock = clock or SteppingClock()
    state = State(clock)
    webhooks = Webhooks(state)
    state.admission = AdmissionChain(NodeRestriction(state.store), Policies(state), webhooks)
    security = Security(state, VERSION)
    api = Api(state)
    try:
        security.install(api)
        discovery = Discovery(api, VERSION, ADDRESS, security.signer)
        server = ApiServer(api, HeaderCertificates(security), discovery)
        opened = kind(
            api,
            server,
            callers=dict(CALLERS),
            security=security,
            webhooks=webhooks,
            clock=clock,
            **more,
        )
        create_recorded_objects(opened)
        yield opened
    finally:
        webhooks.close()
        api.close()


def pod(name: str, account: str, node: str, **spec: Any) -> Json:
    """Return a Pod of namespace t1."""
    content: Json = {"serviceAccountName": account, "containers": [{"name": "c", "image": "i"}]}
    content |= {"nodeName": node} if node else {}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": content | spec}


def core(opened: Session, plural: str, document: Json, *, namespace: str = "t1") -> str:
    """Create a core object; return its uid."""
    place = f"namespaces/{namespace}/{plural}" if namespace else plural
    found: str = opened.make("POST", f"/api/v1/{place}", document)["metadata"]["uid"]
    return found


def allow_agent(opened: Session) -> None:
    """Grant the ServiceAccount `t1/agent` full access to Widgets."""
    rule = {
        "apiGroups": ["rig.example.io"], "resources": ["widgets", "widgets/status"], "verbs": ["*"],
    }  # fmt: skip
    root = f"/apis/{RBAC}/v1"
    role = {"metadata": {"name": "rig-agent"}, "rules": [rule]}
    opened.make("POST", f"{root}/clusterroles", role)
    binding = {
        "metadata": {"name": "rig-agent"},
        "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": "rig-agent"},
        "subjects": [{"kind": "ServiceAccount", "name": "agent", "namespace": "t1"}],
    }
    opened.make("POST", f"{root}/clusterrolebindings", binding)


def as_token(placeholder: str) -> Callable[[Session], None]:
    """Return a replay hook that switches to the bearer token issued earlier as `placeholder`."""

    def before(opened: Session) -> None:
        assert isinstance(opened, SecuredSession)
        opened.use_token(opened.tokens[placeholder])

    return before


def act_as_agent(opened: SecuredSession) -> None:
    """Create the recordings' service account and its Pod, and use that Pod's token."""
    core(opened, "serviceaccounts", {"metadata": {"name": "agent"}})
    core(opened, "nodes", {"metadata": {"name": "node-a"}}, namespace="")
    core(opened, "pods", pod("agent-a", "agent", "node-a"))
    allow_agent(opened)
    opened.use_token(opened.security.account_token("t1", "agent", pod="agent-a"))
