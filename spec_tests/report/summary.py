"""A run in a few lines: how many rules of each level passed, and why others were not tried."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from spec_tests.levels import LEVELS, level_of
from spec_tests.report.verdicts import SuiteRun, Verdict

PASSING: Final = {"passed", "passed-in-part"}
NOT_TRIED: Final = {"unsupported", "untested"}


def by_level(verdicts: Mapping[str, str]) -> Mapping[str, str]:
    """Return the passed rules of each tested level, as `38 of 40`."""
    shares = {}
    for name in LEVELS:
        found = [verdict for rule, verdict in verdicts.items() if level_of(rule) == name]
        passed, tried = (sum(v in of for v in found) for of in (PASSING, set(found) - NOT_TRIED))
        if tried:
            rest = "" if tried == len(found) else f" tried, of {len(found)}"
            shares[name] = f"{passed} of {tried}{rest}"
    return shares


def unsupported_reasons(run: SuiteRun) -> list[tuple[str, int]]:
    """Return the reasons for which rules could not be tried, the commonest first."""
    return Counter(
        result.reason for result in run.rules if result.verdict is Verdict.UNSUPPORTED
    ).most_common()
