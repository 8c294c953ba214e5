"""The Node authorizer, which runs before RBAC.

A kubelet (`system:node:NAME` in the group system:nodes) may read the objects that its Pods refer to
and write its own Node, CSINode and Lease. The reference graph is computed per request.
`admission.restriction` limits the content of the writes.
"""

from collections.abc import Iterator

from emulator.access.rbac import Rbac, covers
from emulator.contracts import Access, Caller, Decision, Json
from emulator.objects import ObjectStore

PREFIX = "system:node:"
NODES_GROUP = "system:nodes"
LEASES = "kube-node-lease"
_ALLOW = Decision(allowed=True)
_WRITES = ("create", "update", "patch")
_OWN_VERBS = ("get", "create", "update", "patch", "delete")


def _rule(group: str, resources: str, *verbs: str) -> Json:
    return {"apiGroups": [group], "resources": resources.split(), "verbs": list(verbs)}


_RULES = (
    _rule("authentication.k8s.io", "tokenreviews", "create"),
    _rule("authorization.k8s.io", "localsubjectaccessreviews subjectaccessreviews", "create"),
    _rule("", "services", "get", "list", "watch"),
    _rule("", "events", *_WRITES),
    _rule("certificates.k8s.io", "certificatesigningrequests", "create", "get", "list", "watch"),
    _rule("node.k8s.io", "runtimeclasses", "get", "list", "watch"),
    _rule("storage.k8s.io", "csidrivers", "get", "list", "watch"),
)


class NodeAuthorizer:
    """Authorizes kubelets; other users and denied requests go on to RBAC."""

    def __init__(self, objects: ObjectStore, rbac: Rbac) -> None:
        self._objects = objects
        self._rbac = rbac

    def decide(self, access: Access) -> Decision:
        node = node_name(access.caller)
        if node:
            own = self._decide(node, access)
        else:
            own = Decision(allowed=False)
        if own.allowed:
            return own
        general = self._rbac.decide(access)
        if general.allowed:
            return general
        reasons = [reason for reason in (own.reason, general.reason) if reason]
        return Decision(allowed=False, reason=", ".join(reasons))

    def _decide(self, node: str, access: Access) -> Decision:
        check = {
            ("", "secrets"): self._reads,
            ("", "configmaps"): self._reads,
            ("", "persistentvolumeclaims"): self._gets,
            ("", "serviceaccounts"): self._tokens,
            ("coordination.k8s.io", "leases"): _lease,
            ("storage.k8s.io", "csinodes"): _csi_node,
            ("", "nodes"): _node,
            ("", "pods"): self._pod,
        }.get((access.group, access.plural))
        if check is not None and not access.path:
            return check(node, access)
        return Decision(allowed=any(covers(rule, access) for rule in _RULES))

    def _reads(self, node: str, access: Access) -> Decision:
        if access.verb not in {"get", "list", "watch"}:
            return _deny("can only read resources of this type")
        if access.subresource:
            return _deny("cannot read subresource")
        if not access.namespace:
            return _deny("can only read namespaced object of this type")
        return self._related(node, access)

    def _gets(self, node: str, access: Access) -> Decision:
        if access.verb != "get":
            return _deny("can only get individual resources of this type")
        if access.subresource:
            return _deny("cannot get subresource")
        return self._related(node, access)

    def _tokens(self, node: str, access: Access) -> Decision:
        if access.verb != "create" or access.subresource != "token":
            return _deny("can only create tokens for individual service accounts")
        return self._related(node, access)

    def _related(self, node: str, access: Access) -> Decision:
        if not access.name:
            return _deny("No Object name found")
        wanted = (access.plural, access.name)
        if any(wanted in references(pod) for pod in self._pods(node, access.namespace)):
            return _ALLOW
        return _deny(f"no relationship found between node '{node}' and this object")

    def _pod(self, node: str, access: Access) -> Decision:
        if access.subresource:
            allowed = {"status": ("update", "patch"), "eviction": ("create",)}
            return Decision(allowed=access.verb in allowed.get(access.subresource, ()))
        if access.verb in {"list", "watch"}:
            if f"spec.nodeName={node}" in access.field_selector.split(","):
                return _ALLOW
            return _deny("can only list/watch pods with spec.nodeName field selector")
        if access.verb == "get":
            names = {pod["metadata"]["name"] for pod in self._pods(node, access.namespace)}
            if access.name in names:
                return _ALLOW
            return _deny(f"no relationship found between node '{node}' and this object")
        return Decision(allowed=access.verb in {"create", "delete"})

    def _pods(self, node: str, namespace: str) -> Iterator[Json]:
        for pod in self._objects.all(("", "pods"), namespace):
            if pod["spec"].get("nodeName") == node:
                yield pod


