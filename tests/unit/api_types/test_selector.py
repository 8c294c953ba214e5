"""Label selectors: every operator, and what is malformed."""

from typing import Any

import pytest

from gpustack_delivery.api_types.selector import Requirement, Selector

LABELS = {"zone": "a", "gpu": ""}


@pytest.mark.parametrize(
    ("wire", "matches"),
    [
        ({}, True),
        ({"matchLabels": {"zone": "a", "gpu": ""}}, True),
        ({"matchLabels": {"zone": "a", "missing": ""}}, False),
        ({"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a", "b"]}]}, True),
        ({"matchExpressions": [{"key": "zone", "operator": "NotIn", "values": ["a"]}]}, False),
        ({"matchExpressions": [{"key": "none", "operator": "NotIn", "values": ["a"]}]}, True),
        ({"matchExpressions": [{"key": "gpu", "operator": "Exists"}]}, True),
        ({"matchExpressions": [{"key": "none", "operator": "Exists"}]}, False),
        ({"matchExpressions": [{"key": "gpu", "operator": "DoesNotExist"}]}, False),
        ({"matchExpressions": [{"key": "none", "operator": "DoesNotExist"}]}, True),
    ],
)
def test_operators_have_their_kubernetes_meaning(wire: dict[str, Any], *, matches: bool) -> None:
    assert Selector.from_wire(wire).matches(LABELS) is matches


@pytest.mark.parametrize(
    "requirement",
    [
        Requirement("zone", "Equals", ("a",)),
        Requirement("zone", "In"),
        Requirement("none", "NotIn"),
        Requirement("zone", "Exists", ("a",)),
        Requirement("none", "DoesNotExist", ("a",)),
    ],
)
def test_malformed_selectors_select_nothing(requirement: Requirement) -> None:
    selector = Selector((requirement,))
    assert not selector.is_valid
    assert not selector.matches(LABELS)
