"""Detects that the cache's filesystem hangs. A thread that is blocked on it cannot report that.

Slow work alone is no evidence of a hang: the watched thread may be deleting a large model, or
waiting for the API server. So while one piece of work lasts, the watchdog probes the filesystem
from a separate thread every 15 seconds. It reports a hang only if a probe has not returned for a
minute.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from gpustack_delivery.errors import HostError, KubeError
from gpustack_delivery.host.threads import start
from gpustack_delivery.ports import Clock
from gpustack_delivery.waiting import BackgroundThread, wait_until

_PROBE_SECONDS: Final = 15.0
_SILENT_INTERVALS: Final = 4
_log = logging.getLogger(__name__)


class Watchdog(BackgroundThread):
    """Probes the cache's filesystem while another thread's work takes long, and reports a hang.

    `_changed` guards `_work`, a token that identifies the current `watching` block. Neither
    callback runs under that lock.

    Args:
        probe: accesses the filesystem. Returning and raising `HostError` both count as a response.
        hangs: is called repeatedly while a probe is blocked. It must not access the filesystem.
    """

    def __init__(self, clock: Clock, probe: Callable[[], None], hangs: Callable[[], None]) -> None:
        super().__init__("watchdog")
        self._clock = clock
        self._probe = probe
        self._hangs = hangs
        self._work: object | None = None

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Have the filesystem probed for a hang every 15 seconds while this block runs."""
        self._set_work(object())
        try:
            yield
        finally:
            self._set_work(None)

    def _set_work(self, work: object | None) -> None:
        with self._changed:
            self._work = work
            self._changed.notify_all()

    def _run(self) -> None:
        while True:
            with self._changed:
                wait_until(self._clock, self._changed, lambda: self._stopping or bool(self._work))
                if self._stopping:
                    return
                work = self._work
            self._watch(work)

    def _watch(self, work: object) -> None:
        """Probe the filesystem until `work` ends, and report a probe that blocks for a minute."""
        prober = None
        silent = 0
        while self._lasts(work):
            if prober is not None and prober.is_alive():
                silent += 1
            else:
                silent = 0
            if silent == _SILENT_INTERVALS:
                _log.error("the cache's filesystem hangs")
            try:
                if not silent:
                    prober = threading.Thread(target=self._ask, name="watchdog:probe", daemon=True)
                    start(prober)
                elif silent >= _SILENT_INTERVALS:
                    self._hangs()
            except (KubeError, HostError) as error:
                _log.warning("the watchdog will try again: %s detail=%s", error, error.detail)

    def _lasts(self, work: object) -> bool:
        """Wait one probe interval; return whether the `watching` block of `work` still runs."""

        def ended() -> bool:
            return self._stopping or self._work is not work

        with self._changed:
            until = self._clock.monotonic() + _PROBE_SECONDS
            return not wait_until(self._clock, self._changed, ended, until)

    def _ask(self) -> None:
        with suppress(HostError):  # an error is not a hang, and the watched thread reports it
            self._probe()
