"""Which HTTP errors of a source count as a refusal or an outage, and that one function decides."""

import json
import re

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.decisions.refusals import ServerKind, judge
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.net.http import Http, HttpResponse
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.oci import Registries
from tests.repository.tree import ROOT
from tests.unit.origin import Origin

DENIED = ResolutionReason.ACCESS_DENIED
MISSING = ResolutionReason.REVISION_NOT_FOUND
OUTAGE = ResolutionReason.SOURCE_UNAVAILABLE
OF_PROXIES = [
    b"",
    b"404 page not found\n",
    b"<html><body><code>AccessDenied</code></body></html>",
    b'{"message": "no Route matched with those values"}',
    b'{"status": 404, "error": "Not Found"}',
    b'{"errors": [{"message": "no such route"}]}',
]


def xml(code):
    return f"<Error><Code>{code}</Code></Error>".encode()


def errors(**fields):
    return json.dumps({"errors": [fields]}).encode()


@pytest.mark.parametrize("body", OF_PROXIES)
def test_an_error_from_a_proxy_is_an_outage(body):
    """An error response with a proxy's body counts as an outage, not as a denial.

    The exceptions are 401, 403 and 404 from a model hub, and 401 from a registry's login.
    """
    refusals = {
        (server, status)
        for server in ServerKind
        for status in range(200, 600)
        if judge(server, HttpResponse(status, {}, body, "")) is not OUTAGE
    }
    of_hubs = {(ServerKind.MODEL_HUB, status) for status in (401, 403, 404)}
    assert refusals == {*of_hubs, (ServerKind.REGISTRY_LOGIN, 401)}


@pytest.mark.parametrize(
    ("server", "status", "body", "reason"),
    [
        (ServerKind.BUCKET, 403, xml("InvalidAccessKeyId"), DENIED),
        (ServerKind.BUCKET, 404, xml("NoSuchBucket"), DENIED),
        (ServerKind.BUCKET, 400, xml("InvalidArgument"), DENIED),
        (ServerKind.BUCKET, 400, xml("RequestTimeout"), OUTAGE),
        (ServerKind.BUCKET, 400, xml("IncompleteBody"), OUTAGE),
        (ServerKind.BUCKET, 403, xml("RequestTimeTooSkewed"), OUTAGE),
        (ServerKind.BUCKET, 403, xml("SlowDown"), OUTAGE),
        (ServerKind.BUCKET, 503, xml("AccessDenied"), OUTAGE),
        (ServerKind.REGISTRY, 403, errors(code="DENIED"), DENIED),
        (ServerKind.REGISTRY, 404, errors(code="NAME_UNKNOWN"), DENIED),
        (ServerKind.REGISTRY, 403, errors(status=403), DENIED),
        (ServerKind.REGISTRY, 404, errors(code="BLOB_UNKNOWN"), MISSING),
        (ServerKind.REGISTRY, 403, errors(code="TOOMANYREQUESTS"), OUTAGE),
        (ServerKind.REGISTRY, 412, errors(code="PROJECTPOLICYVIOLATION"), DENIED),
        (ServerKind.REGISTRY, 405, errors(code="REGISTRY_DISALLOWED_OPERATION"), DENIED),
        (ServerKind.REGISTRY, 451, errors(code="DENIED"), DENIED),
        (ServerKind.REGISTRY, 405, errors(code="UNSUPPORTED"), OUTAGE),
        (ServerKind.REGISTRY, 405, errors(code="DENIED", is_readonly=True), OUTAGE),
        (ServerKind.REGISTRY, 429, errors(code="DENIED"), OUTAGE),
        (ServerKind.REGISTRY, 503, errors(code="DENIED"), OUTAGE),
        (ServerKind.REGISTRY_LOGIN, 400, b'{"error": "invalid_grant"}', DENIED),
        (ServerKind.TOKEN_SERVICE, 403, xml("AccessDenied"), DENIED),
        (ServerKind.TOKEN_SERVICE, 400, xml("InvalidIdentityToken"), OUTAGE),
        (ServerKind.TOKEN_SERVICE, 400, xml("InvalidParameterValue"), OUTAGE),
        (ServerKind.TOKEN_SERVICE, 400, xml("ExpiredTokenException"), OUTAGE),
    ],
)
def test_a_servers_own_error_is_a_refusal_unless_transient_or_redirected(
    server, status, body, reason
):
    assert judge(server, HttpResponse(status, {}, body, "")) is reason
    assert judge(server, HttpResponse(status, {}, body, "", left_origin=True)) is OUTAGE


@pytest.mark.parametrize(
    ("failing", "status", "body", "password", "reason"),
    [
        ("/token", 404, OF_PROXIES[1], "p", OUTAGE),
        ("/token", 403, OF_PROXIES[2], "p", OUTAGE),
        ("/token", 405, errors(code="DENIED"), "p", DENIED),
        ("/blobs/", 412, errors(code="PROJECTPOLICYVIOLATION"), "p", DENIED),
        ("/token", 401, b"", "p", DENIED),
        ("/token", 400, b"", "p" * 9000, DENIED),
        ("/blobs/", 404, OF_PROXIES[1], "p", OUTAGE),
        ("/blobs/", 404, errors(code="BLOB_UNKNOWN"), "p", MISSING),
    ],
    ids=lambda value: str(value)[:16],
)
def test_a_registrys_token_and_blob_errors_are_classified(failing, status, body, password, reason):
    """The registry's initial 401 is no denial if its token service then turns out to be down."""

    def answer(seen, wire):
        if failing in seen.target:
            return wire.respond(status, body)
        return wire.respond(401, WWW_Authenticate=f'Bearer realm="{server.url}/token"')

    file = ManifestEntry("w", 1, f"sha256:{'ab' * 32}")
    with Origin(answer) as server, pytest.raises(SourceError) as caught:
        Registries(f"r={server.url}", Http(environment={})).prove(
            "r/a", "", [file], Token(f"u\n{password}")
        )
    assert caught.value.reason is reason


def test_source_clients_leave_denials_to_the_shared_classifier():
    """Only three places raise ACCESS_DENIED without asking `judge`.

    None involves a status code: they are a malformed credential, a listing with hidden hashes, and
    a Secret whose annotations name no valid identity.
    """
    made = [
        path.name
        for folder in ("sources", "worker")
        for path in sorted((ROOT / "gpustack_delivery" / folder).rglob("*.py"))
        for _ in re.findall(r"SourceError\(\s*ResolutionReason.ACCESS_DENIED", path.read_text())
    ]
    assert made == ["api.py", "huggingface_entries.py", "token_services.py"]
