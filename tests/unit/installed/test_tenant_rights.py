"""Tests each row of the permissions table in docs/security.md, as a user with only that right."""

import re
from urllib.parse import parse_qs

import pytest

from emulator.client import Client
from emulator.contracts import Caller
from emulator.errors import ApiError
from gpustack_delivery.api_types.sources import roles
from gpustack_delivery.api_types.sources.credentials import secret_data as read_data
from gpustack_delivery.api_types.sources.expiry import claims_of
from gpustack_delivery.api_types.sources.purposes import SEND_TO
from gpustack_delivery.api_types.wire import format_time
from gpustack_delivery.decisions.settings import S3_ENDPOINTS
from gpustack_delivery.redaction import Token
from tests.repository.tree import ROOT
from tests.unit.fakes import secret_data
from tests.unit.installed.installation import API, FILES, NAMESPACE, installed
from tests.unit.origin import Origin

RBAC = "rbac.authorization.k8s.io"
WORKER = {"kind": "ServiceAccount", "name": "gpustack-delivery-worker", "namespace": NAMESPACE}
ROWS = []


def row(right):
    """Return a decorator that marks a test as covering the row for `right` in docs/security.md."""
    ROWS.append(right)
    return lambda test: test


def rule(group, resources, verbs, *names):
    return {
        "apiGroups": [group],
        "resources": resources.split(),
        "verbs": verbs.split(),
        "resourceNames": list(names),
    }


def pairing(account, secret):
    return rule("", "serviceaccounts/token", "create", account), rule(
        "", "secrets", "patch", secret
    )


def request(account, endpoint="lake"):
    return {roles.SERVICE_ACCOUNT: account, roles.ENDPOINT: endpoint, roles.ROLE: "arn:role"}


def create(client, api, kind, name, notes=None, namespace="team-a", **fields):
    metadata = {"name": name, "namespace": namespace, "annotations": notes or {}}
    return client.create({"apiVersion": api, "kind": kind, "metadata": metadata, **fields})


def bind(client, name, subject, *rules):
    create(client, f"{RBAC}/v1", "Role", name, rules=list(rules))
    role = {"apiGroup": RBAC, "kind": "Role", "name": name}
    create(client, f"{RBAC}/v1", "RoleBinding", name, roleRef=role, subjects=[subject])


class Team:
    """The namespace team-a, with ServiceAccounts dev and prod and a Secret of S3 keys for each."""

    def __init__(self, installation):
        self.installation = installation
        self.admin = installation.cluster.client
        self.tokens = []
        self.logins = []

    def set_up(self, url):
        entries = f"lake={url} sts={url}/lake, other={url} sts={url}/other"
        self.installation.set_settings({S3_ENDPOINTS.name: entries})
        for account in ("dev", "prod"):
            create(self.admin, "v1", "ServiceAccount", account)
            bind(self.admin, account, WORKER, *pairing(account, f"lake-{account}"))
            create(self.admin, "v1", "Secret", f"lake-{account}", request(account))
        self.installation.until(lambda: self.key("lake-dev") and self.key("lake-prod"), "keys")

    def answer(self, seen, wire):
        """Act as an STS that names keys after ServiceAccounts, and as an unavailable bucket."""
        if seen.method != "POST":
            self.logins.append(seen.headers.get("authorization"))
            return wire.respond(503)
        claims = claims_of(Token(parse_qs(seen.body.decode())["WebIdentityToken"][0]))
        account = claims["sub"].rpartition(":")[2]
        self.tokens.append((seen.target, account, *claims["aud"]))
        fields = {"AccessKeyId": account, "SecretAccessKey": "s", "SessionToken": "t"}
        fields["Expiration"] = format_time(self.installation.clock.now() + 3600)
        keys = "".join(f"<{name}>{value}</{name}>" for name, value in fields.items())
        return wire.respond(200, f"<a>{keys}</a>".encode())

    def user(self, name, *rules):
        bind(self.admin, f"user-{name}", {"kind": "User", "name": name, "apiGroup": RBAC}, *rules)
        return Client(self.admin.api, Caller(name, ("system:authenticated",)))

    def key(self, secret, client=None):
        found = (client or self.admin).get("v1", "Secret", secret, namespace="team-a")
        return read_data(found).get("AWS_ACCESS_KEY_ID")

    def wait_for_event(self, name, words, namespace="team-a"):
        def told():
            events = self.admin.list("v1", "Event", namespace=namespace)
            return any(
                e["involvedObject"]["name"] == name and words in e["message"] for e in events
            )

        self.installation.until(told, f"{name} is told: {words}")


@pytest.fixture(scope="module")
def team():
    """Yield the `Team` that all tests of this module share, with its fake S3 and STS server."""
    with installed() as installation:
        made = Team(installation)
        with Origin(made.answer) as server:
            made.set_up(server.url)
            yield made


