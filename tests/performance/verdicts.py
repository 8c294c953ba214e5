"""Repeats a measurement until its limits are decided, and compares it with an earlier release."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count
from typing import Final

from tests.performance.bench import Bench
from tests.performance.builds import Build
from tests.performance.rows import PREVIOUS, MeasuredRow, Row

MOST_SLOWDOWN: Final = 1.25
FURTHER_ROUNDS: Final = 2
SLOWER_ROUNDS: Final = 5
"""In how many rounds, at least, a time has to be beyond `MOST_SLOWDOWN` before it fails."""

Measurement = Callable[[Bench], list[MeasuredRow]]


def decide(measure: Measurement, bench: Bench, previous: Build | None) -> list[MeasuredRow]:
    """Run a measurement, and add rounds while a row is near or beyond its limit.

    Args:
        previous: a release whose plugin is measured in each round too. Other tools then are not.
    """
    once = replace(bench, rounds=1, other_tools=False)

    def one_round(number: int) -> list[MeasuredRow]:
        if previous is None:
            return measure(once)
        return _beside(previous, measure, once, previous_first=bool(number % 2))

    if previous is None:
        rows = measure(bench)
    else:
        rows = one_round(0)
        for number in range(1, bench.rounds):
            rows = _joined(rows, one_round(number))
    for number in count(bench.rounds):
        doubtful = [
            found for found in rows if found.doubtful and number < _most_rounds(found.row, bench)
        ]
        if not doubtful:
            break
        for found in doubtful:
            what = " / ".join(filter(None, (found.row.name, found.row.peer)))
            bench.log(f"one more round, because {what} is {found.checked_value:.2f}")
        rows = _joined(rows, one_round(number))
    return rows


def for_a_release(measure: Measurement) -> Measurement:
    """Return a measurement whose times have no limit but the previous release's.

    Counts and bytes keep their limits. A time's bound from the same round is too noisy for a gate.
    """

    def without_limit(found: MeasuredRow) -> MeasuredRow:
        return replace(found, row=replace(found.row, at_most=None, at_least=None))

    return lambda bench: [without_limit(one) if one.row.is_timed else one for one in measure(bench)]


def _most_rounds(row: Row, bench: Bench) -> int:
    if row.peer == PREVIOUS:
        return SLOWER_ROUNDS
    return bench.rounds + FURTHER_ROUNDS


def _beside(
    previous: Build, measure: Measurement, bench: Bench, *, previous_first: bool
) -> list[MeasuredRow]:
    """Return one round's rows, and a comparison with the earlier release for each tracked one."""
    earlier = replace(bench, build=previous)
    theirs = measure(earlier) if previous_first else []
    ours = measure(bench)
    tracked = [found for found in ours if found.row.tracked]
    if tracked and not previous_first:
        theirs = measure(earlier)
    before = {found.row.name: found.our_values for found in theirs if found.row.tracked}
    for found in tracked:
        row = Row(found.row.name, found.row.unit, PREVIOUS, at_most=MOST_SLOWDOWN)
        ours.append(row.compare(found.our_values, before[row.name]))
    return ours


def _joined(rows: Sequence[MeasuredRow], later: Sequence[MeasuredRow]) -> list[MeasuredRow]:
    """Return rows with the values of later rounds added, where those have the same row."""
    added = {(found.row.name, found.row.peer): found for found in later}
    return [found.joined(added.get((found.row.name, found.row.peer))) for found in rows]
