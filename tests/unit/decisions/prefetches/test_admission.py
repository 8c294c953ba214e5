"""Admission rules for bindings and prefetches."""

from typing import Any

import pytest

from gpustack_delivery.api_types.prefetch import PrefetchSpec, Retention
from gpustack_delivery.api_types.selector import Selector
from gpustack_delivery.api_types.stores import BindingSpec, StoreSpec
from gpustack_delivery.decisions.admission import Denial
from gpustack_delivery.decisions.prefetches.admission import (
    read_prefetch,
    validate_binding,
    validate_binding_update,
    validate_budget,
    validate_references,
    validate_targets,
)
from gpustack_delivery.decisions.prefetches.budget import PrefetchDemand
from tests.unit.decisions.builders import DIGEST, OTHER

BINDING: dict[str, Any] = {"storeRefs": [{"name": "a"}, {"name": "b"}], "quota": {"bytes": "1Gi"}}
SPEC = PrefetchSpec("model", "grant")
ALLOWED = BindingSpec(("a",), 100, allow_pinned=True)
NODES = {f"n{number}": {"pool": "gpu"} for number in range(5)} | {"cpu": {}}
GPU = StoreSpec(Selector.from_wire({"matchLabels": {"pool": "gpu"}}))


def fields(denials: tuple[Denial, ...]) -> list[str]:
    """Return the field of each denial."""
    return [denial.field for denial in denials]


@pytest.mark.parametrize(
    ("change", "wrong"),
    [
        ({}, []),
        ({"storeRefs": []}, ["spec.storeRefs"]),
        ({"storeRefs": [{"name": "a"}, {}]}, ["spec.storeRefs[1].name"]),
        ({"quota": {"bytes": 0}}, ["spec.quota.bytes"]),
        ({"quota": {"bytes": "-1"}}, ["spec.quota.bytes"]),
        ({"quota": {"bytes": "much"}}, ["spec.quota.bytes"]),
        ({"quota": {}}, ["spec.quota.bytes"]),
    ],
)
def test_a_binding_needs_stores_and_a_quota(change: dict[str, Any], wrong: list[str]) -> None:
    assert fields(validate_binding({**BINDING, **change})) == wrong


@pytest.mark.parametrize(
    ("old", "new", "beginning"),
    [
        ({}, {"storeRefs": [{"name": "b"}, {"name": "a"}]}, "is immutable"),
        ({}, {"quota": {"bytes": "1G"}}, "cannot shrink"),
        ({"allowPinned": True}, {}, "cannot go back to false"),
        ({"allowPinned": True}, {"allowPinned": False}, "cannot go back to false"),
        ({}, {"quota": {"bytes": 0}}, "must be more than 0"),
    ],
)
def test_a_binding_cannot_change_stores_lower_its_quota_or_turn_off_pinning(
    old: dict[str, Any], new: dict[str, Any], beginning: str
) -> None:
    (denial,) = validate_binding_update({**BINDING, **old}, {**BINDING, **new})
    assert denial.message.startswith(beginning)


def test_two_placements_or_an_overlong_ttl_are_denied() -> None:
    wire: dict[str, Any] = {"artifactRef": {"name": "model"}, "bindingRef": {"name": "grant"}}
    assert read_prefetch(wire) == SPEC
    both = wire | {"placement": {"instanceTypes": ["a"], "nodeSelector": {}}}
    (denial,) = read_prefetch(both)  # type: ignore[misc]  # a denial here
    assert denial.field == "spec.placement"
    endless = wire | {"retention": {"ttlAfterLastUse": "9" * 40 + "h"}}
    (denial,) = read_prefetch(endless)  # type: ignore[misc]  # a denial here
    assert denial.field == "spec.retention.ttlAfterLastUse"


def test_references_are_checked_in_the_order_artifact_binding_pinning() -> None:
    pinned = PrefetchSpec("model", "grant", retention=Retention(pinned=True))
    refusing = BindingSpec(("a",), 100)
    nothing = validate_references(pinned, artifact_exists=False, binding=None)
    assert fields(nothing) == ["spec.artifactRef.name"]
    no_binding = validate_references(pinned, artifact_exists=True, binding=None)
    assert fields(no_binding) == ["spec.bindingRef.name"]
    (denial,) = validate_references(pinned, artifact_exists=True, binding=refusing)
    assert denial.message.startswith("pinning is an admin-granted capability")
    assert validate_references(pinned, artifact_exists=True, binding=ALLOWED) == ()
    assert validate_references(SPEC, artifact_exists=True, binding=refusing) == ()


def test_targets_must_be_in_the_bindings_stores() -> None:
    assert validate_targets(SPEC, ["n0", "n1"], NODES, [GPU]) == ()
    (denial,) = validate_targets(SPEC, ["n0", "cpu"], NODES, [GPU])
    assert denial.message.startswith("the target set leaves the grant")
    assert denial.message.endswith("selects cpu")
    (denial,) = validate_targets(SPEC, sorted(NODES), NODES, [])
    assert denial.message.endswith("cpu, n0, n1 and 3 more")


def test_min_ready_is_at_most_the_target_count() -> None:
    assert validate_targets(PrefetchSpec("m", "g", min_ready=2), ["n0", "n1"], NODES, [GPU]) == ()
    (denial,) = validate_targets(PrefetchSpec("m", "g", min_ready=3), ["n0", "n1"], NODES, [GPU])
    assert denial.message.startswith("asks for more ready nodes than")
    assert validate_targets(SPEC, [], NODES, []) == ()


def test_the_denial_for_an_empty_pool_says_how_to_warm_future_nodes() -> None:
    """It advises omitting minReady, because an autoscaler's pool may have no node yet."""
    (denial,) = validate_targets(PrefetchSpec("m", "g", min_ready=1), [], NODES, [GPU])
    assert "zero nodes, leave minReady out" in denial.message


def test_projected_usage_may_equal_the_quota_but_not_exceed_it() -> None:
    others = [PrefetchDemand(DIGEST, 10, 3), PrefetchDemand("", 0, 9)]
    assert validate_budget(PrefetchDemand(OTHER, 35, 2), others, "grant", ALLOWED) == ()
    (denial,) = validate_budget(PrefetchDemand(OTHER, 36, 2), others, "grant", ALLOWED)
    assert denial.message.startswith(
        "the namespace's warm footprint would reach 102 B, more than the 100 B that the binding "
    )
    assert denial.field == "spec"
