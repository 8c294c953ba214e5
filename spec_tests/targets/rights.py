"""Finds RBAC permissions that the chart grants and no test uses.

A missing permission fails a test, but a needless one would go unnoticed without this.
"""

from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any

Right = tuple[str, str, str]
"""An account, a resource as `plural.group` or `plural/subresource.group`, and a verb."""

_RBAC = "rbac.authorization.k8s.io/v1"


class Rights:
    """The permissions granted to and used by the accounts over a whole run."""

    def __init__(self) -> None:
        self.granted: set[Right] = set()
        self.used: set[Right] = set()

    def watch(self, cluster: Any, users: Iterable[str]) -> None:
        """Record the users' current permissions and all their future requests."""
        accounts = {user: user.rpartition(":")[2] for user in users}

        def record(access: Any) -> None:
            if access.caller.name in accounts and access.plural:
                resource = _named(access.group, access.plural, access.subresource)
                self.used.add((accounts[access.caller.name], resource, access.verb))

        cluster.api.add_access_listener(record)
        self.granted.update(_granted(cluster.client, set(accounts.values())))

    def merge(self, wire: Mapping[str, list[Right]]) -> None:
        """Add the granted and used permissions that a test process exported with `to_wire`."""
        self.granted.update(wire["granted"])
        self.used.update(wire["used"])

    def to_wire(self) -> dict[str, list[Right]]:
        """Return the granted and the used permissions in a form that pytest-xdist can send."""
        return {"granted": list(self.granted), "used": list(self.used)}

    def idle(self) -> list[str]:
        """Return the unused permissions as `account: verb resource`."""
        return [_line(right) for right in sorted(self.granted - self.used)]

    def breaches(self, reasons: Mapping[str, str]) -> Iterator[str]:
        """Yield a message for each unused permission missing in `reasons`, and each stale entry.

        An entry is a glob pattern.
        """
        idle = self.idle()
        for line in idle:
            if not any(fnmatchcase(line, entry) for entry in reasons):
                yield f"{line}: granted and never used; take it from the chart, or give a reason"
        for entry in sorted(reasons):
            if not any(fnmatchcase(line, entry) for line in idle):
                yield f"{entry}: listed as never used, but used or not granted; remove the line"


def _line(right: Right) -> str:
    account, what, verb = right
    return f"{account}: {verb} {what}"


def _named(group: str, plural: str, subresource: str) -> str:
    name = plural
    if subresource:
        name += f"/{subresource}"
    if group:
        name += f".{group}"
    return name


def _granted(client: Any, accounts: set[str]) -> Iterator[Right]:
    rules = {}
    for kind in ("ClusterRole", "Role"):
        for role in client.list(_RBAC, kind):
            metadata = role["metadata"]
            rules[metadata.get("namespace", ""), metadata["name"]] = role.get("rules", [])
    for kind in ("ClusterRoleBinding", "RoleBinding"):
        for binding in client.list(_RBAC, kind):
            held = accounts & {subject["name"] for subject in binding.get("subjects", [])}
            place = ""
            if binding["roleRef"]["kind"] == "Role":
                place = binding["metadata"]["namespace"]
            for rule in rules.get((place, binding["roleRef"]["name"]), []):
                for account in held:
                    yield from _of_rule(account, rule)


def _of_rule(account: str, rule: dict[str, Any]) -> Iterator[Right]:
    for group in rule.get("apiGroups", []):
        for resource in rule.get("resources", []):
            for verb in rule["verbs"]:
                plural, _, subresource = resource.partition("/")
                yield account, _named(group, plural, subresource), verb
