"""Canned responses to forwarded requests."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any


class Reply:
    """An answer as `ports.ForwardedReply`; a body that is no bytes becomes JSON."""

    def __init__(self, status: int, body: Any = b"", etag: str = "") -> None:
        self.status = status
        self._body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self._etag = etag

    def header(self, name: str) -> str:
        """Return the ETag, and no other header."""
        return self._etag if name == "Etag" else ""

    def read(self) -> bytes:
        """Return the body."""
        return self._body

    def lines(self) -> Iterator[bytes]:
        """Yield nothing."""
        return iter(())

    def close(self) -> None:
        """Do nothing."""
