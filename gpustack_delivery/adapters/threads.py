"""Starts threads, which can fail at kubelet's `podPidsLimit` or the system's limit."""

from __future__ import annotations

import threading

from gpustack_delivery.errors import HostFault


def start(thread: threading.Thread) -> None:
    """Start a thread.

    Raises:
        HostFault: the thread limit is reached.
    """
    try:
        thread.start()
    except RuntimeError as error:
        raise HostFault("the plugin can start no more threads") from error
