"""What mount calls wait for, and for how long, simulated with kubelet's backoff."""

from math import inf

import pytest

from gpustack_delivery.decisions.node.waiting import CALL_SECONDS, WaitingCall, plan_call

FIRST_PAUSE = 0.5
LONGEST_PAUSE = 122.0
DURATIONS = [*range(1, 1800, 7), *range(1800, 10_800, 101)]


def calls(download_seconds: float, *, known: bool = True) -> tuple[float, list[float]]:
    """Simulate kubelet's mount calls during a download of constant speed.

    Returns:
        The delay from the download's end to the mount, and the duration of each call.
    """
    now = 0.0
    pause = FIRST_PAUSE
    lengths: list[float] = []
    while True:
        now += pause
        if now >= download_seconds:
            return now - download_seconds, lengths
        began = now
        last_pause = pause if known or lengths else inf
        call = WaitingCall(CALL_SECONDS, last_pause)
        while (left := call.seconds_left(now - began, download_seconds - now)) > 1e-6:
            now += min(left, 5)
            if now >= download_seconds:
                return 0.0, [*lengths, download_seconds - began]
        lengths.append(now - began)
        pause = min(2 * pause, LONGEST_PAUSE)


@pytest.mark.parametrize("known", [True, False])
def test_a_download_ends_during_a_call(*, known: bool) -> None:
    """A Pod gets its mount within a second of the download's end, despite kubelet's backoff.

    This holds for downloads of one second to three hours, even if the first backoff is unknown.
    """
    late = {seconds: calls(seconds, known=known)[0] for seconds in DURATIONS}
    assert {seconds: by for seconds, by in late.items() if by > 1} == {}


def test_a_call_usually_takes_at_most_half_a_minute() -> None:
    """In nine of ten downloads no mount call waits over 30 seconds, and none ever waits over 45.

    A waiting call delays its Pod's deletion.
    """
    longest = sorted(max(calls(seconds)[1], default=0) for seconds in DURATIONS)
    assert longest[len(longest) * 9 // 10] <= 30.01
    assert longest[-1] <= 45


def test_a_call_goes_on_if_the_end_would_fall_into_the_backoff() -> None:
    """A mount call waits past 30 seconds if the download would end in kubelet's next backoff."""
    assert WaitingCall(CALL_SECONDS, 122).seconds_left(30, 40) == 85
    assert WaitingCall(CALL_SECONDS, 1).seconds_left(30, 40) == 0


def test_without_a_known_speed_a_call_takes_half_a_minute() -> None:
    """If the download's end cannot be estimated, a mount call waits 30 seconds in total."""
    call = WaitingCall(CALL_SECONDS, 1)
    assert call.seconds_left(0, None) == 30
    assert call.seconds_left(31, None) == (-1)


def test_a_call_ends_before_its_deadline() -> None:
    """A mount call stops waiting before kubelet's timeout, even if the download is nearly done."""
    assert WaitingCall(CALL_SECONDS, 1).seconds_left(115, 0.1) <= 0
    assert WaitingCall(CALL_SECONDS, 122).seconds_left(115, 1000) <= 0


def planned(
    *,
    deadline: float = CALL_SECONDS,
    pending_at: float | None = None,
    failed_at: float | None = None,
    old_pod: bool = False,
) -> WaitingCall:
    """Plan a call that arrives at second 100."""
    return plan_call(
        deadline,
        pending_at=pending_at,
        failed_at=failed_at,
        pod_is_older_than_plugin=old_pod,
        now=100,
    )


@pytest.mark.parametrize(
    ("call", "pause", "for_artifact", "for_download"),
    [
        pytest.param(planned(), 0, False, False, id="a first call"),
        pytest.param(planned(pending_at=99), 1, False, True, id="after progress"),
        pytest.param(planned(pending_at=99, failed_at=9), 1, False, True, id="after both"),
        pytest.param(planned(pending_at=-inf), inf, False, True, id="after a restart"),
        pytest.param(planned(failed_at=96), 4, True, False, id="after few refusals"),
        pytest.param(planned(failed_at=92), 8, True, True, id="after many refusals"),
        pytest.param(planned(old_pod=True), inf, True, True, id="an old Pod"),
        pytest.param(planned(old_pod=True, failed_at=99), 1, True, False, id="an old Pod, refused"),
    ],
)
def test_the_previous_answer_decides_what_a_call_waits_for(
    call: WaitingCall, pause: float, *, for_artifact: bool, for_download: bool
) -> None:
    assert call == WaitingCall(CALL_SECONDS, pause, for_artifact, for_download)


@pytest.mark.parametrize(("deadline", "waits"), [(0, False), (59, False), (60, True), (inf, True)])
def test_a_caller_with_a_short_timeout_does_not_wait(deadline: float, *, waits: bool) -> None:
    call = planned(deadline=deadline, old_pod=True)
    assert (call.for_artifact, call.for_download) == (waits, waits)


def test_after_its_artifact_a_call_waits_for_the_download_if_a_minute_is_left() -> None:
    call = planned(deadline=inf, failed_at=99)
    assert call.after_artifact(55).deadline_seconds == 65
    assert call.after_artifact(55).for_download
    assert not call.after_artifact(61).for_download


@pytest.mark.parametrize("pause", [0.5, 1, 2, 4])
def test_no_call_is_shortened_while_the_backoff_is_short(pause: float) -> None:
    """While kubelet retries within seconds, every mount call waits for at least 30 seconds.

    Early estimates of the download's end are poor, and each failed call doubles kubelet's backoff.
    """
    call = WaitingCall(CALL_SECONDS, pause)
    assert min(call.seconds_left(0, needed) for needed in DURATIONS) == 30