@row("create ModelArtifacts")
def test_an_artifact_sends_only_a_secret_that_names_its_server(team):
    user = team.user("ann", rule("worker.gpustack.ai", "modelartifacts", "create"))
    for name, notes in (("webhook", {}), ("meant", {SEND_TO: "lake"})):
        create(team.admin, "v1", "Secret", name, notes, data=secret_data({"token": name}))
        source = {"endpoint": "lake", "bucket": "models", "secretRef": {"name": name}}
        create(user, API, "ModelArtifact", name, spec={"source": {"s3": source}})
    team.wait_for_event("webhook", "was not sent")
    team.wait_for_event("meant", "HTTP 503")
    assert set(team.logins) == {"Bearer meant"}


@row("create Secrets")
def test_creating_a_secret_does_not_get_a_service_account_token_issued(team):
    user = team.user("bob", rule("", "secrets", "create"))
    create(user, "v1", "Secret", "mine", request("prod", "other"))
    team.wait_for_event("mine", "no Role in this namespace pairs it")
    assert team.key("mine") is None
    assert ("/other", "prod") not in {token[:2] for token in team.tokens}


@row("read one Secret")
def test_a_secret_gets_the_keys_of_only_its_own_service_account(team):
    user = team.user("cy", rule("", "secrets", "get", "lake-dev"))
    assert team.key("lake-dev", user) == "dev"
    with pytest.raises(ApiError, match="forbidden"):
        team.key("lake-prod", user)


@row("write one Secret")
def test_a_secrets_writer_gets_no_other_accounts_keys(team):
    user = team.user("dee", rule("", "secrets", "get patch", "lake-dev"))

    def ask_for(notes):
        patch = {"metadata": {"annotations": notes}}
        user.patch("v1", "Secret", "lake-dev", patch, namespace="team-a")

    ask_for(request("prod"))
    team.wait_for_event("lake-dev", "pairs it with the ServiceAccount prod")
    assert team.key("lake-dev", user) == "dev"
    ask_for(request("dev", "other"))
    team.installation.until(lambda: team.tokens[-1][0] == "/other", "the other service is asked")
    assert all(audience.endswith(service) for service, _, audience in team.tokens)


@row("create Pods, ModelDeployments or Instances")
def test_a_pod_mounts_only_the_artifacts_of_its_own_namespace(team):
    one = team.installation
    user = team.user("eve", rule("", "pods", "create"))
    one.embedded.start_plugin(one.cluster.add_node("node-a"))
    for name, namespace in (("own", "team-a"), ("foreign", "team-b")):
        one.artifact(name, namespace)
        one.resolved(name, namespace)

    def pod(artifact):
        csi = {"driver": "model.csi.gpustack.ai", "readOnly": True}
        volume = {"name": "model", "csi": csi | {"volumeAttributes": {"artifactName": artifact}}}
        main = {
            "name": "main",
            "image": "x",
            "volumeMounts": [{"name": "model", "mountPath": "/m"}],
        }
        spec = {"nodeName": "node-a", "containers": [main], "volumes": [volume]}
        return create(user, "v1", "Pod", artifact, spec=spec)

    assert one.files(pod("own")) == FILES
    pod("foreign")
    team.wait_for_event("foreign", "must exist")


@row("create ModelPrefetches")
def test_a_prefetch_needs_a_binding(team):
    user = team.user("fay", rule("worker.gpustack.ai", "modelprefetches", "create"))
    team.installation.artifact("wanted", "team-a")
    spec = {"artifactRef": {"name": "wanted"}, "bindingRef": {"name": "absent"}}
    with pytest.raises(ApiError, match="absent"):
        create(user, API, "ModelPrefetch", "wanted", spec=spec)


@row("write Roles and RoleBindings")
def test_a_role_gets_s3_keys_only_for_a_service_account_of_its_own_namespace(team):
    """A tenant who writes Roles cannot get S3 keys for another namespace's ServiceAccount.

    Unlike Kubernetes, the emulator does not check that a Role's author has its permissions.
    """
    user = team.user("gus", rule(RBAC, "roles rolebindings", "create"))
    create(team.admin, "v1", "ServiceAccount", "builder", namespace="team-b")
    for account in ("dev", "builder"):
        bind(user, f"gus-{account}", WORKER, *pairing(account, f"gus-{account}"))
        create(team.admin, "v1", "Secret", f"gus-{account}", request(account))
    team.installation.until(lambda: team.key("gus-dev") == "dev", "the keys of dev")
    team.wait_for_event("gus-builder", "the ServiceAccount must exist")
    assert team.key("gus-builder") is None


def test_every_row_of_the_permissions_table_has_a_test():
    table = (ROOT / "docs/security.md").read_text().partition("### What each permission allows")[2]
    assert re.findall(r"^\| (.+?) \|", table.partition("\n#")[0], re.MULTILINE)[2:] == ROWS
