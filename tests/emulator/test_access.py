"""Tests the cases of RBAC, tokens and webhooks that no recording of a real server covers."""

from typing import Any

import pytest

from emulator import Cluster
from emulator.client import Client
from emulator.clock import ManualClock
from emulator.contracts import Caller, Json
from emulator.errors import ApiError
from tests.emulator.http_client import HttpClient
from tests.emulator.servers import config_map
from tests.emulator.webhook_server import webhook_server

RBAC = "rbac.authorization.k8s.io/v1"
MAPS = {"apiGroups": [""], "resources": ["configmaps"]}


def bind(
    cluster: Cluster, role: str, user: str, kind: str = "ClusterRole", namespace: str = ""
) -> None:
    """Give a user a role, everywhere or in a namespace."""
    reference = {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": role}
    cluster.client.create(
        {
            "apiVersion": RBAC,
            "kind": "RoleBinding" if namespace else "ClusterRoleBinding",
            "metadata": {"name": f"{role}-{user}", "namespace": namespace},
            "roleRef": reference,
            "subjects": [{"kind": "User", "name": user}],
        }
    )


def access_review(cluster: Cluster, user: str, **attributes: str) -> Json:
    """Return the status of a SubjectAccessReview."""
    review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview"}
    spec = {"user": user, "resourceAttributes": attributes}
    status: Json = cluster.client.create({**review, "metadata": {}, "spec": spec})["status"]
    return status


def test_a_role_is_limited_to_its_namespace_and_resource_names(cluster: Cluster) -> None:
    """A Role is limited to its namespace, verbs and names; a missing role is reported."""
    rule = {**MAPS, "verbs": ["get"], "resourceNames": ["a"]}
    role = {"metadata": {"name": "reader", "namespace": "default"}, "rules": [rule]}
    cluster.client.create({"apiVersion": RBAC, "kind": "Role", **role})
    bind(cluster, "reader", "alice", "Role", "default")
    wanted = {"verb": "get", "resource": "configmaps", "name": "a", "namespace": "default"}
    assert access_review(cluster, "alice", **wanted)["allowed"]
    for other in ({"name": "b"}, {"namespace": "kube-system"}, {"verb": "list"}):
        assert not access_review(cluster, "alice", **{**wanted, **other})["allowed"]
    cluster.client.delete(RBAC, "Role", "reader", namespace="default")
    assert access_review(cluster, "alice", **wanted)["reason"].endswith('"reader" not found')


def test_view_and_edit_aggregate_labelled_cluster_roles(cluster: Cluster) -> None:
    """`view` grants what a labelled ClusterRole adds to it, and `edit` has all of `view`."""
    label = {"rbac.authorization.k8s.io/aggregate-to-view": "true"}
    rule = {"apiGroups": ["rig.example.io"], "resources": ["widgets"], "verbs": ["get"]}
    metadata = {"name": "widget-viewer", "labels": label}
    document = {"apiVersion": RBAC, "kind": "ClusterRole", "metadata": metadata, "rules": [rule]}
    cluster.client.create(document)
    widgets = {"verb": "get", "resource": "widgets", "group": "rig.example.io"}
    for role, secrets in (("view", False), ("edit", True)):
        bind(cluster, role, f"{role}or")
        assert access_review(cluster, f"{role}or", **widgets)["allowed"]
        assert (
            access_review(cluster, f"{role}or", verb="get", resource="secrets")["allowed"]
            is secrets
        )


def test_an_apply_that_creates_needs_both_permissions(cluster: Cluster) -> None:
    """An apply needs `patch`, and also `create` if the object does not exist."""
    role = {"metadata": {"name": "patcher"}, "rules": [{**MAPS, "verbs": ["patch"]}]}
    cluster.client.create({"apiVersion": RBAC, "kind": "ClusterRole", **role})
    bind(cluster, "patcher", "alice")
    alice = Client(cluster.api, Caller("alice"))
    with pytest.raises(ApiError, match='"alice" cannot create resource "configmaps"'):
        alice.apply(config_map("c"))
    cluster.client.create(config_map("c"))
    alice.apply(config_map("c"))


@pytest.mark.parametrize(
    ("kubernetes", "extra_keys"),
    [("1.29", {"pod-name", "pod-uid"}), ("1.30", {"pod-name", "pod-uid", "credential-id"})],
)
def test_a_pod_token_has_the_claims_of_its_kubernetes_version_and_expires(
    kubernetes: str, extra_keys: set[str]
) -> None:
    """A token has a unique id from Kubernetes 1.30 on, and is valid until it expires."""
    with Cluster(kubernetes=kubernetes, clock=ManualClock()) as cluster:
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "default"}}
        cluster.client.create({**pod, "spec": {"containers": [{"name": "c", "image": "i"}]}})
        token = cluster.account_token(("default", "default"), pod="p", seconds=600)

        def status() -> Json:
            review = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview"}
            body = {**review, "metadata": {}, "spec": {"token": token}}
            found: Json = cluster.client.create(body)["status"]
            return found

        extra = status()["user"]["extra"]
        assert {key.partition("/")[2] for key in extra} == extra_keys
        assert isinstance(cluster.clock, ManualClock)
        cluster.clock.advance(599)
        assert status()["authenticated"]
        cluster.clock.advance(1)
        assert "token has expired" in status()["error"]


def test_a_webhook_is_reinvoked_after_a_later_mutation(cluster: Cluster) -> None:
    """reinvocationPolicy IfNeeded calls a webhook again when a later webhook changed something."""
    with webhook_server() as hook:
        cluster.apply(hook.configuration("/allow", "Mutating", reinvocationPolicy="IfNeeded"))
        cluster.apply(hook.configuration("/mutate", "Mutating"))
        made = cluster.client.create(config_map("c"))
        assert made["metadata"]["labels"] == {"mutated": "yes"}
        assert [request.path for request in hook.requests] == ["/allow", "/mutate", "/allow"]


@pytest.mark.parametrize(("policy", "refused"), [("Fail", True), ("Ignore", False)])
def test_a_failing_match_condition_follows_the_failure_policy(
    cluster: Cluster, policy: str, *, refused: bool
) -> None:
    """An expression that cannot be evaluated refuses the write unless failurePolicy is Ignore."""
    condition = {"name": "c", "expression": "object.spec.missing == 1"}
    options: dict[str, Any] = {"matchConditions": [condition], "failurePolicy": policy}
    with webhook_server() as hook:
        cluster.apply(hook.configuration(**options))
        if refused:
            with pytest.raises(ApiError, match='match condition "c" failed'):
                cluster.client.create(config_map("a"))
        else:
            cluster.client.create(config_map("a"))
        assert hook.requests == []


def test_impersonation_needs_permission(cluster: Cluster) -> None:
    """The request gets a 403, which before Kubernetes 1.36 names the impersonated user."""
    client = HttpClient(cluster.kubeconfig("alice"), {"Impersonate-User": "bob"})
    status, body = client.send("GET", "/api/v1/namespaces")
    assert status == 403
    assert body["message"].startswith('users "bob" is forbidden: User "alice" cannot impersonate')
