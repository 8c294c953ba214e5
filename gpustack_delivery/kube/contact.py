"""Detects that a process is cut off from the API server.

An open watch proves nothing. It is silent both in a quiet cluster and behind a firewall, and it
outlives the credential that opened it. So `Contact` also sends one small request a minute. Each
kind of request has its own `Outage`, because one kind can fail while the others work.
"""

import logging
import random
from collections.abc import Callable, Iterable
from contextlib import suppress
from http import HTTPStatus
from math import inf
from typing import Final

from gpustack_delivery.api_types.resources import NODE_MODEL_STORES
from gpustack_delivery.errors import KubeError, NotFoundError
from gpustack_delivery.net.deadlines import deadline_in
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.redaction import describe_defect
from gpustack_delivery.waiting import BackgroundThread, wait_until

HEARTBEAT_SECONDS: Final = 60.0
CUT_OFF_SECONDS: Final = 150.0
"""How long requests must fail before the process counts as cut off.

The cluster must know within five minutes. That also has to cover the wait for the next heartbeat,
15 seconds of failed readiness probes, and the minute that the worker allows a plugin to restart.
"""
_RETRY_SECONDS: Final = 20.0
_RESPONSE_SECONDS: Final = 30.0
_ABSENT_NAME: Final = "heartbeat-".ljust(700, "0")
"""The object name that the heartbeat asks for; it is too long for any object to have.

The response quotes it twice and so fills a whole packet. A path that loses large packets, as with a
wrong MTU, therefore fails the heartbeat as it fails a watch.
"""
_log = logging.getLogger(__name__)


def send_heartbeat(kube: Kube) -> None:
    """Test the connection to the API server by asking for a NodeModelStore that does not exist.

    That tests the plugin's credential and role, and costs the API server and etcd the same however
    many models there are. Only an authorized caller is told that an object is missing.

    Raises:
        KubeError: the request failed.
    """
    with suppress(NotFoundError):
        kube.get(NODE_MODEL_STORES, _ABSENT_NAME)


class Outage:
    """Measures how long one kind of request has been failing. One thread writes, and any may read.

    The time counts from the first attempt, not from the last success or the first error. A request
    that hangs is therefore an outage, and a pause between requests is not.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since = inf
        self.reason = ""

    @property
    def seconds(self) -> float:
        """Return how long the outage has lasted, 0 if there is none."""
        return max(self._clock.monotonic() - self._since, 0.0)

    @property
    def ended(self) -> bool:
        """Return whether there is no outage: no request is failing or waiting for a response."""
        return self._since == inf

    def attempt(self) -> None:
        """Record that a request is about to be sent."""
        if self.ended:
            self.reason = "the Kubernetes API does not answer"
            self._since = self._clock.monotonic()

    def failed(self, error: KubeError) -> None:
        """Record why the request has failed.

        Throttling is no outage, or a busy server would make every node unready at once.
        """
        self.reason = str(error)
        if error.code == HTTPStatus.TOO_MANY_REQUESTS:
            self.end()

    def end(self) -> None:
        """End the outage, because the server has answered or no request is pending."""
        self._since = inf


class Contact(BackgroundThread):
    """Probes the API server periodically, and reports when requests to it have failed for too long.

    Args:
        heartbeat: sends a cheap request that needs this process's credential.
        others: the outages of the other requests that the process depends on.
        interval_seconds: the pause after a heartbeat that was answered.
    """

    def __init__(
        self,
        clock: Clock,
        heartbeat: Callable[[], object],
        others: Iterable[Outage],
        interval_seconds: float = HEARTBEAT_SECONDS,
    ) -> None:
        super().__init__("heartbeat")
        self._clock = clock
        self._heartbeat = heartbeat
        self._interval_seconds = interval_seconds
        self._own = Outage(clock)
        self._outages = (self._own, *others)

    def problem(self) -> str | None:
        """Return why the process is cut off, or None. This sends no request."""
        for outage in self._outages:
            if outage.seconds >= CUT_OFF_SECONDS:
                return f"cut off from the API server: {outage.reason}"
        return None

    def _run(self) -> None:
        pause = self._interval_seconds
        before = None
        while self._pause(pause):
            answered = self._beat()
            pause = self._interval_seconds if answered else _RETRY_SECONDS
            problem = self.problem()
            if problem and not before:
                _log.error("not ready, %s", problem)
            elif before and not problem:
                _log.info("the API server answers again")
            before = problem

    def _pause(self, seconds: float) -> bool:
        """Wait with jitter, so that nodes do not ask in step; return False after `stop`."""
        until = self._clock.monotonic() + seconds * random.uniform(0.9, 1.0)  # noqa: S311 - not cryptography
        with self._changed:
            return not wait_until(self._clock, self._changed, lambda: self._stopping, until)

    def _beat(self) -> bool:
        """Send the heartbeat, and return whether it was answered."""
        self._own.attempt()
        try:
            with deadline_in(_RESPONSE_SECONDS):  # a crawling response evades the socket's timeout
                self._heartbeat()
        except KubeError as error:
            self._own.failed(error)
            return self._own.ended
        except Exception as error:  # noqa: BLE001 - without this thread, no outage would end
            _log.error("heartbeat failed with an internal error: %s", describe_defect(error))
            return False
        self._own.end()
        return True
