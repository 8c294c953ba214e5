"""Stops a running `make` and its descendants with SIGINT, as Ctrl-C does.

SIGTERM would not do: make passes it on to a recipe's shell, but the shell not to its programs.
"""

import os
import signal
from contextlib import suppress
from pathlib import Path


def interrupt_tree(pid: int) -> None:
    """Send SIGINT to a process and its descendants, as far as they are in our process group."""
    children: list[str] = []
    with suppress(OSError):  # the process has ended
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):  # the thread has ended
                children += (thread / "children").read_text("ascii").split()
    with suppress(ProcessLookupError):
        if os.getpgid(pid) == os.getpgrp():
            os.kill(pid, signal.SIGINT)
    for child in children:
        interrupt_tree(int(child))
