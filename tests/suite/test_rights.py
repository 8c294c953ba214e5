"""Which permissions the suite counts as granted."""

import pytest

from emulator.cluster import Cluster
from spec_tests.targets.rights import Rights


@pytest.mark.parametrize(
    ("binding", "role", "verb"),
    [
        ("RoleBinding", "Role", "get"),
        ("RoleBinding", "ClusterRole", "list"),
        ("ClusterRoleBinding", "ClusterRole", "list"),
    ],
)
def test_a_binding_grants_the_kind_of_role_that_it_names(
    binding: str, role: str, verb: str
) -> None:
    common = {"apiVersion": "rbac.authorization.k8s.io/v1", "metadata": {"name": "reader"}}
    pods = {"apiGroups": [""], "resources": ["pods"]}
    account = {"kind": "ServiceAccount", "name": "ann", "namespace": "default"}
    objects = [
        {"kind": "Role", "rules": [pods | {"verbs": ["get"]}]},
        {"kind": "ClusterRole", "rules": [pods | {"verbs": ["list"]}]},
        {"kind": binding, "roleRef": {"kind": role, "name": "reader"}, "subjects": [account]},
    ]
    rights = Rights()
    with Cluster() as cluster:
        for one in objects:
            cluster.client.create(common | one, namespace="default")
        rights.watch(cluster, ["system:serviceaccount:default:ann"])
    assert rights.idle() == [f"ann: {verb} pods"]
