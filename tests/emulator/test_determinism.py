"""With the same seed, a scenario writes the same objects at the same times."""

from tests.emulator.determinism import difference, event_log


def test_a_seeded_scenario_is_reproducible() -> None:
    """The same seed gives the same log, and another seed a different one."""
    first = event_log(7)
    assert len(first) > 100
    for _ in range(2):
        assert difference(first, event_log(7)) == ""
    assert difference(first, event_log(8)) != ""
