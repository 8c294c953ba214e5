"""A watch as a streaming HTTP body."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from emulator.contracts import Json
from emulator.objects import encoded_event
from emulator.watching import ServerWatch


class WatchBody:
    """Iterates on the connection's thread; `close` may come from any other, and more than once."""

    def __init__(
        self,
        stream: ServerWatch,
        shape: Callable[[Json], Json] | None,
        encode: Callable[[str, Json], bytes] = encoded_event,
    ) -> None:
        """Send events as they are, sharing their bytes, or each object through `shape`."""
        self._stream = stream
        self._events = iter(stream)
        self._shape = shape
        self._encode = encode

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        event = next(self._events)
        if self._shape is None:
            return event.line()
        shown = event.object if event.type == "ERROR" else self._shape(event.object)
        return self._encode(event.type, shown)

    def close(self) -> None:
        self._stream.close()
