"""Helpers for the tests of the HTTP and hub clients."""

from collections.abc import Callable
from contextlib import closing

import pytest

from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.net.http import Http, ResponseStream
from gpustack_delivery.redaction import Token

DENIED = ResolutionReason.ACCESS_DENIED
UNAVAILABLE = ResolutionReason.SOURCE_UNAVAILABLE

call_and_stream = pytest.mark.parametrize("via", ["call", "stream"])


def read_all(stream: ResponseStream, into: bytearray | None = None) -> bytes:
    """Read a body to its end through a small buffer."""
    body = bytearray() if into is None else into
    with memoryview(bytearray(70_000)) as view:
        while count := stream.read_into(view):
            body += view[:count]
    return bytes(body)


def get(http: Http, via: str, url: str, token: Token | None = None) -> bytes:
    """Return a URL's body, by `Http.call` or `Http.stream`."""
    if via == "call":
        return http.call("GET", url, token=token).body
    with closing(http.stream(url, token=token)) as stream:
        return read_all(stream)


def reason_of(call: Callable[..., object], *args: object) -> ResolutionReason:
    """Return the reason of a call's SourceError, which must quote neither token nor body."""
    with pytest.raises(SourceError) as caught:
        call(*args)
    text = f"{caught.value} {caught.value.detail}"
    assert "canary" not in text
    assert "innards" not in text
    return caught.value.reason
