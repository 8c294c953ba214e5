"""Decides whether the worker may fill a Secret with keys obtained with a ServiceAccount's token.

The Secret names its ServiceAccount in an annotation, but anyone who may write the Secret can change
that, so the annotation is no proof of consent. The consent is read instead from the Roles that the
namespace binds to the worker. Kubernetes lets a user create such a Role only if they hold its
permissions or may escalate, and that user could get the ServiceAccount's token anyway.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

_ANY: Final = "*"
_ACCOUNT: Final = "system:serviceaccount:"


def bound_roles(username: str, bindings: Iterable[Mapping[str, Any]]) -> set[tuple[str, str]]:
    """Return the kind and name of each role that RoleBindings give to a user or to its groups."""
    own = {("User", username), ("Group", "system:authenticated")}
    if username.startswith(_ACCOUNT):
        namespace = username.split(":")[2]
        own.add(("Group", "system:serviceaccounts"))
        own.add(("Group", f"system:serviceaccounts:{namespace}"))
    return {
        (binding["roleRef"]["kind"], binding["roleRef"]["name"])
        for binding in bindings
        if own.intersection(_subjects(binding))
    }


def is_granted(account: str, secret: str, roles: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether the roles bound to the worker pair this ServiceAccount with this Secret.

    The pairing must be unambiguous. Either one role allows token requests for only this account and
    also allows patching this Secret, or all roles together name exactly this one account and this
    one Secret.
    """
    all_accounts = set[str]()
    all_secrets = set[str]()
    for role in roles:
        accounts = _names(role, "create", {"serviceaccounts/token", "*/token"})
        secrets = _names(role, "patch", {"secrets"})
        if accounts == {account} and secret in secrets:
            return True
        all_accounts |= accounts
        all_secrets |= secrets
    return all_accounts == {account} and all_secrets == {secret}


def _subjects(binding: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for subject in binding.get("subjects") or ():
        if subject["kind"] == "ServiceAccount":
            namespace = subject.get("namespace") or binding["metadata"]["namespace"]
            yield "User", f"{_ACCOUNT}{namespace}:{subject['name']}"
        else:
            yield subject["kind"], subject["name"]


def _names(role: Mapping[str, Any], verb: str, resources: set[str]) -> set[str]:
    """Return the names of the objects on which a role allows a verb; "*" means all objects."""
    names = set[str]()
    for rule in role.get("rules") or ():
        has_group = _lists_any(rule, "apiGroups", {""})
        has_resource = _lists_any(rule, "resources", resources)
        has_verb = _lists_any(rule, "verbs", {verb})
        if has_group and has_resource and has_verb:
            names.update(rule.get("resourceNames") or (_ANY,))
    return names


def _lists_any(rule: Mapping[str, Any], field: str, wanted: set[str]) -> bool:
    listed = rule.get(field) or ()
    return _ANY in listed or not wanted.isdisjoint(listed)
