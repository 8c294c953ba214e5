"""Selects the webhooks for a request by their rules, selectors and matchPolicy."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache

from emulator import predicates
from emulator.admission import review
from emulator.cel.functions import EvaluationError
from emulator.cel.parser import CompileError, Expression, compile_expression
from emulator.contracts import Attributes, Json, Resource
from emulator.errors import forbidden
from emulator.objects import ObjectStore
from emulator.state import State

GROUP = "admissionregistration.k8s.io"
_EXEMPT = frozenset(
    {
        "mutatingadmissionpolicies",
        "mutatingadmissionpolicybindings",
        "mutatingwebhookconfigurations",
        "validatingadmissionpolicies",
        "validatingadmissionpolicybindings",
        "validatingwebhookconfigurations",
    }
)


@dataclass(frozen=True, slots=True)
class Match:
    """A matching webhook and the version of the resource that it is sent."""

    webhook: Json
    resource: Resource


def matching(configurations: Iterable[Json], attributes: Attributes, state: State) -> list[Match]:
    """Return the matching webhooks, ordered by the name of their configuration."""
    resource = attributes.target.resource
    if resource.group == GROUP and resource.plural in _EXEMPT:
        return []
    found = []
    for configuration in sorted(configurations, key=lambda one: str(one["metadata"]["name"])):
        for webhook in configuration.get("webhooks") or ():
            wanted = _wanted_version(webhook, attributes, state)
            if (
                wanted is not None
                and _namespace_selected(webhook, attributes, state.store)
                and _object_selected(webhook, attributes)
            ):
                found.append(Match(webhook, wanted))
    return found


def _wanted_version(webhook: Json, attributes: Attributes, state: State) -> Resource | None:
    """Return the API version that a webhook's rules match, or None if they match none.

    This is the request's own version or, with matchPolicy Equivalent, another served one.
    """
    own = attributes.target.resource
    rules = webhook.get("rules") or ()
    if any(_rule_matches(rule, attributes, own) for rule in rules):
        return own
    if webhook.get("matchPolicy", "Equivalent") != "Equivalent":
        return None
    for other in (kind.resource for kind in state.registry.kinds()):
        if other.collection == own.collection and other != own:
            for rule in rules:
                if _rule_matches(rule, attributes, other):
                    return other
    return None


def _rule_matches(rule: Json, attributes: Attributes, resource: Resource) -> bool:
    scope = rule.get("scope") or "*"
    return (
        _listed(rule.get("operations"), attributes.operation)
        and _listed(rule.get("apiGroups"), resource.group)
        and _listed(rule.get("apiVersions"), resource.version)
        and (scope == "*" or (scope == "Namespaced") == resource.namespaced)
        and any(
            _resource_matches(pattern, resource.plural, attributes.target.subresource)
            for pattern in rule.get("resources") or ()
        )
    )


def _listed(values: Sequence[str] | None, wanted: str) -> bool:
    return values is not None and ("*" in values or wanted in values)


def _resource_matches(pattern: str, plural: str, subresource: str) -> bool:
    wanted, _, part = pattern.partition("/")
    return wanted in {"*", plural} and part in {"*", subresource}


def _namespace_selected(webhook: Json, attributes: Attributes, store: ObjectStore) -> bool:
    selector = webhook.get("namespaceSelector") or {}
    if not selector:
        return True
    target = attributes.target
    if target.resource.collection == ("", "namespaces"):
        subject = attributes.object or attributes.old_object
    elif target.resource.namespaced:
        subject = store.get(("", "namespaces"), "", target.namespace)
    else:
        return True
    return selects(selector, _labels(subject))


def _object_selected(webhook: Json, attributes: Attributes) -> bool:
    selector = webhook.get("objectSelector") or {}
    if not selector:
        return True
    states = (attributes.object, attributes.old_object)
    return any(state is not None and selects(selector, _labels(state)) for state in states)


def _labels(document: Json | None) -> dict[str, str]:
    return ((document or {}).get("metadata") or {}).get("labels") or {}


def selects(selector: Json, labels: dict[str, str]) -> bool:
    """Return whether a label selector object matches labels."""
    return (selector.get("matchLabels") or {}).items() <= labels.items() and all(
        predicates.holds(one, labels) for one in selector.get("matchExpressions") or ()
    )


_VARIABLES: dict[str, Json | None] = dict.fromkeys(("object", "oldObject", "request"))


@lru_cache(maxsize=1024)
def _compiled(text: str) -> Expression:
    return compile_expression(text, _VARIABLES)


def compile_error(expression: str) -> str:
    """Return why the CEL expression of a matchCondition does not compile, or ""."""
    try:
        _compiled(expression)
    except CompileError as caught:
        return str(caught)
    return ""


def conditions_match(match: Match, attributes: Attributes) -> bool:
    """Return whether all matchConditions of a webhook or policy hold for a request.

    One false condition decides. Otherwise an evaluation error raises ApiError 403, or skips the
    webhook if its failurePolicy is Ignore.
    """
    conditions = match.webhook.get("matchConditions") or ()
    if not conditions:
        return True
    sent = review.request(attributes, match.resource, "")["request"]
    variables = {"object": sent["object"], "oldObject": sent["oldObject"], "request": sent}
    failure = ""
    for condition in conditions:
        try:
            if _compiled(condition["expression"]).eval(variables) is not True:
                return False
        except (CompileError, EvaluationError) as caught:
            failure = failure or f'match condition "{condition["name"]}" failed: {caught}'
    if not failure:
        return True
    if match.webhook.get("failurePolicy", "Fail") == "Ignore":
        return False
    raise forbidden(attributes.target.resource, attributes.target.name, failure)
