"""The rule for how many streams a node uses, against sources given as a rate for each number."""

from collections.abc import Callable

import pytest

from gpustack_delivery.decisions.node.streams import (
    Period,
    ServerLimit,
    Window,
    is_about_number,
    lowered,
    period_seconds,
    proven_rate,
)

MB = 1e6


def run(window: Window, rate_of: Callable[[int], float], periods: int, **facts: bool) -> Window:
    for _ in range(periods):
        period = Period(0.5, int(rate_of(window.streams) / 2), window.streams / 2, **facts)
        window = window.after(period, 64)
    return window


def history(
    window: Window, rate_of: Callable[[int], float], periods: int, **facts: bool
) -> list[int]:
    return [(window := run(window, rate_of, 1, **facts)).streams for _ in range(periods)]


@pytest.mark.parametrize(("link", "streams"), [(800, 24), (1250, 37), (9000, 64)])
def test_the_window_settles_at_twice_what_fills_the_link(link, streams):
    assert set(history(Window(), lambda n: min(n * 67, link) * MB, 100)[4:]) == {streams}


@pytest.mark.parametrize("link", [1, 50, 536])
def test_a_link_that_eight_streams_fill_seldom_gets_more(link):
    streams = history(Window(), lambda n: min(n * 67, link) * MB, 200)
    assert set(streams) == {8, 16}
    assert streams.count(8) >= 180


def test_a_rest_ends_when_the_link_becomes_free():
    resting = run(Window(), lambda _: 50 * MB, 15)
    assert resting.streams == 8
    assert run(resting, lambda streams: streams * 67 * MB, 4).streams == 64


def test_a_hiccup_does_not_end_a_rest():
    window = run(Window(), lambda _: 50 * MB, 15)
    for rate in (25, 75, 50, 50):
        window = run(window, lambda _, rate=rate: rate * MB, 1)
        assert window.streams == 8


def test_a_slow_start_is_not_taken_for_a_gain_by_more_streams():
    window = Window()
    for rate in (1, 4, 16, 50):
        window = run(window, lambda _, rate=rate: rate * MB, 1)
    assert window.streams == 8


def behind_a_latency(window: Window, link: float, memory: float) -> Window:
    """Run a period with a latency of 100 ms, in which the streams' requests share the memory."""
    length = memory / window.streams
    seconds = max(0.1 + length / (67 * MB), memory / link)
    open_seconds = window.streams / 2
    size_bytes = int(memory / seconds / 2)
    period = Period(0.5, size_bytes, open_seconds, latency_seconds=open_seconds * 0.1 / seconds)
    return window.after(period, 64)


@pytest.mark.parametrize(("link", "settled"), [(9000, 64), (400, 8), (125, 8), (50, 8)])
def test_latency_is_taken_neither_for_a_full_link_nor_for_a_free_one(link, settled):
    window = Window()
    streams = [(window := behind_a_latency(window, link * MB, 160 * MB)).streams for _ in range(30)]
    assert set(streams[10:]) == {settled}


@pytest.mark.parametrize(
    ("before", "received", "stored", "proven"),
    [(450, 900, 850, 850), (400, 720, 400, 400), (450, 450, 770, 450), (2000, 0, 0, 2000)],
    ids=["faster", "into empty buffers", "out of full buffers", "a pause"],
)
def test_a_rate_earns_memory_at_once_unless_it_is_a_burst(before, received, stored, proven):
    assert proven_rate(before, received, stored) == proven


def test_the_window_shrinks_when_the_disk_becomes_the_limit():
    fast = run(Window(), lambda streams: streams * 67 * MB, 10)
    assert run(fast, lambda _: 1 * MB, 1).streams == 48
    assert run(fast, lambda _: 125 * MB, 20).streams == 8


def test_the_window_grows_again_after_each_connection_has_become_slower():
    fast = run(Window(), lambda streams: streams * 67 * MB, 10)
    assert run(fast, lambda streams: streams * MB, 15).streams == 64


def test_a_speed_that_was_measured_on_a_busy_link_is_measured_again():
    """The root of a chain otherwise kept 32 streams, and read so far ahead that its peers left."""
    window = run(Window(), lambda _: 2 * MB, 2)
    streams = history(window, lambda _: 12 * MB, 40, has_peers=True)
    assert set(streams[12:]) == {8}


