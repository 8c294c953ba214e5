"""Under random outages, Secret edits and restarts, only a lasting refusal revokes an artifact.

The worker's real controllers and clients talk to fake servers, which can fail as a proxy would.
"""

import hashlib
import json
import random
import re
from contextlib import ExitStack
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import pytest

from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS, SECRETS, SERVICE_ACCOUNTS
from gpustack_delivery.api_types.sources import SourceKind, roles
from gpustack_delivery.api_types.sources.expiry import EXPIRY_KEY
from gpustack_delivery.api_types.wire import format_time
from gpustack_delivery.decisions.settings import ENDPOINTS, OCI_REGISTRIES, S3_ENDPOINTS
from gpustack_delivery.errors import ForbiddenError
from gpustack_delivery.worker.source_clients import open_source_client
from tests.servers import sums
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import secret_data
from tests.unit.worker.controllers.artifact_harness import DAY, HEALTHY, ArtifactHarness
from tests.unit.worker.controllers.test_bucket_checks import REQUEST, SOURCE, grant
from tests.unit.worker.harness import set_setting

SEEDS = range(3)
KINDS = ("keys", "role", "registry", "hub")
WEIGHTS = b"w"
BLOB = f"sha256:{hashlib.sha256(WEIGHTS).hexdigest()}"
LAYER = {
    "mediaType": "x",
    "size": 1,
    "digest": BLOB,
    "annotations": {"org.cncf.model.filepath": "w"},
}
CHALLENGE = {"WWW-Authenticate": 'Bearer realm="https://source.example/token"'}
KEYS = {"AWS_ACCESS_KEY_ID": "static", "AWS_SECRET_ACCESS_KEY": "s"}
LOGIN = {".dockercfg": json.dumps({"r": {"username": "u", "password": "p"}})}


def s3_error(status, code):
    return status, {}, f"<Error><Code>{code}</Code></Error>"


def registry_error(status, code):
    return status, {}, json.dumps({"errors": [{"code": code}]})


OF_PROXIES = (
    (404, {"Content-Type": "text/plain"}, "404 page not found"),
    (403, {"Content-Type": "text/html"}, "<html>Blocked</html>"),
    (400, {}, ""),
    (200, {"Content-Type": "text/plain"}, "be right back"),
    (302, {"Location": "https://login.example/"}, ""),
    (502, {}, ""),
)
OUTAGES = {
    "source": (*OF_PROXIES, s3_error(400, "RequestTimeout"), (401, {}, "")),
    "login": OF_PROXIES,
    "hub": OF_PROXIES[2:],  # by the contract, a 403 or 404 is a hub's refusal whoever sent it
    "sts": (
        *OF_PROXIES[:2],
        s3_error(503, "ServiceUnavailable"),
        s3_error(400, "InvalidIdentityToken"),
        s3_error(400, "InvalidParameterValue"),
        s3_error(400, "ExpiredTokenException"),
    ),
}
SERVERS = {
    "keys": ["source"],
    "role": ["source", "sts"],
    "registry": ["source", "login"],
    "hub": ["hub"],
}
REFUSALS = {
    "hub": ((401, {}, ""), (403, {}, ""), (404, {}, "")),
    "bucket": (s3_error(403, "AccessDenied"), s3_error(404, "NoSuchBucket")),
    "registry": (registry_error(403, "DENIED"), registry_error(404, "MANIFEST_UNKNOWN")),
}


