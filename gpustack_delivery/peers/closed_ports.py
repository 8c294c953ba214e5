"""Finds out whether a peer's port is closed to this node, so that `doctor` can name it.

A node that cannot reach its peers uses the origin, and nothing else would show the problem. A
request without a response is no evidence by itself, since this node may have aborted it. So a
background thread tests that port, and repeats the test every minute while it fails. The result
never affects a download.
"""

from collections.abc import Callable, Sequence
from typing import Final
from urllib.parse import urlsplit

from gpustack_delivery.host.threads import in_parallel
from gpustack_delivery.net.connecting import open_connection
from gpustack_delivery.net.open_requests import OpenRequests
from gpustack_delivery.net.transport import tls_context
from gpustack_delivery.ports import Clock
from gpustack_delivery.waiting import BackgroundThread, wait_until

SAMPLE: Final = 8
"""The most ports that are tested at a time."""
RETEST_SECONDS: Final = 60.0
REMEMBER_SECONDS: Final = 3600.0
"""For how long after a failed request its port is tested. The Pod may be gone for good."""
_HANDSHAKE_SECONDS: Final = 5.0


def closed_among(addresses: Sequence[str], requests: OpenRequests) -> list[str]:
    """Return each `host:port` that completes no TLS handshake. `requests` can abort the tests.

    A TCP connection would prove too little, because a mesh's proxy accepts one for any port.
    """
    context = tls_context(None, verify=False)  # no request is sent, so anybody may answer

    def is_closed(address: str) -> bool:
        host, _, port = address.rpartition(":")
        try:
            with requests.open_request():
                connection, _ = open_connection((host, int(port)), _HANDSHAKE_SECONDS, ())
                with connection, context.wrap_socket(connection):
                    return False
        except OSError:
            return True

    results = in_parallel(is_closed, addresses, threads=SAMPLE)
    return [address for address, closed in zip(addresses, results, strict=True) if closed]


class ClosedPorts(BackgroundThread):
    """Tests the ports of the peers that have most recently left a request unanswered.

    `_changed` guards `_failed_at`, and is not held during a test. Any thread may read `addresses`.

    Args:
        report: is called after `addresses` has changed.
    """

    def __init__(self, clock: Clock, report: Callable[[], None]) -> None:
        super().__init__("closed-ports")
        self.addresses: tuple[str, ...] = ()
        self._clock = clock
        self._report = report
        self._requests = OpenRequests()
        self._failed_at: dict[str, float] = {}  # oldest first

    def suspect(self, url: str) -> None:
        """Have a port tested, because a request for this URL got no response. Does not block."""
        address = urlsplit(url).netloc
        with self._changed:
            self._failed_at.pop(address, None)
            self._failed_at[address] = self._clock.monotonic()
            self._failed_at = dict(list(self._failed_at.items())[-SAMPLE:])
            self._changed.notify()

    def stop(self) -> None:
        """Abort the running tests and end the thread; idempotent."""
        self._stopping = True  # first, so that an aborted test is not reported
        self._requests.abort_all()
        super().stop()

    def _run(self) -> None:
        while True:
            suspects = self._next_suspects()
            closed = tuple(closed_among(suspects, self._requests))
            with self._changed:
                if self._stopping:
                    return
                for address in set(suspects).difference(closed):
                    self._failed_at.pop(address, None)
            if closed != self.addresses:
                self.addresses = closed
                self._report()

    def _next_suspects(self) -> list[str]:
        """Wait until tests are due, and return the addresses to test."""
        clock = self._clock
        with self._changed:
            if self.addresses:
                due = clock.monotonic() + RETEST_SECONDS
                wait_until(clock, self._changed, lambda: self._stopping, due)
            else:
                wait_until(clock, self._changed, lambda: self._stopping or bool(self._failed_at))
            oldest = clock.monotonic() - REMEMBER_SECONDS
            self._failed_at = {one: time for one, time in self._failed_at.items() if time > oldest}
            return sorted(self._failed_at)
