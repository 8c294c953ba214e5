"""The backoff after a failed download: one minute, doubling up to one hour."""

import pytest

from gpustack_delivery.decisions.node.backoff import (
    Backoff,
    backoff_after,
    delay_seconds,
    is_backing_off,
)
from gpustack_delivery.errors import FailureReason


def test_a_huge_failure_count_backs_off_for_an_hour() -> None:
    """The delay does not overflow for an absurd count, which a damaged record may hold."""
    assert delay_seconds(10**9) == 3600


@pytest.mark.parametrize(
    "reason",
    [
        FailureReason.ACCESS_DENIED,
        FailureReason.SOURCE_UNAVAILABLE,
        FailureReason.INTEGRITY_MISMATCH,
        FailureReason.INSUFFICIENT_CAPACITY,
    ],
)
def test_a_failure_increases_the_backoff(reason: FailureReason) -> None:
    """The second failure in a row waits two minutes, and holds until exactly then."""
    decided = backoff_after(reason, 1, now=1000.0)
    assert decided.failures == 2
    assert decided.retry_at == 1120.0
    assert is_backing_off(reason, decided, 1119.9)
    assert not is_backing_off(reason, decided, 1120.0)


@pytest.mark.parametrize("reason", [FailureReason.INVALID_REQUEST, FailureReason.CANCELED])
def test_invalid_configuration_and_cancellation_cause_no_backoff(reason: FailureReason) -> None:
    decided = backoff_after(reason, 3, now=1000.0)
    assert decided.failures == 3
    assert decided.retry_at == 1000.0
    assert not is_backing_off(reason, Backoff(4, 2000.0), 1000.0)


@pytest.mark.parametrize("earlier", range(10))
@pytest.mark.parametrize("back", [61.0, 1800.0, 86400.0, 1e9])
def test_a_clock_that_was_set_back_makes_no_backoff_longer(earlier: int, back: float) -> None:
    last = backoff_after(FailureReason.SOURCE_UNAVAILABLE, earlier, now=2e9)
    assert is_backing_off(FailureReason.SOURCE_UNAVAILABLE, last, 2e9 - 59)
    assert not is_backing_off(FailureReason.SOURCE_UNAVAILABLE, last, 2e9 - back)


def test_no_backoff_without_a_failure() -> None:
    assert not is_backing_off(None, Backoff(9, 5000.0), 4990.0)