def node_name(caller: Caller) -> str:
    """Return the name of the caller's node if the caller is a kubelet, and "" otherwise."""
    if NODES_GROUP in caller.groups and caller.name.startswith(PREFIX):
        return caller.name.removeprefix(PREFIX)
    return ""


def references(pod: Json) -> Iterator[tuple[str, str]]:
    """Yield what a Pod refers to, as (plural, name): secrets, config maps, claims, its account."""
    spec = pod["spec"]
    yield "serviceaccounts", spec.get("serviceAccountName", "default")
    for secret in spec.get("imagePullSecrets") or ():
        yield "secrets", secret.get("name", "")
    for container in (*(spec.get("initContainers") or ()), *spec.get("containers", ())):
        yield from _environment(container)
    for volume in spec.get("volumes") or ():
        yield from _volume(volume)


def _environment(container: Json) -> Iterator[tuple[str, str]]:
    for source in container.get("envFrom") or ():
        yield "secrets", (source.get("secretRef") or {}).get("name", "")
        yield "configmaps", (source.get("configMapRef") or {}).get("name", "")
    for variable in container.get("env") or ():
        source = variable.get("valueFrom") or {}
        yield "secrets", (source.get("secretKeyRef") or {}).get("name", "")
        yield "configmaps", (source.get("configMapKeyRef") or {}).get("name", "")


def _volume(volume: Json) -> Iterator[tuple[str, str]]:
    yield "secrets", (volume.get("secret") or {}).get("secretName", "")
    yield "configmaps", (volume.get("configMap") or {}).get("name", "")
    yield "persistentvolumeclaims", (volume.get("persistentVolumeClaim") or {}).get("claimName", "")
    inline = volume.get("csi") or {}
    yield "secrets", (inline.get("nodePublishSecretRef") or {}).get("name", "")
    for source in (volume.get("projected") or {}).get("sources") or ():
        yield "secrets", (source.get("secret") or {}).get("name", "")
        yield "configmaps", (source.get("configMap") or {}).get("name", "")


def _deny(reason: str) -> Decision:
    return Decision(allowed=False, reason=reason)


def _lease(node: str, access: Access) -> Decision:
    if access.verb not in _OWN_VERBS:
        return _deny("can only get, create, update, patch, or delete a node lease")
    if access.namespace != LEASES:
        return _deny(f'can only access leases in the "{LEASES}" system namespace')
    if access.verb != "create" and access.name != node:
        return _deny("can only access node lease with the same name as the requesting node")
    return _ALLOW


def _csi_node(node: str, access: Access) -> Decision:
    if access.verb not in _OWN_VERBS:
        return _deny("can only get, create, update, patch, or delete a CSINode")
    if access.subresource:
        return _deny("cannot authorize CSINode subresources")
    if access.verb != "create" and access.name != node:
        return _deny("can only access CSINode with the same name as the requesting node")
    return _ALLOW


def _node(node: str, access: Access) -> Decision:
    if access.subresource:
        writes = access.subresource == "status" and access.verb in {"update", "patch"}
        return Decision(allowed=writes)
    if access.verb in _WRITES:
        return _ALLOW
    if access.verb in {"get", "list", "watch"}:
        selected = f"metadata.name={node}" in access.field_selector.split(",")
        if access.name == node or (not access.name and selected):
            return _ALLOW
        if access.name:
            return _deny(f"node '{node}' cannot read '{access.name}', only its own Node object")
        return _deny(f"node '{node}' cannot read all nodes, only its own Node object")
    return Decision(allowed=False)
