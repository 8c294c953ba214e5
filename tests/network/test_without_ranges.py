"""Network faults stay within time and traffic limits if the source ignores HTTP Range headers."""

import pytest

from gpustack_delivery.download.source import Body
from tests.network.faults import WITHOUT_RANGES, Cost, Way
from tests.unit.download.harness import (
    PIECE,
    EngineHarness,
    MemorySource,
    MemoryStream,
    entry,
    pattern,
)

SPEED = 8 * PIECE
FILES = {"large": pattern(10 * SPEED), "small": pattern(2 * SPEED, 1)}
LINK_SPEED = 100e6  # of the link on which `Fault.crawl_rate` counts
STEP_SECONDS = 0.5
SLACK_SECONDS = 3  # the clock moves in steps, and a retry's pause is random


class Mirror(MemorySource):
    """A download source that ignores Range, and injects `fault` once into the file `large`."""

    def __init__(self, clock, fault):
        super().__init__(clock, FILES, name="", bytes_per_second=SPEED)
        self.ranges = False
        self.fault = fault

    def open(self, wanted):
        if wanted.entry.path != "large" or self.fault is None:
            return super().open(wanted)
        fault, self.fault = self.fault, None
        self.open_now.append(wanted)
        return Body(FaultyStream(self, wanted, fault), whole=True)


class FaultyStream(MemoryStream):
    def __init__(self, source, wanted, fault):
        super().__init__(source, wanted)
        self._fault, self._began = fault, source.clock.monotonic()

    def _way(self):
        return self._fault.way_at(self._source.clock.monotonic() - self._began)

    def read_into(self, view):
        while self._way() is Way.DROPPED:
            self.pause(STEP_SECONDS)
        if self._way() is Way.CRAWLING:
            self.pause(STEP_SECONDS)
            view = view[: int(SPEED * STEP_SECONDS * self._fault.crawl_rate / LINK_SPEED)]
        return super().read_into(view)


def download(folder, fault):
    engine = EngineHarness(folder)
    mirror, began = Mirror(engine.clock, fault), engine.clock.monotonic()
    engine.origin = lambda: mirror
    engine.fetch(*(entry(path, content) for path, content in FILES.items()))
    assert engine.files == FILES
    copies = (mirror.sent_bytes - len(FILES["small"])) / len(FILES["large"])
    return Cost(engine.clock.monotonic() - began, copies)


@pytest.mark.parametrize("row", WITHOUT_RANGES)
def test_a_fault_costs_no_more_than_waiting_for_it(tmp_path, row):
    fault, most = WITHOUT_RANGES[row]
    cost = download(tmp_path, fault)
    assert cost.copies <= most.copies
    assert cost.seconds <= most.seconds + SLACK_SECONDS
