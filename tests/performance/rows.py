"""The rows of the benchmark report, with their limits.

A limit applies to the ratio of our value to the baseline (`peer`), or to our value if there is no
baseline. It must hold on any CPU, so a time is limited only against a baseline from the same round,
and that is never another tool. Rows without a limit are informational.

A comparison with the previous release misses its limit only if every round does. Noise slows single
rounds, whereas a slower build is slower in all of them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, Final

SNAPSHOT: Final = "huggingface_hub.snapshot_download"
XET: Final = "hf_xet"
ARIA2: Final = "aria2c -x8 --checksum=sha-256"
PIPELINE: Final = "curl | tee | openssl dgst -sha256"
CURL: Final = "curl"
PREVIOUS: Final = "the previous release"

_OTHER_TOOLS: Final = ("aria2c", CURL, SNAPSHOT, XET, "rclone", "s5cmd")
_NEAR: Final = 0.04


@dataclass(frozen=True, slots=True)
class MeasuredRow:
    """A row of the benchmark report with the values of its rounds.

    Args:
        their_values: the baseline's values in the same rounds, if there is one.
        by_maximum: whether the worst round counts, and not the median.
    """

    row: Row
    our_values: tuple[float, ...]
    their_values: tuple[float, ...] = ()
    by_maximum: bool = False

    @property
    def ours(self) -> float:
        return max(self.our_values) if self.by_maximum else median(self.our_values)

    @property
    def theirs(self) -> float | None:
        return median(self.their_values) if self.their_values else None

    @property
    def checked_value(self) -> float:
        """Return the value that the limit applies to: ours, or a ratio to the baseline's.

        That is the best round's ratio against the previous release, and otherwise the median.
        """
        if not self.their_values:
            return self.ours
        pairs = zip(self.our_values, self.their_values, strict=True)
        ratios = [our / other for our, other in pairs]
        return min(ratios) if self.row.peer == PREVIOUS else median(ratios)

    @property
    def missed(self) -> bool:
        """Return whether the limit is violated."""
        return self._beyond(margin=0)

    @property
    def doubtful(self) -> bool:
        """Return whether more rounds may change the verdict."""
        if self.row.peer == PREVIOUS:
            return self.missed
        return not self.by_maximum and self._beyond(margin=_NEAR)

    def _beyond(self, *, margin: float) -> bool:
        most, least = self.row.at_most, self.row.at_least
        if most is not None and self.checked_value > most * (1 - margin):
            return True
        return least is not None and self.checked_value < least * (1 + margin)

    def joined(self, later: MeasuredRow | None) -> MeasuredRow:
        """Return this row with the values of later rounds, if there are any."""
        if later is None:
            return self
        return replace(
            self,
            our_values=self.our_values + later.our_values,
            their_values=self.their_values + later.their_values,
        )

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
            "rounds": len(self.our_values),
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
        tracked: whether our value is a time that is steady enough to compare between releases.

    Raises:
        ValueError: the limit would depend on the CPU.
    """

    name: str
    unit: str
    peer: str = ""
    at_most: float | None = None
    at_least: float | None = None
    tracked: bool = False

    def __post_init__(self) -> None:
        if self.at_most is None and self.at_least is None:
            return
        if self.peer.startswith(_OTHER_TOOLS):
            raise ValueError(f"{self.name}: a comparison with another tool may have no limit")
        if not self.peer and self.is_timed:
            raise ValueError(f"{self.name}: limit a time against a baseline from the same round")

    @property
    def is_timed(self) -> bool:
        """Return whether the quantity is a time or a rate, which a busy machine changes."""
        return not {"s", "ms"}.isdisjoint(self.unit.replace("/", " ").split())

    def compare(self, ours: Sequence[float], theirs: Sequence[float]) -> MeasuredRow:
        """Return this row with our value and the baseline's from each round."""
        return MeasuredRow(self, tuple(ours), tuple(theirs))

    def median_of(self, values: Sequence[float]) -> MeasuredRow:
        """Summarize values without a baseline by their median."""
        return MeasuredRow(self, tuple(values))

    def max_of(self, values: Sequence[float]) -> MeasuredRow:
        """Summarize values without a baseline by their maximum."""
        return MeasuredRow(self, tuple(values), by_maximum=True)


PEAK: Final = Row("peak memory of the plugin", "MiB", at_most=256)
PEAK_BY_SIZE: Final = Row(
    "peak memory, a model of 1 GiB", "MiB", "a model of 256 MiB", at_most=1.15
)
CPU: Final = Row(
    "CPU for 2 GiB over http", "CPU s", "only receiving, hashing and writing it", at_most=1.30
)
HASH: Final = Row("resumable SHA-256", "GiB/s", "hashlib", at_least=0.95)
HIT: Final = Row("mount of a hit, p50", "ms", tracked=True)
HIT_P99: Final = Row("mount of a hit, p99", "ms")
HIT_BUSY: Final = Row("mount of a hit while downloading, p99", "ms", "while idle, p99")
HIT_SHARE: Final = Row(HIT_BUSY.name, "ms", "an ordinary Pod's start")
HIT_THROTTLED: Final = Row("mount of a hit beside 150 MiB/s, p99", "ms", "while idle, p99")
HIT_RATE: Final = Row("mounts of hits, 8 at a time", "per s")
RESUME: Final = Row(
    "asked again after kill -9, 2 GiB under way", "MiB", "64 MiB and the ranges ahead", at_most=1
)
FIRST_READ: Final = Row(
    "delivery and a Pod's first read, 2 GiB", "s", "aria2c -x8, sha256sum, read"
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
START: Final = Row("start to ready, 1000 published trees", "s", "10 trees", at_most=2, tracked=True)
