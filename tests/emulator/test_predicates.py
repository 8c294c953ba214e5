"""Which nodes a Pod may run on, rule by rule."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

import pytest

from emulator.contracts import Json
from emulator.predicates import (
    quantity,
    requests,
    selected,
    toleration,
    why_not,
)


def node(
    name: str = "node-a",
    *,
    labels: Json | None = None,
    spec: Json | None = None,
    **allocatable: str,
) -> Json:
    return {
        "metadata": {"name": name, "labels": labels or {}},
        "spec": spec or {},
        "status": {"allocatable": allocatable},
    }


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
def test_label_expressions(match: Json, admitted: bool) -> None:  # noqa: FBT001 - a table's column
    """Each operator of a node selector term decides by the node's labels."""
    there = node(labels={"zone": "a", "size": "4"})
    assert selected(pod(affinity=affinity({"matchExpressions": [match]})), there) is admitted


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
def test_tolerations(tolerated: Json, holds: bool) -> None:  # noqa: FBT001 - a table's column
    """A toleration covers a taint by key, value, operator and effect."""
    taint = {"key": "k", "value": "v", "effect": "NoSchedule"}
    assert (toleration(pod(tolerations=[tolerated]), taint) is not None) is holds


def container(**amounts: str) -> Json:
    return {"name": "c", "resources": {"requests": amounts}}


def test_requests_must_fit_beside_those_of_others() -> None:
    """What running Pods take is gone, what ended ones took is free; a limit is a request."""
    there = node(cpu="2", pods="3")
    there["status"]["allocatable"]["nvidia.com/gpu"] = "2"
    one = pod(containers=[{"name": "c", "resources": {"limits": {"nvidia.com/gpu": "1"}}}])
    ended = {**one, "status": {"phase": "Succeeded"}}
    assert why_not(one, there, [one]) == []
    assert why_not(one, there, [one, one]) == ["Insufficient nvidia.com/gpu"]
    assert why_not(one, there, [one, ended, ended, ended]) == []
    assert why_not(pod(containers=[container(cpu="2500m")]), there, []) == ["Insufficient cpu"]
    assert why_not(pod(containers=[container(rdma="1")]), there, []) == ["Insufficient rdma"]
    assert why_not(pod(), there, [pod(), pod(), pod()]) == ["Too many pods"]


def test_an_init_container_counts_only_beyond_the_others() -> None:
    """The sum of the containers and each init container are compared, not added."""
    asked = requests(
        pod(
            containers=[container(cpu="1"), container(cpu="500m")],
            initContainers=[container(cpu="2", memory="1Gi")],
        )
    )
    assert asked == {"cpu": Decimal(2), "memory": Decimal(2**30)}


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("1", "1"),
        ("500m", "0.5"),
        ("1.5Gi", "1610612736"),
        ("2k", "2000"),
        ("1e3", "1000"),
        ("3E", "3e18"),
        (4, "4"),
    ],
)
def test_quantities(text: object, number: str) -> None:
    """Decimal and binary suffixes and exponents are read."""
    assert quantity(text) == Decimal(number)


@pytest.mark.parametrize("text", ["", "x", "1Xi", "--1", "1 G"])
def test_what_is_no_quantity(text: str) -> None:
    """Anything else is refused with an example of what would do."""
    with pytest.raises(ValueError, match="no quantity"):
        quantity(text)
