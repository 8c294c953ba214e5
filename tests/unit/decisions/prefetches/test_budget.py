"""The disk space that a namespace's models use, and its ModelStoreBinding's quota status."""

from collections.abc import Sequence

import pytest

from gpustack_delivery.api_types.conditions import find
from gpustack_delivery.api_types.node_store import ModelEntry, ModelState
from gpustack_delivery.api_types.stores import ModelStoreBinding
from gpustack_delivery.decisions.prefetches.budget import Footprint, account, measure
from tests.unit.decisions.builders import DIGEST, NOW, OTHER, SIZE, artifact, entry

BINDING = ModelStoreBinding.from_wire(
    {
        "metadata": {"name": "grant", "namespace": "team-a"},
        "spec": {"storeRefs": [{"name": "pool"}], "quota": {"bytes": 2000}},
    }
)
FAILED = entry(ModelState.FAILED, size_bytes=0)


def held(digest: str) -> Sequence[ModelEntry]:
    """Return a digest's node status entries: ready and failed for DIGEST, ready for OTHER."""
    return {DIGEST: (entry(), FAILED), OTHER: (entry(),)}.get(digest, ())


@pytest.mark.parametrize("missing", [None, artifact(digest="")])
def test_an_unresolved_artifact_makes_usage_unknown(missing: object) -> None:
    found = measure({"a": artifact(), "b": missing}, held)  # type: ignore[dict-item]  # both kinds
    assert found.used_bytes is None
    assert "b has not resolved" in found.unmeasured


def test_an_expected_digest_takes_its_size_from_the_nodes() -> None:
    """Quota usage is zero while no node lists the model, and unknown while none has its size."""
    expected = artifact(digest_source="Expected", size=0)
    assert measure({"a": expected}, held) == Footprint(2 * SIZE)
    assert measure({"a": expected}, lambda _digest: ()) == Footprint(0)
    unknown = measure({"a": expected}, lambda _digest: (FAILED,))
    assert unknown.used_bytes is None
    both = {"a": expected, "b": artifact("b", size=7)}
    assert measure(both, held) == Footprint(14), "the hub's word about one tree holds for both"


@pytest.mark.parametrize(
    ("missing", "footprint", "phase", "ready", "over"),
    [
        ((), Footprint(2000), "Ready", ("True", "Accounted"), ("False", "WithinBudget")),
        ((), Footprint(2001), "OverQuota", ("True", "Accounted"), ("True", "PastBudget")),
        ((), Footprint(None, "why"), "Error", ("False", "Unmeasured"), ("Unknown", "Unmeasured")),
        (("x",), Footprint(1), "Error", ("False", "StoreMissing"), ("False", "WithinBudget")),
        (("x",), Footprint(None), "Error", ("False", "StoreMissing"), ("Unknown", "Unmeasured")),
        (("x",), Footprint(3000), "OverQuota", ("False", "StoreMissing"), ("True", "PastBudget")),
    ],
)
def test_a_bindings_phase_and_conditions_follow_its_usage_and_stores(
    missing: tuple[str, ...],
    footprint: Footprint,
    phase: str,
    ready: tuple[str, str],
    over: tuple[str, str],
) -> None:
    status = account(BINDING, missing, footprint, {}, NOW)
    assert status.phase == phase
    assert status.used_bytes == footprint.used_bytes
    found = {each.type: (each.status, each.reason) for each in status.conditions}
    assert found == {"Ready": ready, "OverQuota": over}
    first = find(status.conditions, "Ready")
    assert first is not None
    assert status.phase_message == first.message


def test_usage_and_quota_use_the_same_format() -> None:
    """A binding's conditions show usage and quota in binary units with one decimal."""
    status = account(BINDING, (), Footprint(1999), {}, NOW)
    assert [each.message for each in status.conditions] == [
        "the namespace's content takes 1.9 KiB on nodes",
        "the quota is 1.9 KiB",
    ]
