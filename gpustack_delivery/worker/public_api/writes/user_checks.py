"""Finds the admission webhooks and policies whose verdict on a write may depend on its user.

The answer errs to one side only. What a webhook decides is unknown, so every one that is sent the
write counts. Object selectors, match conditions and exclusions are not evaluated.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final

from gpustack_delivery.api_types.resources import (
    MUTATING_WEBHOOKS,
    NAMESPACES,
    VALIDATING_WEBHOOKS,
    Json,
    Resource,
)
from gpustack_delivery.api_types.selector import Selector
from gpustack_delivery.errors import NotFoundError
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.ports import Kube

# The versions in which Kubernetes 1.29 and later may serve policies.
_POLICY_VERSIONS: Final = ("v1", "v1beta1", "v1alpha1")
_POLICY_KINDS: Final = ("ValidatingAdmissionPolicy", "MutatingAdmissionPolicy")
# CEL learns the user from `authorizer`, and from `request` unless it selects another field.
_READS_THE_USER: Final = re.compile(r"\bauthorizer\b|\brequest\b(?!\s*\.\s*(?!userInfo\b)\w)")


@dataclass(frozen=True, slots=True)
class Write:
    """A write as admission sees it; a server-side apply has the operations CREATE and UPDATE."""

    resource: Resource
    namespace: str
    operations: frozenset[str]


class UserChecks:
    """The checks that one write has to pass, read from the API server and not from a cache.

    Args:
        own_service: the namespace and name of the worker's Service. Its webhooks judge the user
            only on a status, which the public API never writes.
    """

    def __init__(self, kube: Kube, write: Write, own_service: tuple[str, str]) -> None:
        self._kube = kube
        self._write = write
        self._own_service = own_service

    def first(self) -> str | None:
        """Return the kind and name of one that may judge the user, or None if none can.

        Raises:
            KubeError: an API request failed.
        """
        return next(self._webhooks(), None) or next(self._policies(), None)

    def _webhooks(self) -> Iterator[str]:
        for resource in (VALIDATING_WEBHOOKS, MUTATING_WEBHOOKS):
            for configuration in list_all(self._kube, resource):
                if any(map(self._is_called, configuration.get("webhooks") or ())):
                    yield f"{resource.kind} {configuration['metadata']['name']}"

    def _is_called(self, webhook: Json) -> bool:
        service = webhook["clientConfig"].get("service") or {}
        if (service.get("namespace"), service.get("name")) == self._own_service:
            return False
        return any(map(self._covers, webhook.get("rules") or ())) and self._selects(webhook)

    def _policies(self) -> Iterator[str]:
        for kind in _POLICY_KINDS:
            stem = kind.lower().removesuffix("y")
            names = {
                policy["metadata"]["name"]
                for policy in self._list(f"{stem}ies", kind)
                if any(map(_READS_THE_USER.search, _expressions(policy["spec"])))
                and self._matches(policy["spec"].get("matchConstraints") or {})
            }
            if not names:
                continue
            for binding in self._list(f"{stem}ybindings", f"{kind}Binding"):
                spec = binding["spec"]
                # A mutating policy's binding has no actions.
                applies = "Deny" in spec.get("validationActions", ["Deny"])
                is_bound = applies and spec.get("policyName") in names
                if is_bound and self._matches(spec.get("matchResources") or {}):
                    yield f"{kind} {spec['policyName']}"

    def _list(self, plural: str, kind: str) -> list[Json]:
        for version in _POLICY_VERSIONS:
            resource = replace(VALIDATING_WEBHOOKS, version=version, plural=plural, kind=kind)
            with suppress(NotFoundError):
                return list(list_all(self._kube, resource))
        return []

    def _matches(self, match: Json) -> bool:
        rules = match.get("resourceRules")
        return (not rules or any(map(self._covers, rules))) and self._selects(match)

    def _covers(self, rule: Json) -> bool:
        resource = self._write.resource
        wanted = {
            "apiGroups": {resource.group},
            "apiVersions": {resource.version},
            "resources": {resource.plural, f"{resource.plural}/*", "*/*"},
            "operations": self._write.operations,
        }
        scope = "Namespaced" if resource.namespaced else "Cluster"
        return rule.get("scope", "*") in {"*", scope} and all(
            {"*", *values}.intersection(rule.get(key) or ()) for key, values in wanted.items()
        )

    def _selects(self, match: Json) -> bool:
        selector = Selector.from_wire(match.get("namespaceSelector") or {})
        if not selector.requirements or not self._write.resource.namespaced:
            return True
        return self._labels is None or selector.matches(self._labels)

    @cached_property
    def _labels(self) -> dict[str, str] | None:
        """Return the labels of the write's namespace, or None if it does not exist yet."""
        named = f"metadata.name={self._write.namespace}"
        for namespace in list_all(self._kube, NAMESPACES, field_selector=named):
            return namespace["metadata"].get("labels") or {}
        return None


def _expressions(value: Any) -> Iterator[str]:
    """Yield the CEL expressions that decide a policy's verdict, at any depth of its spec."""
    if isinstance(value, list):
        for item in value:
            yield from _expressions(item)
    elif isinstance(value, dict):
        for key, item in value.items():
            if key == "expression":
                yield item
            else:
                yield from _expressions(item)
