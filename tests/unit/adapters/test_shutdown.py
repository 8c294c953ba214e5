"""Waiting to be told to stop."""

from __future__ import annotations

import signal
import threading

import pytest

from gpustack_delivery.adapters import shutdown as adapter
from gpustack_delivery.adapters.shutdown import interruptible, shutdown_signals
from spec_tests.waiting import eventually


def listener() -> int:
    """Return the thread that waits for the signals; no other of this process holds them back."""
    return next(each.ident or 0 for each in threading.enumerate() if each.name == "shutdown")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_ends_the_wait_however_often_it_comes(number: signal.Signals) -> None:
    """Before the wait, and again after it: it ends once, and nothing is left to end anything."""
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


def test_what_still_waits_after_a_while_is_hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only in a program that was told to stop and has not ended."""
    monkeypatch.setattr(adapter, "ORDERLY_SECONDS", 0.0)
    hurried = threading.Event()
    with shutdown_signals() as shutdown:
        shutdown.on_timeout = hurried.set
    assert not hurried.is_set()
    with shutdown_signals() as shutdown:
        shutdown.on_timeout = hurried.set
        signal.pthread_kill(listener(), signal.SIGTERM)
        eventually(hurried.is_set, "the timeout")


def test_threads_that_start_meanwhile_leave_the_signal_alone() -> None:
    """They inherit what is held back."""
    held: list[set[int]] = []
    with shutdown_signals():
        thread = threading.Thread(
            target=lambda: held.append(set(signal.pthread_sigmask(signal.SIG_BLOCK, [])))
        )
        thread.start()
        thread.join()
    assert {signal.SIGTERM, signal.SIGINT} <= held[0]


def test_sigterm_interrupts_like_ctrl_c() -> None:
    """The main thread leaves by a KeyboardInterrupt, and the signal means again what it meant."""
    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(KeyboardInterrupt), interruptible():
        signal.raise_signal(signal.SIGTERM)
    assert signal.getsignal(signal.SIGTERM) is before
