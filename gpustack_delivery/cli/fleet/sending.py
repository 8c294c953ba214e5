"""Sends one model to a node. `store.media.uploading` is the other end, and has the format."""

import io
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import IO, Final

import msgspec

from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.cli.fleet.plugins import Remote
from gpustack_delivery.errors import HostError
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.host.threads import start
from gpustack_delivery.store.markers import encode_listing
from gpustack_delivery.store.media.format import COPY_BYTES, Members
from gpustack_delivery.store.media.uploading import SILENCE_SECONDS, STILL_HERE, Answer, file_header
from gpustack_delivery.waiting import ClockEvent

_BEAT_SECONDS: Final = SILENCE_SECONDS / 6


class NoRoomError(HostError):
    """The node has no room for the model."""


def send(
    remote: Remote, manifest: Manifest, files: Members, show: Callable[[int, int], None]
) -> None:
    """Send what the node lacks of a model, and wait until it is published.

    Args:
        show: is called with the size of each piece, and the bytes of the model that the node has.

    Raises:
        NoRoomError: the model does not fit.
        HostError: the node has refused the model, or a file has changed since it was hashed.
        EOFError: the node's command has ended without an answer.
        OSError: a file cannot be read.
    """
    # If the node stops reading, its answer says why.
    with suppress(BrokenPipeError):
        _write(remote, encode_listing(manifest) + b"\n")
    answer = _read_answer(remote)
    lacking_bytes = sum(manifest.by_path[one].size_bytes - at for one, at in answer.missing.items())
    if not answer.final:
        held_bytes = manifest.size_bytes - lacking_bytes
        with suppress(BrokenPipeError), closing(files), _heartbeat(remote) as writing:
            for path, content in _rests(files, answer.missing):
                left_bytes = manifest.by_path[path].size_bytes - answer.missing[path]
                with writing:
                    _write(remote, file_header(path))
                    while left_bytes:
                        piece = content.read(min(COPY_BYTES, left_bytes))
                        if not piece:
                            raise HostError(f"{path!r} has changed since it was hashed")
                        _write(remote, piece)
                        left_bytes -= len(piece)
                        held_bytes += len(piece)
                        show(len(piece), held_bytes)
        answer = _read_answer(remote)
    if answer.no_room:
        raise NoRoomError(answer.problem)
    if answer.problem:
        raise HostError(answer.problem)


def _rests(files: Members, offsets: Mapping[str, int]) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield the path of each missing file, and its content at the offset that the node has."""
    missing = dict(offsets)
    while missing:
        path, _, content = next(files, (None, 0, io.BytesIO()))
        if path is None:
            raise HostError(f"{min(missing)!r} has vanished since it was hashed")
        if path in missing:
            offset = missing.pop(path)
            if isinstance(content, io.FileIO):
                content.seek(offset)
            else:  # an archive is a stream
                for at in range(0, offset, COPY_BYTES):
                    content.read(min(COPY_BYTES, offset - at))
            yield path, content


@contextmanager
def _heartbeat(remote: Remote) -> Iterator[threading.Lock]:
    """Show the node that this command lives, except while the yielded lock is held.

    Finding the next file in an archive can take longer than the node waits in silence.
    """
    writing = threading.Lock()
    ended = ClockEvent(SystemClock())

    def beat() -> None:
        with suppress(OSError, ValueError):  # the pipe is broken or closed
            while not ended.wait(_BEAT_SECONDS):
                with writing:
                    _write(remote, STILL_HERE)

    start(threading.Thread(target=beat, name="heartbeat", daemon=True))
    try:
        yield writing
    finally:
        ended.set()


def _write(remote: Remote, data: bytes) -> None:
    remote.stdin.write(data)
    remote.stdin.flush()


def _read_answer(remote: Remote) -> Answer:
    try:
        return msgspec.json.decode(remote.stdout.readline(), type=Answer)
    except msgspec.DecodeError:
        raise EOFError from None
