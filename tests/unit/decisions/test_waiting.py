"""When a mount call answers: with kubelet's pauses, downloads of any length end during a call."""

from __future__ import annotations

from math import inf

import pytest

from gpustack_delivery.decisions.waiting import CALL_SECONDS, WaitingCall

FIRST_PAUSE, LONGEST_PAUSE = 0.5, 122.0


def calls(download_seconds: float, *, known: bool = True) -> tuple[float, list[float]]:
    """Have kubelet ask for a download of steady speed until it is mounted.

    Returns:
        How many seconds after its end that is, and how long each call took that was in vain.
    """
    now, pause = 0.0, FIRST_PAUSE
    lengths: list[float] = []
    while True:
        now += pause
        if now >= download_seconds:
            return now - download_seconds, lengths
        began, patience = now, WaitingCall(CALL_SECONDS, pause if known or lengths else inf)
        while (left := patience.seconds_left(now - began, download_seconds - now)) > 0:
            now += min(left, 5)
            if now >= download_seconds:
                return 0.0, lengths
        lengths.append(now - began)
        pause = min(2 * pause, LONGEST_PAUSE)


@pytest.mark.parametrize("known", [True, False])
def test_a_call_is_there_when_a_download_ends(*, known: bool) -> None:
    """From a second to three hours, also when the first pause is not known: after a restart."""
    late = {seconds: calls(seconds, known=known)[0] for seconds in range(1, 10_800, 7)}
    assert {seconds: by for seconds, by in late.items() if by > 1} == {}


def test_calls_take_half_a_minute_as_a_rule() -> None:
    """A Pod that is deleted waits for the call: longer ones come in the last minutes alone."""
    _, lengths = calls(3600)
    assert max(lengths[:-2]) <= 30


def test_without_a_known_speed_a_call_takes_half_a_minute() -> None:
    """And one that was longer already ends at once."""
    patience = WaitingCall(CALL_SECONDS, 1)
    assert (patience.seconds_left(0, None), patience.seconds_left(31, None)) == (30, 0)


def test_a_call_ends_before_its_deadline() -> None:
    """Whatever the speed promises."""
    assert WaitingCall(CALL_SECONDS, 1).seconds_left(115, 0.1) <= 0
    assert WaitingCall(CALL_SECONDS, 122).seconds_left(115, 1000) <= 0


def test_a_caller_in_a_hurry_gets_its_answer_at_once() -> None:
    """A program with a deadline of its own is no kubelet."""
    assert [WaitingCall(seconds, 1).waits for seconds in (0, 30, 120, inf)] == [
        False,
        False,
        True,
        True,
    ]
