"""Discovery documents from the resources that are served here: lists, and the aggregated form."""

import base64
import hashlib
import re
from collections.abc import Iterable, Sequence

from emulator.contracts import Json, Resource

GROUP_PRIORITIES = {
    "": 18000,
    "apiregistration.k8s.io": 0,  # has no APIService
    "apps": 17800,
    "events.k8s.io": 17750,
    "authentication.k8s.io": 17700,
    "authorization.k8s.io": 17600,
    "autoscaling": 17500,
    "batch": 17400,
    "certificates.k8s.io": 17300,
    "networking.k8s.io": 17200,
    "policy": 17100,
    "rbac.authorization.k8s.io": 17000,
    "storage.k8s.io": 16800,
    "admissionregistration.k8s.io": 16700,
    "apiextensions.k8s.io": 16700,
    "scheduling.k8s.io": 16600,
    "coordination.k8s.io": 16500,
    "node.k8s.io": 16300,
    "discovery.k8s.io": 16200,
}
"""The built-in groups in a server's order, and the priority of their APIServices."""
_SUBRESOURCES: dict[tuple[str, str], tuple[str, str, str, tuple[str, ...]]] = {
    # (plural, subresource): group, version and kind when they are not the resource's own, verbs
    ("namespaces", "finalize"): ("", "", "", ("update",)),
    ("pods", "binding"): ("", "", "Binding", ("create",)),
    ("pods", "eviction"): ("policy", "v1", "Eviction", ("create",)),
    ("serviceaccounts", "token"): ("authentication.k8s.io", "v1", "TokenRequest", ("create",)),
}
_VERSION = re.compile(r"v(\d+)(?:(alpha|beta)(\d+))?")
_READ_WRITE = ("get", "patch", "update")
_VIRTUAL = {
    "pods": {"binding", "eviction"},
    "serviceaccounts": {"token"},
}  # subresources without a state
_CUSTOM_VERBS = (
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "create",
    "update",
    "watch",
)
_STORED_AS = {
    # The storage version of kinds where it differs from the served one.
    ("events.k8s.io", "Event"): "/v1/Event",
    ("apiextensions.k8s.io", "CustomResourceDefinition"): (
        "apiextensions.k8s.io/v1beta1/CustomResourceDefinition"
    ),
}


def version_rank(version: str) -> tuple[int, int, int, str]:
    """Return a version's sort key: stable before beta before alpha, newer before older.

    A version that is not of the form v1, v1beta1 comes after all that are, by name.
    """
    found = _VERSION.fullmatch(version)
    if found is None:
        return (3, 0, 0, version)
    major, stage, minor = found.groups()
    return ({"": 0, "beta": 1, "alpha": 2}[stage or ""], -int(major), -int(minor or 0), "")


def _subresources(resource: Resource) -> list[tuple[str, tuple[str, str, str], tuple[str, ...]]]:
    """Return each subresource: its name, its response's (group, version, kind), and its verbs.

    Group and version are empty when they are the resource's own.
    """
    virtual: set[str] = set()
    if not resource.group:
        virtual = _VIRTUAL.get(resource.plural, set())
    # A custom resource lists status before scale, built-in kinds sort by name.
    names = sorted(resource.subresources | virtual, reverse=resource.custom)
    found = []
    for name in names:
        if name == "scale":
            default = ("autoscaling", "v1", "Scale")
        else:
            default = ("", "", "")
        group, version, kind, verbs = _SUBRESOURCES.get(
            (resource.plural, name), (*default, _READ_WRITE)
        )
        found.append((name, (group, version, kind or resource.kind), verbs))
    return found


def resource_list(resources: Sequence[Resource]) -> list[Json]:
    listed: list[Json] = []
    for resource in sorted(resources, key=lambda one: one.plural):
        entry: Json = {
            "name": resource.plural,
            "singularName": resource.singular or resource.kind.lower(),
            "namespaced": resource.namespaced,
            "kind": resource.kind,
            "verbs": _verbs(resource),
        }
        if resource.short_names:
            entry["shortNames"] = list(resource.short_names)
        if resource.categories:
            entry["categories"] = list(resource.categories)
        if "watch" in resource.verbs:
            entry["storageVersionHash"] = _storage_hash(resource)
        listed.append(entry)
        for name, (group, version, kind), verbs in _subresources(resource):
            part: Json = {
                "name": f"{resource.plural}/{name}",
                "singularName": "",
                "namespaced": resource.namespaced,
            }
            if group:
                part |= {"group": group, "version": version}
            listed.append({**part, "kind": kind, "verbs": list(verbs)})
    return listed


def _verbs(resource: Resource) -> list[str]:
    if resource.custom:
        return [verb for verb in _CUSTOM_VERBS if verb in resource.verbs]
    return list(resource.verbs)


def _storage_hash(resource: Resource) -> str:
    own = f"{resource.group}/{resource.version}/{resource.kind}"
    stored = _STORED_AS.get((resource.group, resource.kind), own)
    return base64.b64encode(hashlib.sha256(stored.encode()).digest()[:8]).decode()


def aggregated(listed: Iterable[Json], group: str, version: str) -> list[Json]:
    """Return a list of resources in the form of aggregated discovery.

    Args:
        group: the API group for resources that do not name one.
        version: the API version for such resources.
    """
    found: dict[str, Json] = {}
    for one in listed:
        plural, _, subresource = one["name"].partition("/")
        kind = {
            "group": one.get("group") or group,
            "version": one.get("version") or version,
            "kind": one.get("kind", ""),
        }
        if subresource:
            part = {"subresource": subresource, "responseKind": kind, "verbs": one.get("verbs", [])}
            if plural in found:
                found[plural].setdefault("subresources", []).append(part)
            continue
        scope = "Namespaced" if one.get("namespaced") else "Cluster"
        found[plural] = {
            "resource": plural,
            "responseKind": kind,
            "scope": scope,
            "singularResource": one.get("singularName", ""),
            "verbs": one.get("verbs", []),
        }
        for name in ("shortNames", "categories"):
            if one.get(name):
                found[plural][name] = one[name]
    return list(found.values())
