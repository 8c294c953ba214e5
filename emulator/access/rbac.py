"""RBAC over the stored roles and bindings.

Aggregated ClusterRoles are resolved per request instead of by a controller. Privilege escalation
checks are not emulated.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from emulator.access.accounts import PREFIX
from emulator.contracts import Access, Caller, Decision, Json
from emulator.objects import ObjectStore

GROUP = "rbac.authorization.k8s.io"
MASTERS = "system:masters"


@dataclass(frozen=True, slots=True)
class Granted:
    """An RBAC rule that a binding grants to a caller; `error` is set if the role is missing."""

    rule: Json
    binding_text: str
    error: str = ""


class Rbac:
    """The RBAC authorizer."""

    def __init__(self, objects: ObjectStore) -> None:
        self._objects = objects

    def decide(self, access: Access) -> Decision:
        """Authorize a request; the reason names the allowing binding or a missing role."""
        if MASTERS in access.caller.groups:
            return Decision(allowed=True)
        errors: list[str] = []
        for granted in self.granted(access.caller, access.namespace):
            if granted.error:
                errors.append(granted.error)
            elif covers(granted.rule, access):
                return Decision(allowed=True, reason=f"RBAC: allowed by {granted.binding_text}")
        if not errors:
            return Decision(allowed=False)
        listed = ", ".join(errors)
        if len(errors) > 1:
            listed = f"[{listed}]"
        return Decision(allowed=False, reason=f"RBAC: {listed}")

    def granted(self, caller: Caller, namespace: str) -> Iterator[Granted]:
        """Yield the caller's cluster-wide rules, then those of the namespace."""
        for binding in self._objects.all((GROUP, "clusterrolebindings")):
            yield from self._granted_by(binding, caller, "ClusterRoleBinding", "")
        if namespace:
            for binding in self._objects.all((GROUP, "rolebindings"), namespace):
                yield from self._granted_by(binding, caller, "RoleBinding", namespace)

    def _granted_by(
        self, binding: Json, caller: Caller, kind: str, namespace: str
    ) -> Iterator[Granted]:
        subject = _matching(binding.get("subjects") or (), caller, namespace)
        if subject is None:
            return
        role = binding["roleRef"]
        name = binding["metadata"]["name"]
        if namespace:
            name += f"/{namespace}"
        subject_text = _described(subject, namespace)
        binding_text = f'{kind} "{name}" of {role["kind"]} "{role["name"]}" to {subject_text}'
        rules = self._rules(role, namespace)
        if rules is None:
            error = f'{role["kind"].lower()}.{GROUP} "{role["name"]}" not found'
            yield Granted({}, binding_text, error)
            return
        for rule in rules:
            yield Granted(rule, binding_text)

    def _rules(self, role: Json, namespace: str) -> Sequence[Json] | None:
        if role["kind"] == "Role":
            found = self._objects.get((GROUP, "roles"), namespace, role["name"])
        else:
            found = self._objects.get((GROUP, "clusterroles"), "", role["name"])
        if found is None:
            return None
        rules = list(found.get("rules") or ())
        for selector in (found.get("aggregationRule") or {}).get("clusterRoleSelectors") or ():
            wanted = (selector.get("matchLabels") or {}).items()
            for other in self._objects.all((GROUP, "clusterroles")):
                labels = other["metadata"].get("labels") or {}
                if other is not found and wanted <= labels.items():
                    rules.extend(
                        self._rules({"kind": "ClusterRole", **other["metadata"]}, "") or ()
                    )
        return rules


def covers(rule: Json, access: Access) -> bool:
    """Return whether a rule allows a request."""
    if not _has(rule.get("verbs"), access.verb):
        return False
    if access.path:
        return any(_path_matches(url, access.path) for url in rule.get("nonResourceURLs") or ())
    if not _has(rule.get("apiGroups"), access.group):
        return False
    names = rule.get("resourceNames") or ()
    if names and access.name not in names:
        return False
    resources = rule.get("resources") or ()
    if not access.subresource:
        return _has(resources, access.plural)
    return _has(resources, f"{access.plural}/{access.subresource}") or (
        f"*/{access.subresource}" in resources
    )


def _has(values: Sequence[str] | None, wanted: str) -> bool:
    return values is not None and ("*" in values or wanted in values)


def _path_matches(pattern: str, path: str) -> bool:
    if pattern.endswith("*"):
        return path.startswith(pattern.rstrip("*"))
    return pattern == path


def _matching(subjects: Sequence[Json], caller: Caller, namespace: str) -> Json | None:
    for subject in subjects:
        kind = subject.get("kind")
        name = subject.get("name")
        if kind == "User" and name == caller.name:
            return subject
        if kind == "Group" and name in caller.groups:
            return subject
        if kind == "ServiceAccount":
            account_namespace = subject.get("namespace") or namespace
            if caller.name == f"{PREFIX}{account_namespace}:{name}":
                return subject
    return None


def _described(subject: Json, namespace: str) -> str:
    name = subject["name"]
    if subject["kind"] == "ServiceAccount":
        name += f"/{subject.get('namespace') or namespace}"
    return f'{subject["kind"]} "{name}"'
