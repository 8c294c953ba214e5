"""Objects that the tests of `doctor`, `models` and `wait` put on an installation."""

from collections.abc import Mapping
from typing import Any

from emulator.contracts import Json
from tests.unit.installed.installation import API, Installation

RBAC = "rbac.authorization.k8s.io"


def add_pod(
    env: Installation,
    name: str,
    attributes: Mapping[str, str],
    node: str = "node-a",
    namespace: str = "team-a",
    **csi: Any,
) -> Json:
    """Create a Pod with the label app=server and one model volume."""
    volume = {"driver": "model.csi.gpustack.ai", "volumeAttributes": dict(attributes), **csi}
    mounts = [{"name": "model", "mountPath": "/model"}]
    spec = {
        "nodeName": node,
        "containers": [{"name": "main", "image": "x", "volumeMounts": mounts}],
        "volumes": [{"name": "model", "csi": volume | {"readOnly": True}}],
    }
    metadata = {"name": name, "namespace": namespace, "labels": {"app": "server"}}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    return env.cluster.client.create(pod)


def add_prefetch(env: Installation, name: str, artifact: str, node: str) -> None:
    """Create a ModelPrefetch, with its store and binding, that pins team-a's artifact on a node."""
    selector = {"nodeSelector": {"matchLabels": {"kubernetes.io/hostname": node}}}
    grant = {"storeRefs": [{"name": name}], "quota": {"bytes": "1Ti"}, "allowPinned": True}
    wish = {"artifactRef": {"name": artifact}, "bindingRef": {"name": name}, "placement": selector}
    for kind, spec in (
        ("ModelStore", selector),
        ("ModelStoreBinding", grant),
        ("ModelPrefetch", wish | {"retention": {"pinned": True}}),
    ):
        scope = {} if kind == "ModelStore" else {"namespace": "team-a"}
        metadata = {"name": name} | scope
        body = {"apiVersion": API, "kind": kind, "metadata": metadata, "spec": spec}
        env.cluster.client.create(body)


def tenant(env: Installation, user: str, *resources: str) -> str:
    """Let a user read only these resources of team-a, and return that user's --kubeconfig flag."""
    metadata = {"name": user, "namespace": "team-a"}
    rule = {"apiGroups": ["*"], "resources": list(resources), "verbs": ["get", "list"]}
    common = {"apiVersion": f"{RBAC}/v1", "metadata": metadata}
    env.cluster.client.create(common | {"kind": "Role", "rules": [rule]})
    subjects = [{"apiGroup": RBAC, "kind": "User", "name": user}]
    role = {"apiGroup": RBAC, "kind": "Role", "name": user}
    env.cluster.client.create(
        common | {"kind": "RoleBinding", "roleRef": role, "subjects": subjects}
    )
    return f"--kubeconfig={env.cluster.kubeconfig(user)}"
