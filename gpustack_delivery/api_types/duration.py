"""Durations as Go writes them: `24h`, `1h30m`, `1.5s`, `250ms`.

>>> parse_duration("1h30m")
5400.0
"""

import re
from typing import Final

_UNITS: Final = {
    "ns": 1e-9,
    "us": 1e-6,
    "\N{MICRO SIGN}s": 1e-6,
    "\N{GREEK SMALL LETTER MU}s": 1e-6,
    "ms": 1e-3,
    "s": 1.0,
    "m": 60.0,
    "h": 3600.0,
}
_NUMBER: Final = r"(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)"
_UNIT: Final = "|".join(sorted(_UNITS, key=len, reverse=True))
_DURATION: Final = re.compile(rf"[+-]?(?:0|(?:{_NUMBER}(?:{_UNIT}))+)")
_PART: Final = re.compile(rf"({_NUMBER})({_UNIT})")
# Go counts nanoseconds in 63 bits.
_MAX_SECONDS: Final = (2**63 - 1) / 1e9
_MAX_LENGTH: Final = 64


def parse_duration(text: str) -> float:
    """Return a duration in seconds.

    Raises:
        ValueError: the text is not a duration, or exceeds Go's range.
    """
    if len(text) > _MAX_LENGTH or not _DURATION.fullmatch(text):
        raise ValueError(f"{text[:_MAX_LENGTH]!r} is not a duration such as 24h or 1h30m")
    seconds = sum(float(number) * _UNITS[unit] for number, unit in _PART.findall(text))
    if seconds > _MAX_SECONDS:
        raise ValueError(f"{text!r} is longer than 292 years")
    if text.startswith("-"):
        return -seconds
    return seconds
