"""Traces a plugin's disk and mount calls, and kills the process before or after a chosen one.

The calls that change the disk and the mounts are wrapped in this process. Each call below a watched
folder is two steps, before and after it. A step is named by the call and a path pattern, such as
`after rename published/H`, which is the same in every run. At the planned step the process sends
itself SIGKILL.

With a journal, the wrapped fsync also records what it made durable, for `power`.
"""

import functools
import itertools
import json
import os
import re
import signal
import stat
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from gpustack_delivery.host import kernel

CALLS: Final = (
    "chmod",
    "fsync",
    "ftruncate",
    "mkdir",
    "rename",
    "replace",
    "rmdir",
    "truncate",
    "unlink",
    "utime",
    "write",
)
_KINDS: Final = (
    (re.compile(r"(published|trash)/[0-9a-f]{64}(-[0-9]+-[0-9]+)?"), r"\1/H"),
    (re.compile(r"partial/[0-9a-f]{64}/[0-9]+"), "partial/H/N"),
    (re.compile(r"partial/[0-9a-f]{64}"), "partial/H"),
    (re.compile(r"[0-9a-f]{64}(?:\.[0-9a-f]{16})?\.(json|tmp|part|verified|reused)"), r"X.\1"),
    (re.compile(r"ledger/refs/.*\.json"), "ledger/refs/X.json"),
    (re.compile(r"/tree/.*"), "/tree/*"),
    (re.compile(r"^pods/.*"), "target"),
)


@dataclass(frozen=True, slots=True)
class KillPlan:
    """When to kill a process: at the n-th occurrence of a step such as `after bind target`.

    Occurrences count from 1, and "" is no step. With `seconds`, it dies that long after its start.
    """

    step: str = ""
    occurrence: int = 1
    seconds: float = 0.0


class StepCounter:
    """Counts and traces this process's disk and mount calls, and kills it as planned.

    Args:
        watched: the folders whose changes are steps.
        trace: a file that gets a line for each step, written before the process ends there.
        journal: a folder for what became durable, or None.
    """

    def __init__(
        self, plan: KillPlan, watched: tuple[Path, ...], trace: Path, journal: Path | None
    ) -> None:
        self._plan = plan
        self._watched = watched
        self._trace = os.open(trace, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._journal = journal
        self._lock = threading.RLock()
        self._counts: Counter[str] = Counter()
        self._real = {name: getattr(os, name) for name in CALLS}
        self._serial = itertools.count(1)

    def install(self) -> None:
        """Patch the disk and mount calls for the rest of this process, and start the kill timer."""
        for name in CALLS:
            setattr(os, name, self._wrapped(name, self._real[name]))
        kernel.allocate = self._wrapped("allocate", kernel.allocate)
        kernel.attach_read_only = self._wrapped_mount("bind", kernel.attach_read_only, 1)
        kernel.unmount = self._wrapped_mount("unmount", kernel.unmount, 0)
        signal.setitimer(signal.ITIMER_REAL, self._plan.seconds)  # its signal kills, unhandled

    def _wrapped(self, name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(real)
        def call(first: Any, *args: Any, **kwargs: Any) -> Any:
            path = _path_of(first, kwargs.get("dir_fd") or kwargs.get("src_dir_fd"))
            if name in {"rename", "replace"}:
                path = _path_of(args[0], None)
            kind = self._kind(path)
            if not kind:
                return real(first, *args, **kwargs)
            self._step(f"before {name} {kind}")
            if name == "fsync" and self._journal is not None:
                durable = self._snapshot(path)
                real(first)
                self._record_durable(*durable)
                result = None
            else:
                result = real(first, *args, **kwargs)
            self._step(f"after {name} {kind}")
            return result

        return call

    def _wrapped_mount(
        self, name: str, real: Callable[..., Any], target_index: int
    ) -> Callable[..., Any]:
        @functools.wraps(real)
        def call(*paths: Path, **kwargs: Any) -> None:
            kind = self._kind(paths[target_index])
            self._step(f"before {name} {kind}")
            real(*paths, **kwargs)
            self._step(f"after {name} {kind}")

        return call

    def _kind(self, path: Path) -> str:
        """Return a path relative to its watched folder, or "" if it is in none.

        Placeholders replace the parts that vary, such as H for a digest in `published/H`.
        """
        for folder in self._watched:
            if path.is_relative_to(folder):
                kind = str(path.relative_to(folder))
                for pattern, word in _KINDS:
                    kind = pattern.sub(word, kind)
                return kind
        return ""

    def _step(self, name: str) -> None:
        with self._lock:
            self._counts[name] += 1
            self._real["write"](self._trace, f"{name}\n".encode())
            if (name, self._counts[name]) == (self._plan.step, self._plan.occurrence):
                os.kill(os.getpid(), signal.SIGKILL)

    def _snapshot(self, path: Path) -> tuple[int, Any]:
        """Return a path's inode, mode and content, which an fsync that begins now makes durable."""
        info = path.lstat()
        if stat.S_ISDIR(info.st_mode):
            with os.scandir(path) as entries:
                content: Any = {entry.name: entry.inode() for entry in entries}
        else:
            content = path.read_bytes()
        return info.st_ino, (stat.S_IMODE(info.st_mode), content)

    def _record_durable(self, inode: int, durable: tuple[int, Any]) -> None:
        assert self._journal is not None
        with self._lock:
            record_durable(self._journal, inode, durable, next(self._serial), self._real["replace"])


def record_durable(
    journal: Path,
    inode: int,
    durable: tuple[int, Any],
    serial: int,
    replace: Callable[[Path, Path], None] = os.replace,
) -> None:
    """Atomically record the durable state of a file or folder."""
    mode, content = durable
    temporary = journal / "fresh"
    if isinstance(content, bytes):
        temporary.write_bytes(mode.to_bytes(4, "big") + content)
        replace(temporary, journal / f"f{inode}")
    else:
        temporary.write_text(json.dumps({"mode": mode, "entries": content, "serial": serial}))
        replace(temporary, journal / f"d{inode}")


def _path_of(first: Any, folder: int | None) -> Path:
    """Return the path that a call is about: a name, a descriptor, or a name in a folder."""
    if isinstance(first, int):
        return Path(f"/proc/self/fd/{first}").readlink()
    path = Path(os.fsdecode(first))
    if folder is not None and not path.is_absolute():
        path = Path(f"/proc/self/fd/{folder}").readlink() / path
    return path
