"""What refuses a user's direct write refuses the same write through the public API.

From Kubernetes 1.36 on, the worker writes as the user. Before, it does so only if an administrator
lets it, and otherwise refuses the writes whose user may be judged.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pytest

from tests.cluster.cluster import NAMESPACE, RELEASE, Cluster
from tests.cluster.config import ProgramFailed
from tests.cluster.waiting import eventually
from tests.user_checks import ARTIFACTS, SECRETS, Json, artifact, policy, rights, webhook

_GUEST: Final = ("--as=someone", "--as-group=guests")
_COLLEAGUE: Final = ("--as=colleague",)
_ROBOT: Final = ("--as=system:serviceaccount:default:robot",)
_WORKER: Final = f"system:serviceaccount:{NAMESPACE}:{RELEASE}-worker"
_IS_WELCOME: Final = (
    "!('guests' in request.userInfo.groups) && !request.userInfo.username.endsWith(':robot')"
)
_VERBS: Final = ("create", "replace", "patch", "apply", "delete")
_SETTING: Final = ("settings.gpustack.ai", "model-store-low-watermark", "-n", NAMESPACE)
type _User = tuple[str, ...]


@contextmanager
def _applied(cluster: Cluster, objects: list[Json]) -> Iterator[None]:
    cluster.apply(*objects)
    try:
        yield
    finally:
        for one in objects:
            cluster.kubectl("delete", one["kind"], one["metadata"]["name"])


def _refusal(cluster: Cluster, *args: str, stdin: str = "") -> str:
    """Run kubectl; return why it failed, or "" if it succeeded."""
    try:
        cluster.kubectl(*args, stdin=stdin)
    except ProgramFailed as error:
        return str(error)
    return ""


def _write(cluster: Cluster, namespace: str, user: _User, version: str, verb: str) -> str:
    """Write an artifact in a dry run, and return the refusal."""
    name = "new" if verb in {"create", "apply"} else "old"
    body = artifact(f"{ARTIFACTS[0]}/{version}", namespace, name)
    body["spec"]["source"]["huggingFace"]["revision"] = "main"
    flags = {"apply": ["--server-side"], "patch": ["--type=merge", "-p", "{}"]}.get(verb, [])
    command = (verb, *flags, *user, "--dry-run=server", "-f", "-")
    return _refusal(cluster, *command, stdin=json.dumps(body))


def _minor(cluster: Cluster) -> int:
    return int(json.loads(cluster.kubectl("get", "--raw", "/version"))["minor"])


@pytest.fixture
def namespace(cluster: Cluster) -> Iterator[str]:
    """A namespace with the artifact `old`; the users may write artifacts and Settings."""
    users = [user[0].removeprefix("--as=") for user in (_GUEST, _COLLEAGUE, _ROBOT)]
    kinds = (ARTIFACTS, SECRETS, ("gpustack.ai", "settings"))
    name = cluster.namespace("users")
    cluster.apply(artifact(f"{ARTIFACTS[0]}/v1alpha1", name, "old"))
    with _applied(cluster, [one for kind in kinds for one in rights(kind[1], kind, users)]):
        eventually(lambda: not _write(cluster, name, _GUEST, "v1", "create"), "a guest may write")
        yield name
    cluster.kubectl("delete", "namespace", name, "--ignore-not-found", "--wait=false")


@pytest.mark.every_version
@pytest.mark.parametrize("kind", ["webhook", "policy"])
def test_a_refused_user_is_refused_in_both_versions(
    cluster: Cluster, namespace: str, kind: str
) -> None:
    if kind == "policy" and _minor(cluster) < 30:
        pytest.skip("ValidatingAdmissionPolicies are on by default since Kubernetes 1.30")
    check = webhook if kind == "webhook" else policy
    with _applied(cluster, check(ARTIFACTS, _IS_WELCOME)):
        eventually(lambda: _write(cluster, namespace, _GUEST, "v1alpha1", "create"), "it refuses")
        for verb in _VERBS:
            for user in (_GUEST, _ROBOT):
                assert "no-guests" in _write(cluster, namespace, user, "v1", verb)
            assert not _write(cluster, namespace, _COLLEAGUE, "v1alpha1", verb)
            refusal = _write(cluster, namespace, _COLLEAGUE, "v1", verb)
            if _minor(cluster) >= 36:
                assert not refusal
            else:
                assert "write modelartifacts.v1alpha1.worker.gpustack.ai directly" in refusal
        # The namespace controller deletes through the public API too.
        cluster.kubectl("delete", "namespace", namespace, "--timeout=3m")


@pytest.mark.every_version
def test_a_setting_gives_no_way_around_a_check_of_its_secret(
    cluster: Cluster, namespace: str
) -> None:
    def edit(user: _User) -> str:
        patch = json.dumps({"spec": {"value": "70"}})
        return _refusal(cluster, "patch", *_SETTING, *user, "--type=merge", "-p", patch)

    assert not edit(_GUEST)
    probe = ("create", "secret", "generic", "probe", "-n", namespace, "--dry-run=server", *_GUEST)
    with _applied(cluster, webhook(SECRETS, _IS_WELCOME)):
        eventually(lambda: _refusal(cluster, *probe), "the webhook refuses")
        assert "no-guests" in edit(_GUEST)
        assert bool(edit(_COLLEAGUE)) == (_minor(cluster) < 36)


@pytest.mark.every_version
def test_an_administrator_can_let_the_worker_act_as_named_users(
    cluster: Cluster, namespace: str
) -> None:
    role, binding = rights("act-as-colleague", ("", "users"), [_WORKER])
    names = ["colleague", "system:authenticated"]
    rule = {"resources": ["users", "groups"], "resourceNames": names, "verbs": ["impersonate"]}
    role["rules"][0] |= rule
    with _applied(cluster, [role, binding, *webhook(ARTIFACTS, _IS_WELCOME)]):
        eventually(lambda: _write(cluster, namespace, _GUEST, "v1alpha1", "create"), "it refuses")
        eventually(lambda: not _write(cluster, namespace, _COLLEAGUE, "v1", "create"), "it admits")
        assert "no-guests" in _write(cluster, namespace, _GUEST, "v1", "create")
