"""Status conditions: their order, transition times and JSON form."""

from gpustack_delivery.api_types.conditions import (
    Condition,
    assign,
    find,
    holds,
    read_conditions,
)

READY = Condition("Ready", "True", "Serving", "all well", 100.0, 3)
LOW = Condition("CapacityLow", "False", "WithinWatermarks", "", 100.0)


def test_conditions_survive_a_round_trip() -> None:
    wire = [READY.to_wire(), LOW.to_wire()]
    assert wire[1] == {
        "type": "CapacityLow",
        "status": "False",
        "reason": "WithinWatermarks",
        "lastTransitionTime": "1970-01-01T00:01:40Z",
        "message": "",
    }
    assert read_conditions({"conditions": wire}) == (READY, LOW)


def test_same_status_keeps_its_time_and_place() -> None:
    wanted = Condition("Ready", "True", "Serving", "capped")
    ready, low = assign((READY, LOW), wanted, now=500.7)
    assert ready.message == "capped"
    assert ready.transition_time == 100.0
    assert low == LOW


def test_a_changed_status_gets_a_new_transition_time() -> None:
    assert assign((READY,), Condition("Ready", "False", "Off"), now=500.7)[0].transition_time == 500


def test_restamp_renews_the_time_of_an_unchanged_status() -> None:
    again = assign((READY,), Condition("Ready", "True", "Other"), now=500, restamp=True)
    assert again[0].transition_time == 500


def test_new_type_is_appended() -> None:
    """Existing conditions of other types keep their place."""
    low, ready = assign((LOW,), READY, now=9)
    assert low == LOW
    assert ready == Condition("Ready", "True", "Serving", "all well", 9.0, 3)


def test_find_returns_none_for_an_absent_type_and_holds_requires_true() -> None:
    assert find((READY,), "CapacityLow") is None
    assert holds((READY, LOW), "Ready")
    assert not holds((READY, LOW), "CapacityLow")
    assert not holds((), "Ready")
