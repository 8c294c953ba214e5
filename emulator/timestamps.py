"""Formats and parses the timestamps and durations of the Kubernetes API."""

import re
from datetime import UTC, datetime, timedelta

_UNITS = (
    ("ns", "nano", 1e-9),
    ("us|µs|μs", "micro", 1e-6),
    ("ms", "milli", 1e-3),
    ("s", "sec", 1),
    ("m", "min", 60),
    ("h|hr", "hour", 3600),
    ("d", "day", 86_400),
    ("w|wk", "week", 604_800),
)
"""The abbreviations of each unit, the beginning of its name, and its seconds."""
_GO_PART = r"([0-9]+\.?[0-9]*|\.[0-9]+)(ns|[uµμ]s|ms|s|m|h)"


def time(seconds: float) -> str:
    """Return a time with whole seconds, such as 2026-01-01T00:00:00Z."""
    return datetime.fromtimestamp(int(seconds), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def micro_time(seconds: float) -> str:
    """Return a time with microseconds, such as 2026-01-01T00:00:00.000000Z."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def seconds_of(text: str) -> float:
    """Parse a timestamp into seconds since the epoch."""
    return datetime.fromisoformat(text).timestamp()


def go_duration_of(text: str) -> timedelta:
    """Parse a duration as Go writes it, such as -1h2.5m. Raises ValueError."""
    if not re.fullmatch(f"[+-]?(0|(?:{_GO_PART})+)", text):
        raise ValueError(f"invalid duration: {text!r}")
    seconds = sum(_seconds(re.findall(_GO_PART, text)))
    return timedelta(seconds=-seconds if text.startswith("-") else seconds)


def duration_of(text: str) -> timedelta:
    """Parse the format `duration`: Go's, or any text with parts such as `3 days`.

    Raises ValueError.
    """
    try:
        return go_duration_of(text)
    except ValueError:
        parts = _seconds(re.findall(r"([0-9]+)\s*([A-Za-zµ]+)", text))
        if not parts:
            raise
        return timedelta(seconds=sum(parts))


def _seconds(parts: list[tuple[str, str]]) -> list[float]:
    """Return the seconds of each number whose unit is known, up to the 292 years that Go counts."""
    return [
        min(float(number) * seconds, 2**63 / 1e9)
        for number, unit in parts
        for short, name, seconds in _UNITS
        if re.fullmatch(f"{short}|{name}.*", unit.lower())
    ]
