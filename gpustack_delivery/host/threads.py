"""Starts threads, runs work in parallel, and lowers the priority of background work.

Starting a thread fails when the Pod reaches kubelet's `podPidsLimit`, so callers must expect that.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress

from gpustack_delivery.errors import HostError


def start(thread: threading.Thread) -> None:
    """Start a thread.

    Raises:
        HostError: the thread limit is reached.
    """
    try:
        thread.start()
    except RuntimeError as error:
        raise HostError("the plugin can start no more threads") from error


def in_parallel[Item, Result](
    function: Callable[[Item], Result],
    items: Iterable[Item],
    *,
    threads: int,
    stop: Callable[[], bool] = lambda: False,
) -> list[Result]:
    """Call `function` for each item, and return the results in the order of the items.

    The calls run on up to `threads` threads, one of which is the caller's. Once `stop` returns
    true, no further call begins and the results are incomplete. No call begins after an exception
    either: when the running calls have ended, the exception of the earliest item is raised. A
    KeyboardInterrupt propagates at once, without waiting for the other threads.
    """
    queue = deque(enumerate(items))
    results: dict[int, Result] = {}
    errors: dict[int, Exception] = {}

    def work() -> None:
        while not (errors or stop()):
            try:
                index, item = queue.popleft()
            except IndexError:
                return
            try:
                results[index] = function(item)
            except Exception as error:  # noqa: BLE001 - raised again on the caller's thread
                errors[index] = error

    helpers = []
    name = threading.current_thread().name
    try:
        with suppress(HostError):  # fewer threads only make the work take longer
            for number in range(1, min(threads, len(queue))):
                helper = threading.Thread(target=work, name=f"{name}/{number}", daemon=True)
                start(helper)
                helpers.append(helper)
        work()
    finally:
        queue.clear()
    for helper in helpers:
        helper.join()
    if errors:
        raise errors[min(errors)]
    return [results[index] for index in sorted(results)]


def lower_priority(niceness: int) -> None:
    """Lower the CPU priority of this thread and of the threads it starts; 0 changes nothing."""
    if niceness:
        os.nice(niceness)  # per thread on Linux
        # A SCHED_BATCH thread does not preempt another thread when it wakes up. That matters
        # because the other thread may be holding the GIL.
        with suppress(OSError):  # a sandbox may refuse it
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
