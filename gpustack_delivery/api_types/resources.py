"""The Kubernetes resources that the worker and the node plugin use, and their URL paths."""

from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote

type Json = dict[str, Any]
"""A decoded JSON object, in the wire's own camelCase."""

GROUP: Final = "worker.gpustack.ai"
STORED_VERSION: Final = "v1alpha1"
DRIVER_NAME: Final = "model.csi.gpustack.ai"


@dataclass(frozen=True, slots=True)
class Resource:
    """One kind of the Kubernetes API; `group` is empty for the core group."""

    group: str
    version: str
    plural: str
    kind: str
    namespaced: bool = True

    @property
    def api_version(self) -> str:
        """Return `group/version`, or only the version for the core group."""
        if self.group:
            return f"{self.group}/{self.version}"
        return self.version

    @property
    def type_meta(self) -> Json:
        """Return the `apiVersion` and `kind` with which each object of this kind begins."""
        return {"apiVersion": self.api_version, "kind": self.kind}

    def path(self, namespace: str = "", name: str = "", subresource: str = "") -> str:
        """Return the URL path of the collection, of one object, or of its subresource."""
        root = f"/apis/{self.group}" if self.group else "/api"
        parts = [root, self.version]
        if self.namespaced and namespace:
            parts += ["namespaces", quote(namespace, safe="")]
        parts.append(self.plural)
        if name:
            parts.append(quote(name, safe=""))
        if subresource:
            parts.append(subresource)
        return "/".join(parts)


def _ours(plural: str, kind: str, *, namespaced: bool) -> Resource:
    return Resource(GROUP, STORED_VERSION, plural, kind, namespaced)


MODEL_ARTIFACTS: Final = _ours("modelartifacts", "ModelArtifact", namespaced=True)
NODE_MODEL_STORES: Final = _ours("nodemodelstores", "NodeModelStore", namespaced=False)
MODEL_STORES: Final = _ours("modelstores", "ModelStore", namespaced=False)
MODEL_STORE_BINDINGS: Final = _ours("modelstorebindings", "ModelStoreBinding", namespaced=True)
MODEL_GRANTS: Final = _ours("modelgrants", "ModelGrant", namespaced=False)
MODEL_PREFETCHES: Final = _ours("modelprefetches", "ModelPrefetch", namespaced=True)

NAMESPACES: Final = Resource("", "v1", "namespaces", "Namespace", namespaced=False)
NODES: Final = Resource("", "v1", "nodes", "Node", namespaced=False)
PODS: Final = Resource("", "v1", "pods", "Pod")
SECRETS: Final = Resource("", "v1", "secrets", "Secret")
SERVICE_ACCOUNTS: Final = Resource("", "v1", "serviceaccounts", "ServiceAccount")
ROLES: Final = Resource("rbac.authorization.k8s.io", "v1", "roles", "Role")
CLUSTER_ROLES: Final = Resource(ROLES.group, "v1", "clusterroles", "ClusterRole", namespaced=False)
ROLE_BINDINGS: Final = Resource("rbac.authorization.k8s.io", "v1", "rolebindings", "RoleBinding")
CONFIG_MAPS: Final = Resource("", "v1", "configmaps", "ConfigMap")
EVENTS: Final = Resource("", "v1", "events", "Event")
CLAIMS: Final = Resource("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim")
CSI_NODES: Final = Resource("storage.k8s.io", "v1", "csinodes", "CSINode", namespaced=False)
CSI_DRIVERS: Final = Resource("storage.k8s.io", "v1", "csidrivers", "CSIDriver", namespaced=False)
LEASES: Final = Resource("coordination.k8s.io", "v1", "leases", "Lease")
TOKEN_REVIEWS: Final = Resource(
    "authentication.k8s.io", "v1", "tokenreviews", "TokenReview", namespaced=False
)
SELF_SUBJECT_REVIEWS: Final = Resource(
    "authentication.k8s.io", "v1", "selfsubjectreviews", "SelfSubjectReview", namespaced=False
)
SELF_ACCESS_REVIEWS: Final = Resource(
    "authorization.k8s.io",
    "v1",
    "selfsubjectaccessreviews",
    "SelfSubjectAccessReview",
    namespaced=False,
)
SUBJECT_ACCESS_REVIEWS: Final = Resource(
    "authorization.k8s.io", "v1", "subjectaccessreviews", "SubjectAccessReview", namespaced=False
)
MUTATING_WEBHOOKS: Final = Resource(
    "admissionregistration.k8s.io",
    "v1",
    "mutatingwebhookconfigurations",
    "MutatingWebhookConfiguration",
    namespaced=False,
)
VALIDATING_WEBHOOKS: Final = Resource(
    MUTATING_WEBHOOKS.group,
    "v1",
    "validatingwebhookconfigurations",
    "ValidatingWebhookConfiguration",
    namespaced=False,
)
