"""Tests the emulated scheduler's node affinity operators and tolerations."""

from typing import Any

import pytest

from emulator.contracts import Json
from emulator.predicates import (
    selected,
    toleration,
)


def pod(**spec: Any) -> Json:
    return {"metadata": {"name": "p"}, "spec": spec, "status": {}}


def affinity(*terms: Json) -> Json:
    """Return required node affinity with these terms."""
    required = {"nodeSelectorTerms": list(terms)}
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}


def expression(key: str, operator: str, *values: str) -> Json:
    return {"key": key, "operator": operator, "values": list(values)}


@pytest.mark.parametrize(
    ("match", "admitted"),
    [
        (expression("zone", "In", "a", "b"), True),
        (expression("zone", "In", "b"), False),
        (expression("zone", "NotIn", "b"), True),
        (expression("none", "NotIn", "b"), True),
        (expression("zone", "NotIn", "a"), False),
        (expression("zone", "Exists"), True),
        (expression("none", "Exists"), False),
        (expression("none", "DoesNotExist"), True),
        (expression("zone", "DoesNotExist"), False),
        (expression("size", "Gt", "3"), True),
        (expression("size", "Gt", "4"), False),
        (expression("size", "Lt", "5"), True),
        (expression("zone", "Gt", "3"), False),
        (expression("none", "Lt", "3"), False),
        (expression("zone", "Bogus", "a"), False),
    ],
)
def test_each_node_selector_operator_matches_by_the_nodes_labels(
    match: Json,
    admitted: bool,  # noqa: FBT001 - a table's column
) -> None:
    node = {"metadata": {"name": "node-a", "labels": {"zone": "a", "size": "4"}}}
    assert selected(pod(affinity=affinity({"matchExpressions": [match]})), node) is admitted


@pytest.mark.parametrize(
    ("tolerated", "holds"),
    [
        ({"key": "k", "operator": "Exists"}, True),
        ({"operator": "Exists"}, True),
        ({"key": "k", "value": "v"}, True),
        ({"key": "k", "operator": "Equal", "value": "v", "effect": "NoSchedule"}, True),
        ({"key": "k", "value": "w"}, False),
        ({"key": "other", "operator": "Exists"}, False),
        ({"key": "k", "operator": "Exists", "effect": "NoExecute"}, False),
        ({}, False),
    ],
)
def test_a_toleration_matches_a_taint_by_key_value_operator_and_effect(
    tolerated: Json,
    holds: bool,  # noqa: FBT001 - a table's column
) -> None:
    taint = {"key": "k", "value": "v", "effect": "NoSchedule"}
    assert (toleration(pod(tolerations=[tolerated]), taint) is not None) is holds
