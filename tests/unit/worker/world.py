"""The former place of `SteppedClock`."""

from tests.unit.fakes import SteppedClock

__all__ = ["SteppedClock"]
