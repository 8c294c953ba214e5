"""Plans a run on a cluster: each test's part, its lane, and how long it waits.

A part is one run of pytest, and a lane is one of its parallel processes. A test's markers choose
both. Its waits are the constants that it passes to `advance` and `stay_idle`.
"""

import heapq
import json
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import Final

import pytest
from xdist.scheduler import LoadScopeScheduling  # type: ignore[import-untyped]  # no stubs

from spec_tests import judging
from spec_tests.targets.cluster.node import NEEDS_EMULATOR, NO_NODE_ACCESS
from spec_tests.targets.real_time import refusal, steps

SLOTS: Final = "CONFORMANCE_SLOTS"
"""The environment variable that names a folder which the processes of a run share."""
PLUGIN: Final = "plugin"
WORKER: Final = "worker"
WAITS: Final = "worker-waits"
"""The part of a run with the worker's tests marked `OVERLAPS`. `--part worker` includes it."""
PARTS: Final = (PLUGIN, WAITS, WORKER)
"""The parts of a privileged run, in their order."""
IN_LANES: Final = {PLUGIN, WAITS}
REAL_SECONDS: Final = 901
"""The longest wait that a privileged run allows by default."""
_WORK_SECONDS: Final = {PLUGIN: 20, WAITS: 20, WORKER: 5}
"""How long a test takes without its waits, on two cores."""
_STARTS_AT_ONCE: Final = 4


class Lane(StrEnum):
    """A group of plugin tests that run serially, as they share kubelet or peer discovery.

    Tests in `ANY` need neither, and run in parallel.
    """

    ANY = ""
    KUBELET = "kubelet"
    PEERS = "peers"


@dataclass(frozen=True, slots=True)
class Planned:
    """The plan for one test. `refusal` says why it cannot run, and is empty if it can."""

    part: str
    lane: Lane
    wait_seconds: float
    refusal: str


PLANNED: Final = pytest.StashKey[Planned]()


def plan(items: Sequence[pytest.Function], real_seconds: float) -> None:
    """Store each test's plan in its stash, under `PLANNED`."""
    for item in items:
        part = _part(item)
        waits = list(steps(item.function, real_seconds))
        reason = _refusal(item, waits, real_seconds)
        seconds: float = 0
        if not reason:
            # A test ends at the first wait that is too long.
            seconds = sum(takewhile(lambda wait: wait <= real_seconds, waits))
        item.stash[PLANNED] = Planned(part, _lane(item, part), seconds, reason)


def _part(item: pytest.Item) -> str:
    if item.get_closest_marker("overlaps"):
        return WAITS
    if item.get_closest_marker("worker"):
        return WORKER
    return PLUGIN


def _lane(item: pytest.Item, part: str) -> Lane:
    if part != PLUGIN:
        return Lane.ANY
    if item.get_closest_marker("kubelet"):
        return Lane.KUBELET
    if item.get_closest_marker("peers"):
        return Lane.PEERS
    return Lane.ANY


def _refusal(item: pytest.Function, waits: Sequence[float], real_seconds: float) -> str:
    """Return why a test cannot run on a cluster, or "" if it can."""
    if item.get_closest_marker("emulator_only"):
        return NEEDS_EMULATOR
    if item.get_closest_marker("installed_disk"):
        return NO_NODE_ACCESS
    if judging.last_blocks(item.function):
        return ""  # Its first blocks may judge rules that need no long wait.
    return refusal(waits, real_seconds)


def spread(items: list[pytest.Item], part: str, lanes: int) -> None:
    """Order tests for pytest-xdist, so that the longest waits all begin at once."""
    ours = [item for item in items if item.stash[PLANNED].part == part]
    lane_of_test = {item.nodeid: item.stash[PLANNED].lane for item in ours}
    _lanes_file().write_text(json.dumps(lane_of_test), "utf-8")
    items.sort(key=lambda item: -_seconds(item, part))
    # Each lane is handed its second test with its first: let that be one that takes no time.
    start_of_shortest = max(lanes, len(items) - lanes)
    items[lanes:] = items[start_of_shortest:] + items[lanes:start_of_shortest]


class LaneScheduling(LoadScopeScheduling):  # type: ignore[misc]  # pytest-xdist is untyped
    """Hands all tests of a `Lane` to one process, and the others out one by one."""

    def __init__(self, config: pytest.Config, log: object) -> None:
        # If pytest-xdist ignored our override, the tests of a lane would disturb each other.
        if not hasattr(LoadScopeScheduling, "_split_scope"):
            raise pytest.UsageError("this pytest-xdist is not supported: install version 3.8")
        super().__init__(config, log)

    @cached_property
    def _lanes(self) -> dict[str, str]:
        return dict(json.loads(_lanes_file().read_text("utf-8")))

    def _split_scope(self, nodeid: str) -> str:
        return self._lanes.get(nodeid) or nodeid


def _lanes_file() -> Path:
    """Return the file in which the test processes tell the scheduler each test's `Lane`."""
    return Path(os.environ[SLOTS], "lanes.json")


def count_file(folder: Path, part: str) -> Path:
    """Return the file in which `--estimate` stores how many tests a part of the run has."""
    return folder / f"tests-of-{part}"


def note_count(items: Sequence[pytest.Item], part: str) -> int:
    """Count the tests in one part of the run; store the number in `count_file` and return it."""
    count = sum(part in {item.stash[PLANNED].part, ""} for item in items)
    count_file(Path(os.environ[SLOTS]), part).write_text(str(count), "utf-8")
    return count


def _seconds(item: pytest.Item, part: str) -> float:
    planned = item.stash[PLANNED]
    if planned.refusal or part not in {planned.part, ""}:
        return 0
    return planned.wait_seconds + _WORK_SECONDS[part or WORKER]


def minutes(items: Sequence[pytest.Item], part: str, lanes: int) -> int:
    """Estimate the minutes that one part of a run takes in `lanes` parallel processes.

    The part "" is the whole of an unprivileged run.
    """
    if part not in IN_LANES:
        return round(sum(_seconds(item, part) for item in items) / 60) + 1
    units: Counter[object] = Counter()
    for item in items:
        units[item.stash[PLANNED].lane or item] += round(_seconds(item, part))
    ends = [0] * lanes
    for seconds in sorted(units.values(), reverse=True):
        heapq.heappushpop(ends, ends[0] + seconds)
    running = [item for item in items if _seconds(item, part) > 0]
    work = len(running) * _WORK_SECONDS[part]
    return round(max(*ends, work / _STARTS_AT_ONCE) / 60) + 3
