"""The rows of the benchmark report, with their limits.

A limit applies to the ratio of our value to the baseline (`peer`), or to our value if there is no
baseline. Rows without a limit are informational.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any, Final


@dataclass(frozen=True, slots=True)
class MeasuredRow:
    """A row of the benchmark report with its measured values.

    Args:
        ours, theirs: medians over the rounds; `theirs` is None without a baseline.
        checked_value: the value that the limit applies to.
    """

    row: Row
    ours: float
    theirs: float | None
    checked_value: float
    rounds: int

    @property
    def missed(self) -> bool:
        """Return whether the limit is violated."""
        row = self.row
        too_high = row.at_most is not None and self.checked_value > row.at_most
        return too_high or (row.at_least is not None and self.checked_value < row.at_least)

    def to_wire(self) -> dict[str, Any]:
        return {
            "row": self.row.name,
            "peer": self.row.peer,
            "unit": self.row.unit,
            "ours": self.ours,
            "theirs": self.theirs,
            "judged": self.checked_value,
            "atMost": self.row.at_most,
            "atLeast": self.row.at_least,
            "rounds": self.rounds,
            "ok": not self.missed,
        }


@dataclass(frozen=True, slots=True)
class Row:
    """The definition of a row in the benchmark report: a quantity, its baseline and its limits.

    Args:
        name: the measured quantity.
        unit: the unit of both values.
        peer: the baseline's name, or "".
        at_most, at_least: limits on the ratio, or on our value without a baseline.
    """

    name: str
    unit: str
    peer: str = ""
    at_most: float | None = None
    at_least: float | None = None

    def compare(self, ours: Sequence[float], theirs: Sequence[float]) -> MeasuredRow:
        """Return this row with the median of each round's ratio of our value to the baseline's."""
        ratio = median(our / other for our, other in zip(ours, theirs, strict=True))
        return MeasuredRow(self, median(ours), median(theirs), ratio, len(ours))

    def median_of(self, values: Sequence[float]) -> MeasuredRow:
        """Summarize values without a baseline by their median."""
        found = median(values)
        return MeasuredRow(self, found, None, found, len(values))

    def max_of(self, values: Sequence[float]) -> MeasuredRow:
        """Summarize values without a baseline by their maximum."""
        found = max(values)
        return MeasuredRow(self, found, None, found, len(values))


SNAPSHOT: Final = "huggingface_hub.snapshot_download"
ARIA2: Final = "aria2c -x8 --checksum=sha-256"
PIPELINE: Final = "curl | tee | openssl dgst -sha256"
CURL: Final = "curl"

PEAK: Final = Row("peak memory of the plugin", "MiB", at_most=256)
PEAK_BY_SIZE: Final = Row(
    "peak memory, a model of 1 GiB", "MiB", "a model of 256 MiB", at_most=1.15
)
CPU: Final = Row(
    "CPU for 2 GiB over http", "CPU s", "only receiving, hashing and writing it", at_most=1.30
)
HASH: Final = Row("resumable SHA-256", "GiB/s", "hashlib", at_least=0.95)
HIT: Final = Row("mount of a hit, p50", "ms", at_most=5)
HIT_P99: Final = Row("mount of a hit, p99", "ms")
HIT_BUSY: Final = Row("mount of a hit while downloading, p99", "ms", "while idle, p99")
HIT_SHARE: Final = Row(HIT_BUSY.name, "ms", "an ordinary Pod's start")
HIT_THROTTLED: Final = Row("mount of a hit beside 150 MiB/s, p99", "ms", "while idle, p99")
HIT_RATE: Final = Row("mounts of hits, 8 at a time", "per s")
RESUME: Final = Row(
    "asked again after kill -9, 2 GiB under way", "MiB", "64 MiB and the ranges ahead", at_most=1
)
FIRST_READ: Final = Row(
    "delivery and a Pod's first read, 2 GiB", "s", "aria2c -x8, sha256sum, read", at_most=0.8
)
REVISION: Final = Row("a revision with one other small file, 2 GiB", "s", "the first")
REVISION_SENT: Final = Row(f"{REVISION.name}: sent by the hub", "MiB", "the first")
POD: Final = Row("Pod created to running minus its download, p50", "s")
POD_P95: Final = Row("Pod created to running minus its download, p95", "s")
POD_BASELINE: Final = Row("Pod without a volume, created to running", "s")
POD_DELETED: Final = Row("a deleted Pod that was waiting is gone", "s")
_LONGER: Final = "the longer of pull and download"
POD_EARLY: Final = Row(
    "Pod start with a slow registry and hub, pull-early", "s", _LONGER, at_most=1.25
)
POD_SERIAL: Final = Row("Pod start with a slow registry and hub, no label", "s", _LONGER)
START: Final = Row("start to ready, 1000 published trees", "s", "10 trees", at_most=2)
