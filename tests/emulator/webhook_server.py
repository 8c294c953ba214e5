"""A fake admission webhook server, like the one that a real API server was recorded with.

Its address is replaced by the recorded one before a comparison.
"""

import base64
import json
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from emulator.certificates import Authority, server_context
from emulator.contracts import Json
from emulator.http_server import Request, Response, Server

RECORDED_ADDRESS = "127.0.0.1:19443"
RECORDED_DEAD_ADDRESS = "127.0.0.1:19444"
DENIAL = {"message": "lease widget-x is held by node-b", "code": 403, "reason": "Forbidden"}
_LABEL = [{"op": "add", "path": "/metadata/labels", "value": {"mutated": "yes"}}]


def _patched() -> Json:
    patch = base64.b64encode(json.dumps(_LABEL).encode()).decode()
    return {"allowed": True, "patchType": "JSONPatch", "patch": patch}


RESPONSES: Mapping[str, Callable[[], Json]] = {
    "/allow": lambda: {"allowed": True},
    "/deny": lambda: {"allowed": False, "status": DENIAL},
    "/deny-plain": lambda: {"allowed": False, "status": {"message": "plain denial message"}},
    "/deny-nomsg": lambda: {"allowed": False},
    "/deny-422": lambda: {
        "allowed": False,
        "status": {"message": "field spec.size is immutable", "code": 422, "reason": "Invalid"},
    },
    "/warn": lambda: {
        "allowed": True,
        "warnings": ["this is a webhook warning", "second warning"],
    },
    "/wronguid": lambda: {"allowed": True, "uid": "00000000-0000-0000-0000-000000000000"},
    "/mutate": _patched,
}


class WebhookServer:
    """A fake HTTPS admission webhook. It logs requests, and their path selects the response."""

    def __init__(self, hosts: Sequence[str] = ("127.0.0.1",)) -> None:
        self.authority = Authority("rig")
        self.other_authority = Authority("stranger")
        self.requests: list[Request] = []
        self.released = threading.Event()
        pair = self.authority.issue("hook", hosts)
        self.server = Server(self._handle, name="hook", tls=server_context(pair))
        self.server.start()
        gone = Server(self._handle, name="gone", tls=server_context(pair))
        gone.start()
        self.dead_address = gone.url.removeprefix("https://")
        gone.stop()

    @property
    def address(self) -> str:
        return self.server.url.removeprefix("https://")

    def _handle(self, request: Request) -> Response:
        self.requests.append(request)
        if request.path == "/error500":
            return Response(500)
        if request.path == "/slow":
            self.released.wait(30)
        response = RESPONSES.get(request.path, RESPONSES["/allow"])()
        review = json.loads(request.body)["request"]
        body = {
            "apiVersion": "admission.k8s.io/v1",
            "kind": "AdmissionReview",
            "response": {"uid": review["uid"], **response},
        }
        return Response(200, [("Content-Type", "application/json")], json.dumps(body).encode())

    def config(self, recorded: Json, *, trusted: bool = True) -> Json:
        """Adapt a webhook's clientConfig to this server. Unless `trusted`, use a wrong CA."""
        authority = self.authority if trusted else self.other_authority
        changed = dict(recorded)
        if "url" in changed:
            changed["url"] = changed["url"].replace(RECORDED_ADDRESS, self.address)
            changed["url"] = changed["url"].replace(RECORDED_DEAD_ADDRESS, self.dead_address)
        changed["caBundle"] = base64.b64encode(authority.certificate_pem.encode()).decode()
        return changed

    def configuration(self, path: str = "/allow", kind: str = "Validating", **changed: Any) -> Json:
        """Return a webhook configuration that sends new ConfigMaps to a path of this server."""
        rule = {
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "operations": ["CREATE"],
            "resources": ["configmaps"],
        }
        webhook = {
            "name": "hook.example.io",
            "clientConfig": self.config({"url": f"https://{self.address}{path}"}),
            "rules": [rule],
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        }
        return {
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": f"{kind}WebhookConfiguration",
            "metadata": {"name": f"hook{path.replace('/', '-')}"},
            "webhooks": [webhook | changed],
        }

    def as_recorded(self, text: str) -> str:
        """Replace this server's addresses in a text with those that the recordings have."""
        text = text.replace(self.address, RECORDED_ADDRESS)
        return text.replace(self.dead_address, RECORDED_DEAD_ADDRESS)

    def received(self) -> list[Json]:
        """Return and forget the requests received so far, in the JSON form of the recordings."""
        taken = self.requests
        self.requests = []
        return [self._shown(request) for request in taken]

    def _shown(self, request: Request) -> Json:
        headers = {name: self.as_recorded(value) for name, value in request.headers.items()}
        body: Any = json.loads(request.body)
        return {
            "httpMethod": request.method,
            "httpPath": request.target,
            "httpHeaders": headers,
            "body": body,
        }


@contextmanager
def webhook_server(*hosts: str) -> Iterator[WebhookServer]:
    """Run a `WebhookServer` with a certificate for these hosts, or else for 127.0.0.1."""
    hook = WebhookServer(hosts or ("127.0.0.1",))
    try:
        yield hook
    finally:
        hook.released.set()
        hook.server.stop()
