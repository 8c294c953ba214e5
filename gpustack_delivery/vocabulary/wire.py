"""JSON helpers for optional fields and timestamps.

`present` omits empty fields like Go's `omitempty`. `overlay` also preserves unknown fields, so that
an older writer does not drop those of a newer schema.

Times are seconds since the epoch, UTC, and travel as RFC 3339.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Final, TypeVar

from gpustack_delivery.vocabulary.resources import Json

_Value = TypeVar("_Value")
_Result = TypeVar("_Result")
_MAX_VALUES: Final = 600_000
"""The signature of a model with the most files has about 400,000 values."""


def parse_untrusted(content: bytes) -> Any:
    """Parse JSON that a tenant has written, in bounded memory.

    An empty object takes 3 bytes as text and over 70 in memory, so a limit on size is not enough.

    Raises:
        ValueError: it is no JSON, or has too many values.
        RecursionError: it is nested too deeply.
    """
    values = sum(content.count(mark) for mark in (b",", b"[", b"{"))
    if values > _MAX_VALUES:
        raise ValueError(f"it has more than {_MAX_VALUES:,} values")
    return json.loads(content)


def optional(convert: Callable[[_Value], _Result], value: _Value | None) -> _Result | None:
    """Convert the value of an optional field, or return None if the field is absent."""
    if value is None:
        return None
    return convert(value)


def present(fields: Mapping[str, object]) -> Json:
    """Drop the fields that are None, False, 0 or empty."""
    return {key: value for key, value in fields.items() if value}


def overlay(stored: Mapping[str, object], fields: Mapping[str, object]) -> Json:
    """Return `stored` updated with `fields`.

    Args:
        stored: the object's part as the server holds it; members that `fields` does not name
            survive.
        fields: every member we know, empty ones included: an empty one removes the stored one.
    """
    unknown = {key: value for key, value in stored.items() if key not in fields}
    return unknown | present(fields)


def format_time(seconds: float) -> str:
    """Format a time as RFC 3339 in UTC, in whole seconds: `2026-09-25T06:00:00Z`."""
    return datetime.fromtimestamp(int(seconds), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def format_micro_time(seconds: float) -> str:
    """Return a time as Leases and Events write it: `2026-09-25T06:00:00.000000Z`."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def parse_time(text: str) -> float:
    """Return the seconds of an RFC 3339 time.

    Raises:
        ValueError: the text is not a time with its zone.
    """
    time = datetime.fromisoformat(text)
    if time.tzinfo is None:
        raise ValueError(f"the time {text!r} has no zone")
    return time.timestamp()


def optional_time(text: object) -> float | None:
    """Return the seconds of a time from the wire, or None for one that is absent."""
    return parse_time(str(text)) if text else None


def write_optional_time(seconds: float | None) -> str | None:
    """Return the wire form of a time that may be absent."""
    return optional(format_time, seconds)
