"""The same steps with the same seed leave the same objects behind, moment by moment."""

from __future__ import annotations

from tests.emulator.determinism import difference, event_log


def test_an_eventful_hour_repeats_itself() -> None:
    """The same seed gives the same log, and another seed a different one."""
    first = event_log(7)
    assert len(first) > 500
    for _ in range(2):
        assert difference(first, event_log(7)) == ""
    assert difference(first, event_log(8)) != ""
