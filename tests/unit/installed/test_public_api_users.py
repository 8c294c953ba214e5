"""What refuses a user's direct write refuses the same write through the public API."""

import base64
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from emulator.contracts import Json
from spec_tests.observe import UserClient
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.installed.installation import API, NAMESPACE, PUBLIC, Installation, installed
from tests.user_checks import ARTIFACTS, SECRETS, artifact, policy, rights, webhook

GUEST = "guest"
COLLEAGUE = "colleague"
ROBOT = "system:serviceaccount:team-a:robot"
CLEANER = "system:serviceaccount:kube-system:namespace-controller"
WORKER = f"system:serviceaccount:{NAMESPACE}:gpustack-delivery-worker"
EDITOR = "editor-of-settings"
IS_WELCOME = f"!(request.userInfo.username in ['{GUEST}', '{ROBOT}'])"
SETTING = f"/apis/gpustack.ai/v1/namespaces/{NAMESPACE}/settings/model-store-high-watermark"
MERGE = "application/merge-patch+json"


class Lab:
    """An installation in which all users above may write artifacts and Settings."""

    def __init__(self, installation: Installation, *, impersonates: bool) -> None:
        self.cluster = installation.cluster
        self.impersonates = impersonates
        users = [GUEST, COLLEAGUE, ROBOT, CLEANER]
        self.cluster.apply(rights("artifacts", ARTIFACTS, users))
        self.cluster.apply(rights("secrets", SECRETS, users))
        self.cluster.apply(rights("settings", ("gpustack.ai", "settings"), [*users, EDITOR]))
        installation.until(lambda: self.write(COLLEAGUE, "create")[0] == 201, "the API answers")

    @contextmanager
    def guarded_by(self, objects: list[Json]) -> Iterator[None]:
        """Install a policy or a webhook during the block."""
        self.cluster.apply(objects)
        try:
            yield
        finally:
            for one in objects:
                self.cluster.client.delete(one["apiVersion"], one["kind"], **one["metadata"])

    def as_user(self, user: str) -> UserClient:
        return UserClient(self.cluster.kubeconfig(), user, {})

    def write(self, user: str, verb: str, version: str = PUBLIC) -> tuple[int, str]:
        """Write an artifact in a dry run; return the status and the message of a refusal."""
        folder = f"/apis/{version}/namespaces/team-a/modelartifacts"
        stored = self.cluster.client.get(API, "ModelArtifact", "old", namespace="team-a")
        new = artifact(version, "team-a", "new")
        label = {"metadata": {"labels": {"a": "b"}}}
        method, name, body, content_type = {
            "create": ("POST", "", new, "application/json"),
            "update": ("PUT", "/old", stored | {"apiVersion": version}, "application/json"),
            "patch": ("PATCH", "/old", label, MERGE),
            "apply": ("PATCH", "/new", new, "application/apply-patch+yaml"),
            "delete": ("DELETE", "/old", None, "application/json"),
        }[verb]
        path = f"{folder}{name}?dryRun=All&fieldManager=test"
        status, answer = self.as_user(user).request(method, path, body, content_type=content_type)
        return status, answer.get("message", "")

    def edit_setting(self, user: str, value: str) -> bool:
        """Edit a Setting, and return whether its Secret then has the value."""
        self.as_user(user).request("PATCH", SETTING, {"spec": {"value": value}}, content_type=MERGE)
        secret = self.cluster.client.get("v1", "Secret", "gpustack-settings", namespace=NAMESPACE)
        return base64.b64encode(value.encode()).decode() in secret["data"].values()


@pytest.fixture(scope="module", params=["1.30", "1.36"])
def lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    with installed(kubernetes=request.param) as installation:
        installation.artifact("old", "team-a")
        installation.resolved("old", "team-a")
        yield Lab(installation, impersonates=request.param == "1.36")


