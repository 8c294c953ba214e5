"""The clock that runs in real time and skips ahead."""

import math
import threading
from datetime import UTC, datetime

import pytest

from emulator import Cluster, certificates
from emulator.clock import SystemClock, wait_until
from emulator.errors import ApiError
from emulator.skipping_clock import SkippingClock
from spec_tests.waiting import WAIT_SECONDS, eventually
from tests.emulator.webhook_server import webhook_server

HOUR = 3600


def sleeper(clock: SkippingClock, seconds: float) -> threading.Thread:
    """Return a thread that has begun to wait on the clock."""
    condition = threading.Condition()

    def sleep() -> None:
        with condition:
            wait_until(clock, condition, lambda: False, seconds)

    thread = threading.Thread(target=sleep, daemon=True)
    thread.start()
    eventually(lambda: math.isfinite(clock.next_deadline()), "the thread waits")
    return thread


def test_a_skip_wakes_a_thread_when_it_is_due() -> None:
    """A waiting thread wakes only once the clock has skipped ahead to the thread's deadline."""
    clock = SkippingClock()
    thread = sleeper(clock, 2 * HOUR)
    clock.skip(HOUR)
    assert thread.is_alive()
    clock.skip(HOUR)
    thread.join(WAIT_SECONDS)
    assert thread.is_alive() is False
    assert clock.next_deadline() == math.inf
    assert round((clock.now() - SystemClock().now()) / HOUR) == 2


def test_the_rest_of_a_wait_passes_in_real_time() -> None:
    """After a skip, the thread waits only for the remainder of its timeout."""
    clock = SkippingClock()
    thread = sleeper(clock, HOUR)
    clock.skip(clock.next_deadline() - clock.monotonic() - 0.05)
    clock.wake_all()
    thread.join(WAIT_SECONDS)
    assert not thread.is_alive()


@pytest.mark.parametrize(
    ("clock", "message"), [(SkippingClock, "denied the request"), (SystemClock, "not yet valid")]
)
def test_a_certificate_from_skipped_time_is_accepted(
    monkeypatch: pytest.MonkeyPatch, clock: type[SystemClock], message: str
) -> None:
    """A webhook certificate that is not yet valid is accepted only with a `SkippingClock`.

    A certificate that is issued after a skip lies in the future by the system clock.
    """
    monkeypatch.setattr(certificates, "_NOT_BEFORE", datetime(2099, 1, 1, tzinfo=UTC))
    with webhook_server() as server, Cluster(clock=clock()) as cluster:
        cluster.apply(server.configuration("/deny"))
        config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}
        with pytest.raises(ApiError, match=message):
            cluster.apply(config_map, namespace="default")