class History:
    """A test scenario: one artifact, fake servers for its source, and a restartable worker."""

    def __init__(self, web, kind, seed):
        self.kind = kind
        self.random = random.Random(seed)  # noqa: S311 - repeatable on purpose
        self.down = {}
        self.refusing = False
        self.expiries = {"static": float("inf")}
        self.kube = EmulatedKube()
        self.stack = ExitStack()
        self.run = None
        web.assert_all_requests_are_fired = False
        for method in ("GET", "POST"):
            web.add_callback(method, re.compile(".*"), self._answer)
        web.add_callback("HEAD", re.compile(".*"), lambda asked: (*self._answer(asked)[:2], ""))
        if kind == "registry":
            set_setting(self.kube, OCI_REGISTRIES, "r=https://source.example")
        elif kind == "hub":
            set_setting(self.kube, ENDPOINTS[SourceKind.HUGGING_FACE], "https://hub.example")
        else:
            set_setting(
                self.kube, S3_ENDPOINTS, "lake=https://source.example sts=https://sts.example"
            )
        self.kube.put(SERVICE_ACCOUNTS, {"metadata": {"name": "models", "namespace": "team"}})
        grant(self.kube)
        notes = REQUEST if kind == "role" else {}
        metadata = {"name": "lake", "namespace": "team", "annotations": notes}
        data = secret_data(
            {"keys": KEYS, "role": {}, "registry": LOGIN, "hub": {"token": "t"}}[kind]
        )
        self.kube.put(SECRETS, {"metadata": metadata, "type": "Opaque", "data": data})

    def __enter__(self):
        self.restart()
        secret = {"secretRef": {"name": "lake"}}
        sources = {
            "registry": {"oci": {"reference": "r/model", **secret}},
            "hub": {"huggingFace": {"repository": "org/model", "revision": "main", **secret}},
        }
        self.run.create(sources.get(self.kind, SOURCE))
        self.run.advance(1)
        assert self.run.condition_summary == HEALTHY
        return self

    def __exit__(self, *_):
        self.stack.close()

    @property
    def revoked(self):
        return not self.run.condition_summary.startswith("True/")

    def restart(self, away_seconds=0):
        self.stack.close()
        before = self.run
        self.run = ArtifactHarness(self.kube, SimpleNamespace(open=open_source_client))
        if before is not None:
            self.run.clock.advance(before.clock.now() + away_seconds - self.run.clock.now())
        self.stack.enter_context(self.run)

    def edit(self, notes=(), **data):
        """Patch the artifact's Secret with annotations and data, always changing its version."""
        notes = {"edit": str(self.random.random()), **dict(notes)}
        patch = {"metadata": {"annotations": notes}, "data": secret_data(data)}
        self.kube.merge_patch(SECRETS, "lake", patch, "team")
        self.run.settle()

    def feign_an_outage(self):
        """Edit the Secret as a tenant might to fake an STS outage: expired keys, a wrong role."""
        wrong = self.random.choice([{roles.ENDPOINT: "unknown"}, {roles.ROLE: "arn:foreign"}])
        request = REQUEST | wrong
        past = format_time(self.run.clock.now() - 1)
        forged = {
            "worker.gpustack.ai/issued-for": " ".join(request.values()),
            "worker.gpustack.ai/renew-at": past,
        }
        self.edit(request | forged, **{EXPIRY_KEY: past})

    def break_a_server(self):
        server = self.random.choice(SERVERS[self.kind])
        self.down[server] = self.random.choice(OUTAGES[server])

    def _answer(self, request):
        path = urlsplit(request.url).path
        if self.kind == "hub":
            server = "hub"
        elif request.method == "POST":
            server = "sts"
        elif path == "/token":
            server = "login"
        else:
            server = "source"
        if server in self.down:
            return self.down[server]
        if server == "sts":
            return self._issue_keys(parse_qs(request.body.decode())["RoleArn"])
        if server == "login":
            return 200, {}, '{"token": "t"}'
        return self._serve(path, request.headers.get("Authorization", ""))

    def _serve(self, path, login):
        if self.kind == "registry" and not login:
            return 401, CHALLENGE, ""
        if self.refusing:
            return self.random.choice(REFUSALS.get(self.kind, REFUSALS["bucket"]))
        if self.kind == "registry":
            body = WEIGHTS if "/blobs/" in path else json.dumps({"layers": [LAYER]})
            return 200, {}, body
        if self.kind == "hub":
            tree = [{"type": "file", "path": "w", "size": 1, "oid": "b" * 40}]
            answer = tree if "/tree/" in path else {"sha": "a" * 40}
            return 200, {}, json.dumps(answer)
        return self._serve_bucket(path.removeprefix("/models/"), login)

    def _serve_bucket(self, key, login):
        # The bucket's clock is two minutes ahead.
        if self.expiries[re.split("[=/]", login)[1]] <= self.run.clock.now() + 120:
            return s3_error(400, "ExpiredToken")
        listing = "<Contents><Key>w</Key><Size>1</Size></Contents>"
        objects = {"w": WEIGHTS, "SHA256SUMS": sums({"w": WEIGHTS})}
        return 200, {}, objects.get(key, f"<ListBucketResult>{listing}</ListBucketResult>")

    def _issue_keys(self, role):
        if role != [REQUEST[roles.ROLE]]:
            return s3_error(400, "InvalidIdentityToken")
        key = f"key-{len(self.expiries)}"
        self.expiries[key] = until = self.run.clock.now() + 3600
        fields = {"AccessKeyId": key, "SecretAccessKey": "s", "SessionToken": "t"}
        fields["Expiration"] = format_time(until)
        return 200, {}, "<a>" + "".join(f"<{k}>{v}</{k}>" for k, v in fields.items()) + "</a>"


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
def test_an_outage_that_ends_never_revokes(web, kind, seed):
    with History(web, kind, seed) as history:
        choose = history.random.choice
        events = [
            *[history.break_a_server] * 3,
            history.down.clear,
            history.edit,
            lambda: history.restart(choose([0, 4000])),
        ]
        for _ in range(10):
            choose(events)()
            for seconds in (choose([1, 1800, 3500, DAY]), 60):
                history.run.advance(seconds)
                assert not history.revoked, (history.down, history.run.body["status"])
        history.down.clear()
        for seconds in (600, 60):
            history.run.advance(seconds)
        assert history.run.condition_summary == HEALTHY


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_lasting_refusal_revokes_whatever_the_tenant_writes(web, kind, seed):
    with History(web, kind, seed) as history:
        edits = [history.edit, history.feign_an_outage, lambda: history.edit(REQUEST)]
        events = [*edits, history.feign_an_outage, history.restart]
        history.refusing = True
        seen = []
        for _ in range(3):
            for change in (history.down.clear, history.break_a_server):
                change()
                history.edit()
                for _ in range(2):
                    history.random.choice(events)()
                    history.run.advance(30)
                    seen.append(history.revoked)
        assert seen == sorted(seen)
        assert seen[-3], history.run.body["status"]