@pytest.mark.parametrize("verb", ["create", "update", "patch", "apply", "delete"])
@pytest.mark.parametrize(
    "check", [policy(ARTIFACTS, IS_WELCOME), webhook(ARTIFACTS, IS_WELCOME)], ids=["cel", "webhook"]
)
def test_a_refused_user_is_refused_in_both_versions(lab: Lab, check: list[Json], verb: str) -> None:
    assert lab.write(GUEST, verb)[0] < 300
    with lab.guarded_by(check):
        for user in (GUEST, ROBOT):
            direct = lab.write(user, verb, API)
            public = lab.write(user, verb)
            assert min(direct[0], public[0]) >= 400
            assert (public == direct) == lab.impersonates
        assert lab.write(COLLEAGUE, verb, API)[0] < 300
        status, message = lab.write(COLLEAGUE, verb)
    if lab.impersonates:
        assert status < 300
    else:
        assert status == 403
        assert f"{check[0]['kind']} no-guests" in message
        assert "write modelartifacts.v1alpha1.worker.gpustack.ai directly" in message


def test_a_check_of_creations_also_judges_an_apply(lab: Lab) -> None:
    with lab.guarded_by(policy(ARTIFACTS, IS_WELCOME, operations=["CREATE"])):
        assert lab.write(GUEST, "apply")[0] >= 400
        assert lab.write(GUEST, "patch")[0] == 200


@pytest.mark.parametrize(
    "check",
    [
        policy(ARTIFACTS, "request.operation == 'CREATE' && object.metadata.name == 'new'"),
        policy(ARTIFACTS, IS_WELCOME, validationActions=["Warn"]),
        policy(SECRETS, IS_WELCOME),
        webhook(SECRETS, IS_WELCOME),
        webhook(ARTIFACTS, IS_WELCOME, namespaceSelector={"matchLabels": {"guarded": "yes"}}),
    ],
)
def test_a_check_that_cannot_refuse_the_user_stops_no_write(lab: Lab, check: list[Json]) -> None:
    with lab.guarded_by(check):
        assert lab.write(GUEST, "create")[0] == 201


def test_a_check_never_keeps_a_namespace_from_being_emptied(lab: Lab) -> None:
    with lab.guarded_by(policy(ARTIFACTS, IS_WELCOME)):
        assert lab.write(CLEANER, "delete")[0] == 200


def test_a_setting_gives_no_way_around_a_check_of_its_secret(lab: Lab) -> None:
    assert lab.edit_setting(EDITOR, "81")
    with lab.guarded_by(policy(SECRETS, IS_WELCOME)):
        assert not lab.edit_setting(GUEST, "82")
        assert not lab.edit_setting(EDITOR, "83")
        assert lab.edit_setting(COLLEAGUE, "84") == lab.impersonates


def test_the_right_that_a_refusal_names_lets_one_service_account_write(lab: Lab) -> None:
    role, binding = rights("act-as-robot", ("", "serviceaccounts"), [WORKER])
    role["rules"][0] |= {"verbs": ["impersonate"], "resourceNames": ["robot"]}
    role["kind"] = binding["roleRef"]["kind"] = "Role"
    binding["kind"] = "RoleBinding"
    role["metadata"]["namespace"] = binding["metadata"]["namespace"] = "team-a"
    with lab.guarded_by(webhook(ARTIFACTS, f"request.userInfo.username == '{ROBOT}'")):
        _, message = lab.write(ROBOT, "create")
        if not lab.impersonates:
            assert '"impersonate" on serviceaccounts/robot in the namespace team-a:' in message
        with lab.guarded_by([role, binding]):
            assert lab.write(ROBOT, "create")[0] == 201
            assert lab.write(ROBOT, "delete")[0] == 200
            assert lab.write(GUEST, "create")[0] >= 400


def test_doctor_warns_of_refused_writes(lab: Lab, capsys: pytest.CaptureFixture[str]) -> None:
    """Its user is in system:masters, as whom the worker may not act in any version."""
    assert run_doctor(lab.cluster, capsys)["public API"] == ""
    with lab.guarded_by(webhook(ARTIFACTS, IS_WELCOME)):
        finding = run_doctor(lab.cluster, capsys)["public API"]
    assert "refuses your writes of v1" in finding
    assert "ValidatingWebhookConfiguration no-guests" in finding
