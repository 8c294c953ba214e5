"""When a request counts as a straggler: far slower than the other requests to its source."""

import random

import pytest

from gpustack_delivery.decisions.node.stragglers import Baseline, Ended, Pace, is_straggler

FAST = 16_000_000


def measured(gains: list[int], *, seconds: float = 1, excused: float = 0) -> Pace:
    """Return the speed record of a request that received `gains[i]` bytes in interval i.

    Each interval lasts `seconds`, of which `excused` were local waits, such as for the disk.
    """
    pace = Pace()
    for number in range(1, len(gains) + 1):
        pace.measure(sum(gains[:number]), number * seconds, number * excused)
    return pace


@pytest.mark.parametrize(
    ("pace", "missing", "expected"),
    [
        pytest.param(measured([17_000] * 5), FAST, True, id="crawls"),
        pytest.param(measured([FAST] * 60 + [0] * 5), FAST, True, id="was fast for long"),
        pytest.param(measured([0] * 4), FAST, False, id="too early to say"),
        pytest.param(measured([17_000] * 5), 17_000, False, id="about to end"),
        pytest.param(measured([0] * 60, excused=1), FAST, False, id="waits for the disk"),
        pytest.param(measured([0] * 2, seconds=10), FAST, False, id="the process did not run"),
    ],
)
def test_only_a_far_slower_request_counts_as_a_straggler(
    pace: Pace, missing: int, *, expected: bool
) -> None:
    assert is_straggler(pace, FAST, 5, missing) is expected


def test_a_request_is_kept_if_it_ends_before_a_distant_source_would_answer() -> None:
    baseline = Baseline()
    baseline.ended.append(Ended(FAST, latency_seconds=20, others=1))
    pace = measured([17_000] * 90)
    window = baseline.window_seconds(0)
    assert not is_straggler(pace, FAST, window, missing_bytes=17_000 * 15)
    assert is_straggler(pace, FAST, window, missing_bytes=17_000 * 150)


def test_exactly_the_bad_connections_straggle_however_fast_the_source_was() -> None:
    for seed in range(200):
        rng = random.Random(seed)  # noqa: S311 - repeats a failure by its seed
        streams = rng.randint(2, 16)
        speed = FAST / 10 ** rng.uniform(0, 3)
        bad = rng.randint(0, streams // 2)
        speeds = [speed / 50] * bad + [speed] * (streams - bad)
        paces = [measured([int(one * rng.uniform(0.5, 2)) for _ in range(9)]) for one in speeds]
        baseline = Baseline()
        baseline.ended.extend([Ended(FAST, 0.1, streams - 1)] * 8)
        for number, pace in enumerate(paces):
            usual = baseline.usual_speed([other.speed for other in paces if other is not pace])
            assert is_straggler(pace, usual, 5, FAST) is (number < bad), seed


def test_high_latency_and_earlier_reconnects_lengthen_the_measuring_window() -> None:
    baseline = Baseline()
    assert [baseline.window_seconds(renewals) for renewals in range(3)] == [5, 10, 20]
    baseline.ended.extend(Ended(FAST, latency, 0) for latency in (3, 3, 25))
    assert baseline.window_seconds(0) == 12
