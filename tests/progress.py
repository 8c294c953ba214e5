"""Shows on standard error what a long step is doing, so that slow work is not taken for a hang.

    python -m tests.progress WHAT PROGRAM [ARGUMENT...]

runs a program as such a step, and prints its output only if it fails. `make setup` uses this before
any package is installed, so it needs only the standard library.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import IO, Final, TextIO


class Steps:
    """Prints a progress line for the oldest long operation that is still running. Thread-safe.

    A terminal has one line that is rewritten; a log gets a line every `pause_seconds`.
    """

    def __init__(self, quiet_seconds: float = 3, pause_seconds: float = 15) -> None:
        self.stream: TextIO | None = None
        """Where to write, if not to standard error."""
        self._quiet_seconds = quiet_seconds
        self._pause_seconds = pause_seconds
        self._running: list[threading.Event] = []

    @contextmanager
    def step(self, what: str, detail: Callable[[], str] = str) -> Iterator[None]:
        """Show `what`, the time so far and `detail()`, unless the block ends quickly."""
        ended = threading.Event()
        thread = threading.Thread(target=self._show, args=(what, detail, ended), name="progress")
        self._running.append(ended)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
            self._running.remove(ended)

    def _show(self, what: str, detail: Callable[[], str], ended: threading.Event) -> None:
        stream = self.stream or sys.stderr
        began, pause, erase = time.monotonic(), self._quiet_seconds, ""
        while not ended.wait(pause):
            pause = 1 if stream.isatty() else self._pause_seconds
            if self._running[0] is not ended:
                continue
            minutes, seconds = divmod(round(time.monotonic() - began), 60)
            line = ": ".join(filter(None, (f"   … {minutes}:{seconds:02} {what}", detail())))
            if stream.isatty():
                erase = "\r\x1b[K"
                stream.write(erase + line[: shutil.get_terminal_size().columns - 1])
            else:
                stream.write(f"{line[:160]}\n")
            stream.flush()
        stream.write(erase)
        stream.flush()


STEPS: Final = Steps()


def run(
    what: str,
    command: Sequence[str],
    *,
    stdin: str = "",
    env: Mapping[str, str] | None = None,
    timeout_seconds: float | None = None,
    steps: Steps = STEPS,
) -> subprocess.CompletedProcess[str]:
    """Run a program and capture its output, showing its latest line as progress if it is slow."""
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as errors:
        with steps.step(what, lambda: _last_line(out, errors)):
            done = subprocess.run(  # noqa: S603 - our own words
                command,
                input=stdin.encode(),
                env=env,
                stdout=out,
                stderr=errors,
                timeout=timeout_seconds,
                check=False,
            )
        return subprocess.CompletedProcess(command, done.returncode, _text(out), _text(errors))


def _text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")


def _last_line(*files: IO[bytes]) -> str:
    """Return the last line of the file written last, without moving the writer's offset.

    An indented line is passed over. It is a detail, which pip leaves standing long after its end.
    """
    state, file = max(
        ((os.fstat(file.fileno()), file) for file in files),
        key=lambda pair: (pair[0].st_size > 0, pair[0].st_mtime_ns),
    )
    tail = os.pread(file.fileno(), 4096, max(state.st_size - 4096, 0)).decode(errors="replace")
    steps = [line for line in tail.strip().splitlines() if line[:1].strip()]
    return "".join(filter(str.isprintable, (steps or [""])[-1].strip()))


if __name__ == "__main__":
    result = run(sys.argv[1], sys.argv[2:])
    if result.returncode:
        sys.stderr.write(result.stdout + result.stderr)
    sys.exit(result.returncode)
