"""Which nodes a Pod may run on: the scheduler's rules as pure functions over plain objects.

Supported are node selectors, required node affinity (labels, and the field metadata.name), taints
and tolerations, and `unschedulable`. Resource requests are not counted. `unsupported` names any
other constraint, so that it is not silently ignored.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from emulator.contracts import Json

AFFINITY = "node(s) didn't match Pod's node affinity/selector"
UNSCHEDULABLE_TAINT = {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}


def unfit_reasons(pod: Json, node: Json) -> list[str]:
    """Return the scheduler's reasons why a Pod does not fit a node, or none if it fits."""
    if not selected(pod, node):
        return [AFFINITY]
    taint = untolerated(pod, node, {"NoSchedule", "NoExecute"})
    if taint is None:
        return []
    if taint == UNSCHEDULABLE_TAINT:
        return ["node(s) were unschedulable"]
    return [f"node(s) had untolerated taint {{{taint['key']}: {taint.get('value', '')}}}"]


def selected(pod: Json, node: Json) -> bool:
    """Return whether a Pod's node selector and required node affinity admit a node."""
    labels = node["metadata"].get("labels") or {}
    selector = pod["spec"].get("nodeSelector") or {}
    if any(labels.get(key) != value for key, value in selector.items()):
        return False
    affinity = (pod["spec"].get("affinity") or {}).get("nodeAffinity") or {}
    required = affinity.get("requiredDuringSchedulingIgnoredDuringExecution")
    return required is None or any(
        _term(term, node) for term in required.get("nodeSelectorTerms") or ()
    )


def untolerated(pod: Json, node: Json, effects: Iterable[str]) -> Json | None:
    """Return a node's first taint with one of the effects that a Pod does not tolerate."""
    spec = node.get("spec", {})
    taints: list[Json] = list(spec.get("taints") or ())
    if spec.get("unschedulable") and UNSCHEDULABLE_TAINT["key"] not in {t["key"] for t in taints}:
        taints.append(UNSCHEDULABLE_TAINT)
    for taint in taints:
        if taint["effect"] in effects and toleration(pod, taint) is None:
            return taint
    return None


def toleration(pod: Json, taint: Json) -> Json | None:
    """Return the first toleration of a Pod that tolerates a taint."""
    tolerations: list[Json] = pod["spec"].get("tolerations") or []
    for candidate in tolerations:
        if _tolerates(candidate, taint):
            return candidate
    return None


def unsupported(pod: Json) -> str:
    """Return the field of a scheduling constraint that is not emulated, or ""."""
    spec = pod["spec"]
    affinity = spec.get("affinity") or {}
    for kind in ("podAffinity", "podAntiAffinity"):
        if (affinity.get(kind) or {}).get("requiredDuringSchedulingIgnoredDuringExecution"):
            return f"spec.affinity.{kind}"
    constraints = spec.get("topologySpreadConstraints") or ()
    if any(c.get("whenUnsatisfiable") == "DoNotSchedule" for c in constraints):
        return "spec.topologySpreadConstraints"
    if not spec.get("resourceClaims"):
        return ""
    return "spec.resourceClaims"


def unavailable(reasons: Mapping[str, Sequence[str]]) -> str:
    """Return the scheduler's message about a Pod that fits nowhere.

    Args:
        reasons: for each node, why it is not fit.
    """
    if not reasons:
        return "no nodes available to schedule pods"
    counted = Counter(reason for why in reasons.values() for reason in why)
    summary = ", ".join(sorted(f"{count} {reason}" for reason, count in counted.items()))
    total = len(reasons)
    head = f"0/{total} nodes are available"
    return (
        f"{head}: {summary}. preemption: {head}: {total} Preemption is not helpful for scheduling."
    )


def finished(pod: Json) -> bool:
    """Return whether a Pod has succeeded or failed."""
    return pod.get("status", {}).get("phase") in {"Succeeded", "Failed"}


def _tolerates(toleration: Json, taint: Json) -> bool:
    if toleration.get("effect") and toleration["effect"] != taint["effect"]:
        return False
    if toleration.get("key") and toleration["key"] != taint["key"]:
        return False
    if toleration.get("operator", "Equal") == "Exists":
        return True
    return bool(toleration.get("key")) and toleration.get("value", "") == taint.get("value", "")


def _term(term: Json, node: Json) -> bool:
    """Evaluate one node selector term: all its expressions hold, and there is at least one."""
    labels = node["metadata"].get("labels") or {}
    fields = {"metadata.name": node["metadata"]["name"]}
    expressions = term.get("matchExpressions") or ()
    field_expressions = term.get("matchFields") or ()
    return bool(expressions or field_expressions) and (
        all(holds(expression, labels) for expression in expressions)
        and all(holds(expression, fields) for expression in field_expressions)
    )


def holds(expression: Json, labels: Mapping[str, str]) -> bool:
    """Return whether labels or fields match a selector expression."""
    value = labels.get(expression["key"])
    values = expression.get("values") or ()
    operator = expression["operator"]
    if operator == "In":
        return value in values
    if operator == "NotIn":
        return value not in values
    if operator == "Exists":
        return value is not None
    if operator == "DoesNotExist":
        return value is None
    bound = values[0] if values else ""
    return _compared(operator, value, bound)


def _compared(operator: str, value: str | None, bound: str) -> bool:
    """Evaluate Gt and Lt, which are false for non-integers."""
    try:
        number = int(value or "")
        limit = int(bound)
    except ValueError:
        return False
    if operator == "Gt":
        return number > limit
    return operator == "Lt" and number < limit
