"""What a derived wire type tolerates, refuses and keeps."""

import pytest

from gpustack_delivery.api_types.conditions import Condition
from gpustack_delivery.api_types.node_store import (
    ModelEntry,
    ModelState,
    NodeStoreSpec,
    NodeStoreStatus,
    ReportedModels,
)
from gpustack_delivery.api_types.prefetch import PrefetchStatus
from gpustack_delivery.api_types.resources import Json

ENTRY = {"digest": "d", "state": "Ready"}


@pytest.mark.parametrize(
    "odd",
    [
        {"sizeBytes": None, "lastUsedTime": None, "source": None},
        {"sizeBytes": "12", "stalled": "true", "message": 7},
        {"lastUsedTime": "", "source": ""},
        {"source": "Forge"},
        {"newer": {"a": 1}, "size_bytes": 7},
    ],
)
def test_an_odd_member_counts_as_absent(odd: Json) -> None:
    status = NodeStoreStatus.from_wire({"models": [ENTRY | odd], "capacity": None})
    assert status == NodeStoreStatus(models=ReportedModels((ModelEntry("d", ModelState.READY),)))


def test_an_odd_item_does_not_hide_the_others() -> None:
    assert NodeStoreSpec.from_wire({"pinned": ["a", None, 7, "b"]}).pinned == ("a", "b")


@pytest.mark.parametrize("trust", ["true", 1, [True]])
def test_only_true_turns_a_switch_on(trust: object) -> None:
    assert not NodeStoreSpec.from_wire({"trustExpectedDigest": trust}).trust_expected_digest


@pytest.mark.parametrize(
    ("entry", "complaint"),
    [
        ({"state": "Ready"}, "invalid ModelEntry.*digest"),
        (ENTRY | {"state": "Melted"}, "invalid ModelEntry.*state"),
        (ENTRY | {"retryTime": "2026-09-25T06:00:00"}, "no zone"),
    ],
)
def test_a_malformed_object_is_a_value_error(entry: Json, complaint: str) -> None:
    """Informers skip an object with this error, and go on with the others."""
    with pytest.raises(ValueError, match=complaint):
        NodeStoreStatus.from_wire({"models": [entry]})


def test_writing_keeps_unknown_keys_and_removes_emptied_ones() -> None:
    stored = {"desiredNodes": 1, "readyNodes": 2, "newer": False}
    assert PrefetchStatus(desired_nodes=3).to_wire(stored) == {"desiredNodes": 3, "newer": False}


def test_required_members_are_written_even_if_empty() -> None:
    assert Condition("Ready").to_wire() == {"type": "Ready", "status": "Unknown", "message": ""}