@pytest.mark.parametrize("trouble", ["the token service is down", "Roles cannot be listed"])
def test_an_outage_revokes_nothing_before_a_role_is_recorded(web, trouble):
    """An artifact without `status.acceptedRole`, as release 0.2.0 left it, survives an outage."""
    with History(web, "role", 0) as history:
        history.stack.close()
        body = history.run.body
        del body["status"]["acceptedRole"]
        history.kube.put(MODEL_ARTIFACTS, body)
        if trouble == "Roles cannot be listed":
            history.kube.failing["list roles"] = ForbiddenError("no", code=403, reason="Forbidden")
        else:
            history.down["sts"] = (503, {}, "")
        history.restart()
        for seconds in (1, 3600, DAY, 60, 60):
            history.run.advance(seconds)
            assert not history.revoked


@pytest.mark.parametrize("kind", ["keys", "role"])
def test_a_faked_outage_does_not_prevent_revocation_after_a_restart(web, kind):
    """A Secret forged to look like an STS outage does not stop a new leader from revoking.

    The leader knows from the artifact's status which role has worked.
    """
    with History(web, kind, 0) as history:
        history.refusing = True
        for _ in range(3):
            history.feign_an_outage()
            history.restart()
            history.run.advance(31)
        assert history.run.condition_summary.startswith("False/AccessDenied")
        assert "cannot be given keys" in str(history.run.body["status"])


@pytest.mark.parametrize(("lasted", "requests", "recovery"), [(0, 10, 60), (DAY, 1, 600)])
def test_a_token_service_that_keeps_refusing_is_asked_less_often(web, lasted, requests, recovery):
    """A refusing STS is retried every minute at first, and every ten minutes after a day.

    Ceph refuses while it cannot reach the issuer, so early retries must come quickly.
    """
    with History(web, "role", 0) as history:
        history.down["sts"] = s3_error(403, "AccessDenied")
        history.restart(4000)
        for seconds in (1, 2, 4, 8, 16, 32, *[lasted / 5] * 5):
            history.run.advance(seconds)
        web.calls.reset()
        for _ in range(10):
            history.run.advance(60)
        assert history.revoked
        assert sum(call.request.method == "POST" for call in web.calls) == requests
        history.down.clear()
        history.run.advance(recovery + 10)
        assert history.run.condition_summary == HEALTHY
