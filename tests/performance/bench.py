"""Options and helpers shared by all measurements."""

import math
import random
import tempfile
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tests.performance.builds import Build

OURS: Final = "ours"
OUTLIER_FACTOR: Final = 2
"""A baseline run this many times slower than usual is repeated, since it would flatter us."""
_NOISE_SECONDS: Final = 1.0  # the shortest runs vary by that factor on a quiet machine too


class Disturbed(Exception):
    """A baseline stayed several times slower than usual, so the comparison says nothing."""


@dataclass(frozen=True, slots=True)
class Bench:
    """The options and shared state of one benchmark run.

    Args:
        folder: holds both the served and the downloaded files.
        rounds: repetitions of each comparison.
        scale: shrinks large files for a quick, inconclusive run.
        log: prints a progress line.
        host_network: runs calls in the host's network namespace, which a testbed leaves.
        build: the plugin that is measured.
        other_tools: whether other download clients are measured beside it.
        omitted: what could not be measured on this machine, and why.
    """

    folder: Path
    rounds: int
    scale: float
    log: Callable[[str], None]
    host_network: Executor
    build: Build
    other_tools: bool = True
    omitted: list[str] = field(default_factory=list)

    def not_run(self, reason: str) -> None:
        """Log and record why a measurement or one of its baselines is skipped."""
        self.log(f"not run: {reason}")
        self.omitted.append(reason)

    @contextmanager
    def scratch(self) -> Iterator[Path]:
        """Yield a temporary folder."""
        with tempfile.TemporaryDirectory(dir=self.folder) as folder:
            yield Path(folder)

    def each(self, what: str) -> Iterator[int]:
        """Yield the round numbers, printing progress."""
        for number in range(self.rounds):
            self.log(f"{what}: round {number + 1} of {self.rounds}")
            yield number

    def compare[Run](
        self,
        what: str,
        sides: Mapping[str, Callable[[], Run]],
        *,
        seconds_of: Callable[[Run], float] = float,
        links_seconds: float = math.inf,
    ) -> dict[str, list[Run]]:
        """Call each contender in `sides` once per round, in random order; return their results.

        A round in which a baseline took over twice its usual time is replaced by a new one. Its
        usual time is that of its fastest round, or `links_seconds` if less. `OURS` is never
        a reason to repeat.

        Raises:
            Disturbed: as many repetitions as there are rounds were not enough.
        """

        def one_round() -> dict[str, Run]:
            return {side: sides[side]() for side in random.sample(list(sides), k=len(sides))}

        # With shrunken files the latency decides, and not the links.
        least = links_seconds if self.scale == 1 else math.inf
        rounds, repetitions = [one_round() for _ in self.each(what)], 0
        while outlier := _outlier(
            {side: [seconds_of(each[side]) for each in rounds] for side in sides if side != OURS},
            least,
        ):
            number, why = outlier
            if repetitions == self.rounds:
                raise Disturbed(f"{why}, after {repetitions} repeated rounds")
            self.log(f"{what}: {why}; repeating round {number + 1}")
            rounds[number] = one_round()
            repetitions += 1
        return {side: [each[side] for each in rounds] for side in sides}


def _outlier(peers: Mapping[str, list[float]], least: float) -> tuple[int, str] | None:
    """Return the index of a round with an unusually slow baseline and a message, or None."""
    for peer, times in peers.items():
        usual, worst = min(least, *times), max(times)
        if worst > max(OUTLIER_FACTOR * usual, usual + _NOISE_SECONDS):
            return times.index(worst), f"{peer} took {worst:.1f} s where {usual:.1f} s are possible"
    return None
