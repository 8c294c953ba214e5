"""What `upload` and the `import` that it starts on a node send each other, on standard streams.

1. The sender writes the model's listing, as one line.
2. The node writes an `Answer`, with the offset from which it lacks each file.
3. For each of these files, in any order, the sender writes its path as a line of JSON, and then
   its bytes from that offset. An empty line in place of a path only shows that the sender lives.
4. The node writes an `Answer` that is `final`. It may do so at any earlier step too.

The listing has every size, so nothing depends on an end-of-file, which `kubectl exec` does not
always pass on. A node whose sender falls silent gives up, and keeps what has arrived.
"""

import io
import os
import select
from collections.abc import Buffer, Callable, Iterator
from typing import Final

import msgspec

from gpustack_delivery.errors import HostError
from gpustack_delivery.store.media.format import LISTING_BYTES
from gpustack_delivery.store.media.importing import BUSY, ROOM_ADVICE, Importer
from gpustack_delivery.waiting import ClockEvent

SILENCE_SECONDS: Final = 60.0
STILL_HERE: Final = b"\n"
_BUSY_PAUSE_SECONDS: Final = 1.0


class Answer(msgspec.Struct, frozen=True):
    """A line that the node writes. A final one without a problem means that it has the model."""

    missing: dict[str, int] = {}
    final: bool = False
    problem: str = ""
    no_room: bool = False


def file_header(path: str) -> bytes:
    """Return the line that precedes a file's bytes."""
    return msgspec.json.encode(path) + b"\n"


def serve_upload(importer: Importer, digest: str, source: int, say: Callable[[str], None]) -> int:
    """Import one model from the sender at the descriptor `source`; return the exit status.

    Raises:
        HostError: the cache cannot be used, or the sender is gone.
    """
    stream = io.BufferedReader(_Impatient(source))
    problems: list[str | None] = []

    def answer(message: Answer) -> None:
        say(msgspec.json.encode(message).decode())

    def fetch(missing: dict[str, int]) -> Iterator[tuple[str, io.BufferedIOBase]]:
        answer(Answer(missing))
        paths = {file_header(path): path for path in missing}
        while paths:
            line = stream.readline(LISTING_BYTES)
            if line in paths:
                yield paths.pop(line), stream
            elif line != STILL_HERE:
                return

    clock = importer.workers.clock
    # The import of an interrupted run holds the model until it has noticed the silence.
    deadline = clock.monotonic() + 2 * SILENCE_SECONDS
    try:
        listing = stream.readline(LISTING_BYTES)
        while True:
            importer.receive(digest, listing, fetch, lambda _, problem: problems.append(problem))
            if problems[-1] != BUSY or clock.monotonic() >= deadline:
                break
            ClockEvent(clock).wait(_BUSY_PAUSE_SECONDS)
    except OSError as error:
        raise HostError(f"the import has failed: {error.strerror or error}") from error
    problem = problems[-1] or ""
    answer(Answer(final=True, problem=problem, no_room=problem.endswith(ROOM_ADVICE)))
    return int(bool(problem))


class _Impatient(io.RawIOBase):
    """Reads a descriptor, and takes a long silence for its end."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        ready, _, _ = select.select([self._descriptor], [], [], SILENCE_SECONDS)
        return os.readv(self._descriptor, [buffer]) if ready else 0
