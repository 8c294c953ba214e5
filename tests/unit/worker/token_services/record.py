"""Records how Google's and Microsoft's own libraries exchange a ServiceAccount's token.

    python -m tests.unit.worker.token_services.record PYTHON

PYTHON is an interpreter with `azure-identity`, `google-auth` and `requests`. They get a dummy
token, an empty environment and a server on loopback. Only their credentials that read a token from
a file are used, which ask no metadata service.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import parse_qs

from tests.unit.origin import Origin, tls_context_and_ca

RECORDED = Path(__file__).with_name("recorded.json")
ACCOUNT_TOKEN = "the.accounts/token+"  # a dummy, with characters that a form escapes
TENANT = "11111111-1111-1111-1111-111111111111"
CLIENT = "22222222-2222-2222-2222-222222222222"
POOL = "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/k/providers/c"
GKE = (
    "identitynamespace:acme.svc.id.goog:"
    "https://container.googleapis.com/v1/projects/acme/locations/europe-west4/clusters/gpus"
)
_GOOGLE = """
from google.auth import identity_pool
from google.auth.transport.requests import Request
login = identity_pool.Credentials.from_info({{
    "type": "external_account",
    "audience": {provider!r},
    "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
    "token_url": url + "/v1/token",
    "credential_source": {{"file": "token"}},
}}, scopes=["https://www.googleapis.com/auth/devstorage.read_only"])
login.refresh(Request())
assert login.token == "issued"
"""
_AZURE = f"""
from azure.identity import WorkloadIdentityCredential
login = WorkloadIdentityCredential(
    authority=url, tenant_id={TENANT!r}, client_id={CLIENT!r}, token_file_path="token"
)
assert login.get_token("https://storage.azure.com/.default").token == "issued"
"""
_PROGRAMS = {
    "pool": ("google-auth", _GOOGLE.format(provider=POOL)),
    "gke": ("google-auth", _GOOGLE.format(provider=GKE)),
    "entra": ("azure-identity", _AZURE),
}


def issue(_seen, wire):
    """Answer as both clouds do."""
    answer = {"access_token": "issued", "token_type": "Bearer", "expires_in": 3599}
    wire.respond(200, json.dumps(answer).encode(), Content_Type="application/json")


def fields(seen):
    """Return what a token service evaluates in a request."""
    return {
        "method": seen.method,
        "target": seen.target,
        "content-type": seen.headers["content-type"],
        "authorization": seen.headers.get("authorization"),
        "form": parse_qs(seen.body.decode(), keep_blank_values=True),
    }


def _record(python, library, program):
    tls, ca_pem = tls_context_and_ca()
    with Origin(issue, tls) as server, tempfile.TemporaryDirectory() as home:
        Path(home, "token").write_text(ACCOUNT_TOKEN)
        Path(home, "ca.pem").write_text(ca_pem)
        version = f"from importlib.metadata import version; print(version({library!r}))"
        printed = subprocess.check_output(  # noqa: S603 - the user's own interpreter
            [python, "-c", f"url = {server.url!r}\n{program}\n{version}"],
            cwd=home,
            env={"HOME": home, "REQUESTS_CA_BUNDLE": "ca.pem"},
            text=True,
        )
    return {"by": f"{library} {printed.strip()}", "requests": list(map(fields, server.seen))}


if __name__ == "__main__":
    found = {name: _record(sys.argv[1], *program) for name, program in _PROGRAMS.items()}
    RECORDED.write_text(json.dumps(found, indent=2) + "\n")