@pytest.mark.parametrize(("has_peers", "least_mb"), [(True, 9), (False, 11.5)])
def test_slow_connections_that_are_needed_to_fill_a_link_are_used(has_peers, least_mb):
    """Eight streams would carry 4 MB/s. Only a node with peers pays for checking that."""

    def rate_of(streams: int) -> float:
        return min(streams * 0.5, 12) * MB

    rates = [rate_of(streams) for streams in history(Window(), rate_of, 100, has_peers=has_peers)]
    assert sum(rates) / len(rates) > least_mb * MB


def test_slow_connections_that_do_not_crowd_each_other_are_all_kept():
    streams = history(Window(), lambda streams: streams * 0.4 * MB, 100, has_peers=True)
    assert set(streams[4:]) == {64}


def test_a_limit_that_holds_is_probed_less_and_less_often():
    limit = ServerLimit(4, 0.0, 2.0)
    probes = []
    for now in range(400):
        if limit.at(now) > 4:
            probes.append(now - limit.since)
            limit = lowered(limit, 4, 0.0, now, now)
    assert probes[:7] == [2, 4, 8, 16, 32, 60, 60]


def test_one_pause_is_soon_forgotten_and_a_second_is_not():
    once = lowered(None, 3, 60.0, 0.0, 0.0)
    assert (once.at(1), once.at(2), once.at(10)) == (3, 4, 128)
    twice = lowered(once, 3, 60.0, 2.0, 2.0)
    assert (twice.at(601), twice.at(602)) == (3, 4)


def test_accidents_do_not_wear_the_limit_down():
    limit = None
    streams = []
    for now in range(600):
        streams.append(min(64, limit.at(now)) if limit else 64)
        if now % 6 == 0:
            limit = lowered(limit, streams[-1] - 1, 0.0, now, now)
    assert sum(streams[-100:]) / 100 > 45


def test_slow_answers_that_fewer_requests_do_not_cure_leave_no_limit():
    assert not is_about_number(1, 63, None)
    assert is_about_number(3, 12, None)
    limit = ServerLimit(10, 0.0, 2.0)
    assert is_about_number(1, 12, limit)
    assert not is_about_number(1, 9, limit)


def test_a_late_refusal_of_the_same_burst_does_not_raise_the_limit():
    limit = lowered(None, 12, 2.0, 2.0, 4.0)
    assert lowered(limit, 16, 2.0, 3.0, 5.5) == ServerLimit(12, 5.5, 2.0)


def test_downloads_count_by_their_bytes_in_the_speed_of_a_period():
    served, ignored = Period(1.0, 8000, 8.0), Period(1.0, 0, 24.0)
    assert Period(1.0, 8000, 32.0, parts=[served, ignored]).speed == served.speed == 1000


@pytest.mark.parametrize(
    ("latency", "rate", "is_starting", "seconds"),
    [
        (0.1, 400, True, 0.3),
        (0.1, 100, True, 0.5),
        (0.1, 400, False, 0.5),
        (0.4, 400, True, 0.8),
        (60, 400, False, 5),
    ],
)
def test_only_a_fast_node_that_starts_has_short_periods(latency, rate, is_starting, seconds):
    assert period_seconds(latency, rate * MB, is_starting=is_starting) == seconds


def test_a_burst_beside_ignored_requests_does_not_make_all_streams_seem_useless() -> None:
    def period(served_bytes: int) -> Period:
        parts = [Period(1.0, served_bytes, 4.0), Period(1.0, 0, 20.0)]
        return Period(1.0, served_bytes, 24.0, parts=parts)

    window = Window(24, best_speed=100.0).after(period(1600), 24)
    for _ in range(10):
        window = window.after(period(400), 24)
    assert window.streams == 24


def test_streams_that_stayed_idle_are_not_taken_for_useless() -> None:
    window = Window()
    for _ in range(8):
        window = window.after(Period(0.5, int(8 * MB), 4.0), 64)
    assert run(window, lambda streams: streams * 2 * MB, 3).streams == 64
