"""Admission policies and webhooks that refuse some users, for emulated and real clusters."""

from collections.abc import Sequence
from typing import Any, Final

type Json = dict[str, Any]
type Kind = tuple[str, str]
"""An API group and a resource."""

ARTIFACTS: Final = ("worker.gpustack.ai", "modelartifacts")
SECRETS: Final = ("", "secrets")
_ADMISSION: Final = "admissionregistration.k8s.io/v1"
_RBAC: Final = "rbac.authorization.k8s.io"


def artifact(version: str, namespace: str, name: str) -> Json:
    spec = {"source": {"huggingFace": {"repository": "demo/model"}}}
    metadata = {"name": name, "namespace": namespace}
    return {"apiVersion": version, "kind": "ModelArtifact", "metadata": metadata, "spec": spec}


def rights(name: str, kind: Kind, users: Sequence[str]) -> list[Json]:
    """Return a ClusterRole and its binding, which let users do anything with a kind."""
    rule = {"apiGroups": [kind[0]], "resources": [kind[1]], "verbs": ["*"]}
    role = {"apiGroup": _RBAC, "kind": "ClusterRole", "name": name}
    subjects = [{"apiGroup": _RBAC, "kind": "User", "name": user} for user in users]
    return [
        _object(f"{_RBAC}/v1", "ClusterRole", name, rules=[rule]),
        _object(f"{_RBAC}/v1", "ClusterRoleBinding", name, roleRef=role, subjects=subjects),
    ]


def policy(
    kind: Kind, admits: str, operations: Sequence[str] = ("*",), **binding: Any
) -> list[Json]:
    """Return a policy with the CEL expression `admits`, and its binding."""
    spec = {
        "matchConstraints": {"resourceRules": [_rule(kind, operations)]},
        "validations": [{"expression": admits, "message": "no guests"}],
    }
    bound = {"policyName": "no-guests", "validationActions": ["Deny"], **binding}
    return [
        _object(_ADMISSION, "ValidatingAdmissionPolicy", "no-guests", spec=spec),
        _object(_ADMISSION, "ValidatingAdmissionPolicyBinding", "no-guests", spec=bound),
    ]


def webhook(kind: Kind, admits: str, **fields: Any) -> list[Json]:
    """Return a webhook that refuses all but what `admits` matches, since its Service is missing."""
    hook = {
        "name": "no-guests.example.com",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "failurePolicy": "Fail",
        "clientConfig": {"service": {"namespace": "default", "name": "missing"}},
        "rules": [_rule(kind, ["*"])],
        "matchConditions": [{"name": "guest", "expression": f"!({admits})"}],
        **fields,
    }
    return [_object(_ADMISSION, "ValidatingWebhookConfiguration", "no-guests", webhooks=[hook])]


def _rule(kind: Kind, operations: Sequence[str]) -> Json:
    where = {"apiGroups": [kind[0]], "apiVersions": ["*"], "resources": [kind[1]]}
    return where | {"operations": list(operations)}


def _object(version: str, kind: str, name: str, **fields: Any) -> Json:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}
