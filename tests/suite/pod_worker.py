"""A test worker that uses in-cluster configuration, and registers a webhook and an APIService.

It writes its username and what it sees of its mounted files to the file in its first argument. It
first requests any further arguments as API paths, and exits if one of them fails.
"""

import base64
import json
import os
import ssl
import sys
import tempfile
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
CERTIFICATES = Path(tempfile.gettempdir()) / "k8s-webhook-server/serving-certs"


def call(path: str, body: Any = None) -> Any:
    """Send a GET, or a POST if there is a body, to the API server with the Pod's token."""
    address = f"{os.environ['KUBERNETES_SERVICE_HOST']}:{os.environ['KUBERNETES_SERVICE_PORT']}"
    token = (ACCOUNT / "token").read_text()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    request = Request(f"https://{address}{path}", body and json.dumps(body).encode(), headers)
    trust = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    with urlopen(request, context=trust) as response:  # noqa: S310 - the emulator on loopback
        return json.load(response)


class Webhook(BaseHTTPRequestHandler):
    """Answers GET with an empty API, and denies every AdmissionReview, naming its own namespace."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"kind": "APIResourceList", "resources": []}')

    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = {"message": f"denied in {(ACCOUNT / 'namespace').read_text()}"}
        review["response"] = {"uid": review["request"]["uid"], "allowed": False, "status": status}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(review).encode())


def main(output: str, *paths: str) -> None:
    """Report the Pod's environment to `output`, register the webhook and APIService, and serve."""
    for path in paths:
        call(path)
    server = HTTPServer((os.environ["POD_IP"], 9443), Webhook)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATES / "tls.crt", CERTIFICATES / "tls.key")
    server.socket = context.wrap_socket(server.socket, server_side=True)
    review = call("/apis/authentication.k8s.io/v1/selfsubjectreviews", {"metadata": {}})
    found = {
        "user": review["status"]["userInfo"]["username"],
        "configuration": Path(os.environ["CONFIGURATION"]).read_text(),
        "peer token": Path("/var/run/secrets/peer/token").exists(),
    }
    Path(output).write_text(json.dumps(found))
    rule = {"apiGroups": ["node.k8s.io"], "apiVersions": ["v1"], "resources": ["runtimeclasses"]}
    webhook = {
        "name": "own.example.io",
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "rules": [{**rule, "operations": ["CREATE"]}],
        "clientConfig": {
            "service": {"namespace": (ACCOUNT / "namespace").read_text(), "name": "own"},
            "caBundle": base64.b64encode((CERTIFICATES / "ca.crt").read_bytes()).decode(),
        },
    }
    group = {"group": "own.example.io", "version": "v1"}
    priorities = {"groupPriorityMinimum": 100, "versionPriority": 100}
    spec = {**group, **priorities, **webhook["clientConfig"]}
    api_services = "/apis/apiregistration.k8s.io/v1/apiservices"
    call(api_services, {"metadata": {"name": "v1.own.example.io"}, "spec": spec})
    configurations = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"
    call(configurations, {"metadata": {"name": "own"}, "webhooks": [webhook]})
    server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
