"""Whether a download fits on the disk, and how kubelet's disk thresholds cap the watermarks."""

import pytest

from gpustack_delivery.api_types.node_store import KubeletThresholds, Watermarks
from gpustack_delivery.decisions.node.capacity import (
    effective,
    fits,
    used_percent,
)
from gpustack_delivery.ports import FilesystemUsage

GIB = 2**30


def test_a_boundary_met_exactly_fits_and_one_byte_more_does_not() -> None:
    usage = FilesystemUsage(total_bytes=1000, used_bytes=700)
    assert fits(usage, 100, 80)
    assert not fits(usage, 101, 80)


def test_nothing_fits_on_a_filesystem_without_a_size() -> None:
    """A size of zero from statfs does not mean unlimited."""
    assert not fits(FilesystemUsage(0, 0), 0, 80)


@pytest.mark.parametrize(
    ("used", "total", "percent"),
    [(42, 100, 40), (45, 100, 45), (449, 1000, 40), (100, 100, 100), (0, 100, 0), (5, 0, 0)],
)
def test_usage_is_reported_in_steps_of_five(used: int, total: int, percent: int) -> None:
    assert used_percent(FilesystemUsage(total, used)) == percent


@pytest.mark.parametrize(
    ("thresholds", "cap"),
    [
        (None, 80),
        (KubeletThresholds(), 80),
        (KubeletThresholds("10%", "", 85), 80),
        (KubeletThresholds("5%", "8%", 90), 85),
        (KubeletThresholds("200Gi", "1%", 99), 75),
        (KubeletThresholds(image_gc_high_percent=70), 65),
        (KubeletThresholds("30%", "", 95), 65),
        (KubeletThresholds("2000Gi"), 2),
        (KubeletThresholds(image_gc_high_percent=0), 2),
        (KubeletThresholds("9.1%", "1%", 99), 85),
        (KubeletThresholds("nonsense"), 80),
        (KubeletThresholds("-5%"), 80),
        (KubeletThresholds("101%"), 80),
        (KubeletThresholds("-1Gi"), 80),
    ],
)
def test_the_cap_stays_below_kubelets_lowest_threshold(
    thresholds: KubeletThresholds | None, cap: int
) -> None:
    """The high watermark is capped 5 points below where kubelet frees disk, but not below 2%."""
    capped = effective(Watermarks(95, 1), thresholds, 1000 * GIB)
    assert capped.watermarks.high_percent == cap
    assert f"capped at {cap}%" in capped.note


@pytest.mark.parametrize(
    ("configured", "expected"),
    [((95, 90), (80, 79)), ((90, 85), (80, 79)), ((75, 60), (75, 60)), ((85, 60), (80, 60))],
)
def test_the_low_watermark_is_lowered_with_the_high_one(
    configured: tuple[int, int], expected: tuple[int, int]
) -> None:
    result = effective(Watermarks(*configured), KubeletThresholds("10%", "15%", 85), 1000 * GIB)
    assert result.watermarks == Watermarks(*expected)


def test_uncapped_watermarks_need_no_note() -> None:
    assert effective(Watermarks(75, 60), KubeletThresholds(), 1000 * GIB).note == ""


@pytest.mark.parametrize(
    ("thresholds", "expected"),
    [
        (None, "never read"),
        (KubeletThresholds("nonsense"), "nodefs.available"),
        (KubeletThresholds("", "nonsense"), "imagefs.available"),
        (KubeletThresholds("99%"), "no room"),
    ],
)
def test_assumptions_are_reported_even_without_a_cap(
    thresholds: KubeletThresholds | None, expected: str
) -> None:
    """The status note mentions kubelet thresholds that are unknown, invalid or leave no room."""
    assert expected in effective(Watermarks(2, 1), thresholds, 1000 * GIB).note


def test_a_quantity_falls_back_to_the_default_without_a_filesystem_size() -> None:
    assert effective(Watermarks(95, 90), KubeletThresholds("1Gi"), 0).watermarks.high_percent == 80


def test_a_disabled_signal_caps_nothing() -> None:
    """A kubelet eviction threshold of 100% means that the signal is disabled."""
    disabled = KubeletThresholds("100%", "100%", 100)
    assert effective(Watermarks(80, 70), disabled, 100 * GIB).watermarks == Watermarks(80, 70)
