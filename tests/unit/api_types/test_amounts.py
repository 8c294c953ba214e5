"""Parsing and formatting Kubernetes quantities, Go durations and timestamps."""

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpustack_delivery.api_types.duration import parse_duration
from gpustack_delivery.api_types.quantity import format_binary, parse, parse_bytes
from gpustack_delivery.api_types.wire import (
    format_micro_time,
    format_time,
    optional,
    optional_time,
    parse_time,
    present,
)


@pytest.mark.parametrize(
    ("text", "amount"),
    [
        ("0", 0),
        ("1", 1),
        (1, 1),
        ("1k", 1000),
        ("1Ki", 1024),
        ("1.5Gi", 3 * 2**29),
        (".5Ki", 512),
        ("2.", 2),
        ("1e3", 1000),
        ("1E3", 1000),
        ("1E", 10**18),
        ("1Ei", 2**60),
        ("500m", Fraction(1, 2)),
        ("3n", Fraction(3, 10**9)),
        ("7u", Fraction(7, 10**6)),
        ("-1M", -(10**6)),
        ("+1T", 10**12),
    ],
)
def test_every_form_of_quantity_has_its_exact_value(
    text: str | int, amount: Fraction | int
) -> None:
    assert parse(text) == amount


@pytest.mark.parametrize(
    "text", ["", "Gi", "1 Gi", "1gi", "1KiB", "0x1", "1e", "1e9999", "٣", "1" * 65, "1Gi\n", True]
)
def test_an_invalid_quantity_is_rejected_with_an_example(text: str | int) -> None:
    with pytest.raises(ValueError, match="200Gi"):
        parse(text)


def test_bytes_round_up_and_are_never_negative() -> None:
    assert parse_bytes("1500m") == 2
    with pytest.raises(ValueError, match="negative"):
        parse_bytes("-1")


@given(st.integers(0, 2**63 - 1))
def test_binary_format_reads_back(size: int) -> None:
    assert parse_bytes(format_binary(size)) == size


def test_binary_format_is_canonical() -> None:
    """A byte count is written in the largest unit (Ki, Mi, …) that divides it; zero has no unit."""
    assert [format_binary(n) for n in (0, 1000, 1024, 3 * 2**30, 2**60)] == [
        "0",
        "1000",
        "1Ki",
        "3Gi",
        "1Ei",
    ]


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("0", 0),
        ("24h", 86400),
        ("1h30m", 5400),
        ("1.5s", 1.5),
        ("250ms", 0.25),
        ("5us", 5e-6),
        ("5µs", 5e-6),
        ("7ns", 7e-9),
        ("-1m", -60),
        (".5h", 1800),
    ],
)
def test_go_durations_are_parsed(text: str, seconds: float) -> None:
    assert parse_duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize(
    "text", ["", "1", "h", "1d", "1h 30m", "1h\n", "9999999h", "1" * 63 + "hh"]
)
def test_invalid_durations_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"duration|longer"):
        parse_duration(text)


def test_times_have_whole_seconds_and_need_a_zone() -> None:
    assert format_time(1790316000.9) == "2026-09-25T06:00:00Z"
    assert format_micro_time(1790316000.25) == "2026-09-25T06:00:00.250000Z"
    assert parse_time("2026-09-25T08:00:00+02:00") == 1790316000
    assert optional_time(None) is None
    assert optional_time("1970-01-01T00:00:01Z") == 1
    assert optional(format_time, None) is None
    assert optional(format_time, 1) == "1970-01-01T00:00:01Z"
    with pytest.raises(ValueError, match="no zone"):
        parse_time("2026-09-25T08:00:00")


def test_present_drops_empty_members() -> None:
    assert present({"zero": 0, "no": False, "text": "", "list": [], "map": {}, "one": 1}) == {
        "one": 1
    }
