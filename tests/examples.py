"""The settings of Hypothesis, for the folders whose tests use it."""

from hypothesis import HealthCheck, settings


def make_examples_repeatable() -> None:
    """Generate the same examples in every run, without time limits that load could break."""
    settings.register_profile(
        "repeatable", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
    )
    settings.load_profile("repeatable")
