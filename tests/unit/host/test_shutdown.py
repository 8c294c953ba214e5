"""Shutdown on SIGTERM and SIGINT."""

import signal
import threading

import pytest

from gpustack_delivery.host import shutdown as adapter
from gpustack_delivery.host.shutdown import shutdown_signals
from spec_tests.waiting import eventually


def listener() -> int:
    """Return the ID of the thread that waits for shutdown signals, to send a signal only to it."""
    return next(each.ident or 0 for each in threading.enumerate() if each.name == "shutdown")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_repeated_signals_shut_down_once(number: signal.Signals) -> None:
    """The callback runs once, no signal stays pending, and the mask is restored."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    on_signal: list[signal.Signals] = []
    with shutdown_signals() as shutdown:
        shutdown.on_signal = lambda: on_signal.append(number)
        signal.pthread_kill(listener(), number)
        shutdown.wait()
        eventually(lambda: on_signal, "the word")
        signal.pthread_kill(threading.get_ident(), number)
    assert on_signal == [number]
    assert not signal.sigpending()
    assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == before


def test_on_timeout_runs_after_the_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adapter, "GRACE_SECONDS", 0.0)
    timed_out = threading.Event()
    with shutdown_signals() as shutdown:
        shutdown.on_timeout = timed_out.set
    assert not timed_out.is_set()
    with shutdown_signals() as shutdown:
        shutdown.on_timeout = timed_out.set
        signal.pthread_kill(listener(), signal.SIGTERM)
        eventually(timed_out.is_set, "the timeout")


def test_new_threads_block_the_signals() -> None:
    held: list[set[int]] = []
    with shutdown_signals():
        thread = threading.Thread(
            target=lambda: held.append(set(signal.pthread_sigmask(signal.SIG_BLOCK, [])))
        )
        thread.start()
        thread.join()
    assert {signal.SIGTERM, signal.SIGINT} <= held[0]
