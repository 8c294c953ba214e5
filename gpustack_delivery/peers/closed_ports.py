"""Finds out whether a peer's port is closed or has a wrong certificate, for `doctor` to report.

A node that cannot reach its peers uses the origin, and nothing else would show the problem. A
request without a response is no evidence by itself, since this node may have aborted it. So a
background thread tests that port, and repeats the test every minute while it fails. The result
never affects a download.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from gpustack_delivery.host.threads import in_parallel
from gpustack_delivery.net.connecting import open_connection
from gpustack_delivery.net.open_requests import OpenRequests
from gpustack_delivery.net.pinning import fingerprint_of
from gpustack_delivery.net.transport import tls_context
from gpustack_delivery.ports import Clock
from gpustack_delivery.waiting import BackgroundThread, wait_until

SAMPLE: Final = 8
"""The most ports that are tested at a time."""
RETEST_SECONDS: Final = 60.0
REMEMBER_SECONDS: Final = 3600.0
"""For how long after a failed request its port is tested. The Pod may be gone for good."""
_HANDSHAKE_SECONDS: Final = 5.0


class PortProblems(NamedTuple):
    """The `host:port` of peers whose port is closed, and of those with a wrong certificate."""

    closed: tuple[str, ...] = ()
    unverified: tuple[str, ...] = ()


def shown_fingerprints(addresses: Sequence[str], requests: OpenRequests) -> dict[str, str | None]:
    """Return the fingerprint of the certificate at each `host:port`, or None if the port is closed.

    `requests` can abort the tests. A port counts as closed if it completes no TLS handshake.
    A TCP connection would prove too little, because a mesh's proxy accepts one for any port.
    """
    context = tls_context(None, verify=False)  # no request is sent, so anybody may answer

    def shown(address: str) -> str | None:
        host, _, port = address.rpartition(":")
        try:
            with requests.open_request():
                connection, _ = open_connection((host, int(port)), _HANDSHAKE_SECONDS, ())
                with connection, context.wrap_socket(connection) as tls:
                    return fingerprint_of(tls.getpeercert(binary_form=True) or b"")
        except OSError:
            return None

    return dict(zip(addresses, in_parallel(shown, addresses, threads=SAMPLE), strict=True))


def _address_and_pin(url: str) -> tuple[str, str]:
    fingerprint, _, address = urlsplit(url).netloc.rpartition("@")
    return address, fingerprint


class _Suspect(NamedTuple):
    failed_at: float
    fingerprint: str


class ClosedPorts(BackgroundThread):
    """Tests the ports of the peers that have most recently left a request unanswered.

    `_changed` guards `_suspects`, and is not held during a test. Any thread may read `problems`.

    Args:
        report: is called after `problems` has changed.
    """

    def __init__(self, clock: Clock, report: Callable[[], None]) -> None:
        super().__init__("closed-ports")
        self.problems = PortProblems()
        self._clock = clock
        self._report = report
        self._requests = OpenRequests()
        self._suspects: dict[str, _Suspect] = {}  # by address, oldest first

    def suspect(self, url: str) -> None:
        """Have a port tested, because a request for this URL got no response. Does not block."""
        address, fingerprint = _address_and_pin(url)
        with self._changed:
            self._suspects.pop(address, None)
            self._suspects[address] = _Suspect(self._clock.monotonic(), fingerprint)
            self._suspects = dict(list(self._suspects.items())[-SAMPLE:])
            self._changed.notify()

    def note_current(self, urls: Iterable[str]) -> None:
        """Expect the certificates of the latest lookup, since a peer may have a new one."""
        with self._changed:
            for address, fingerprint in map(_address_and_pin, urls if self._suspects else ()):
                if address in self._suspects:
                    self._suspects[address] = self._suspects[address]._replace(
                        fingerprint=fingerprint
                    )

    def stop(self) -> None:
        """Abort the running tests and end the thread; idempotent."""
        self._stopping = True  # first, so that an aborted test is not reported
        self._requests.abort_all()
        super().stop()

    def _run(self) -> None:
        while True:
            suspects = self._next_suspects()
            shown = shown_fingerprints(sorted(suspects), self._requests)
            failed = [one for one in shown if shown[one] != suspects[one].fingerprint]
            problems = PortProblems(
                closed=tuple(one for one in failed if shown[one] is None),
                unverified=tuple(one for one in failed if shown[one] is not None),
            )
            with self._changed:
                if self._stopping:
                    return
                for address in suspects.keys() - failed:
                    self._suspects.pop(address, None)
            if problems != self.problems:
                self.problems = problems
                self._report()

    def _next_suspects(self) -> dict[str, _Suspect]:
        """Wait until tests are due, and return the addresses to test."""
        clock = self._clock
        with self._changed:
            if any(self.problems):
                due = clock.monotonic() + RETEST_SECONDS
                wait_until(clock, self._changed, lambda: self._stopping, due)
            else:
                wait_until(clock, self._changed, lambda: self._stopping or bool(self._suspects))
            oldest = clock.monotonic() - REMEMBER_SECONDS
            self._suspects = {
                address: one for address, one in self._suspects.items() if one.failed_at > oldest
            }
            return dict(self._suspects)
