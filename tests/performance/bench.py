"""Options and helpers shared by all measurements."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Bench:
    """One benchmark run.

    Args:
        folder: holds both the served and the downloaded files.
        rounds: repetitions of each comparison.
        scale: shrinks large files for a quick, inconclusive run.
        log: prints a progress line.
        host_network: runs calls in the host's network namespace, which a testbed leaves.
    """

    folder: Path
    rounds: int
    scale: float
    log: Callable[[str], None]
    host_network: Executor

    @contextmanager
    def scratch(self) -> Iterator[Path]:
        """Yield a temporary directory."""
        with tempfile.TemporaryDirectory(dir=self.folder) as folder:
            yield Path(folder)

    def each(self, what: str) -> Iterator[int]:
        """Yield the round numbers, printing progress."""
        for number in range(self.rounds):
            self.log(f"{what}: round {number + 1} of {self.rounds}")
            yield number
