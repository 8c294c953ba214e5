"""Looks at the cache's disk every few seconds, because other programs fill and empty it too.

It has a thread of its own, so that a slow or lost API server cannot delay a collection. A look
costs one `statvfs` unless room is short, and writes nothing unless something has changed.
"""

import logging
from collections.abc import Callable
from math import inf
from typing import Final

from gpustack_delivery.errors import HostError
from gpustack_delivery.node.collector import Collector
from gpustack_delivery.node.resuming import Resumer
from gpustack_delivery.ports import Clock
from gpustack_delivery.redaction import describe_defect
from gpustack_delivery.waiting import BackgroundThread, wait_until

DISK_CHECK_SECONDS: Final = 5.0
"""Half of the ten seconds between two of kubelet's own looks at the disk."""
_log = logging.getLogger(__name__)


class DiskWatch(BackgroundThread):
    """Collects when usage has passed the high watermark, and ends the waits that have room.

    It sleeps while the node has no unused model and nothing waits for room.

    Args:
        usable: says whether the cache works.
        changed: is called when the node's status may be out of date; must not block.
    """

    def __init__(
        self,
        collector: Collector,
        resumer: Resumer,
        clock: Clock,
        *,
        interval_seconds: float,
        usable: Callable[[], bool],
        changed: Callable[[], None],
    ) -> None:
        super().__init__("disk-watch")
        self._collector = collector
        self._resumer = resumer
        self._clock = clock
        self._interval_seconds = interval_seconds
        self._usable = usable
        self._report = changed
        self._due = inf

    def wake(self) -> None:
        """Look within one interval, because a model may have become unused or been refused."""
        with self._changed:
            if self._due == inf:
                self._due = self._clock.monotonic() + self._interval_seconds
                self._changed.notify_all()

    def _run(self) -> None:
        while self._sleep():
            try:
                if not (self._usable() and self._look()):
                    continue
            except HostError as error:  # the reporter finds and reports a failing cache
                _log.debug("the disk was not checked: %s detail=%s", error, error.detail)
            except Exception as error:  # noqa: BLE001 - the thread must keep looking
                _log.error("the check of the disk failed: %s", describe_defect(error))
            self.wake()

    def _sleep(self) -> bool:
        """Wait until a look is due; return False after `stop`."""
        with self._changed:
            wait_until(self._clock, self._changed, lambda: self._stopping or self._due < inf)
            wait_until(self._clock, self._changed, lambda: self._stopping, self._due)
            self._due = inf
            return not self._stopping

    def _look(self) -> bool:
        """Act on the disk's usage, and return whether a later look could find anything to do.

        Rule: NS-GC-01.
        """
        if self._collector.is_due():
            self._collector.collect()
            self._report()
        return self._resumer.review_waits_for_room() or self._collector.has_unused()
