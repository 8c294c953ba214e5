"""How watches and forwarded responses end on timeouts and broken connections."""

from collections.abc import Iterator

import pytest
from urllib3.exceptions import HTTPError, ProtocolError
from urllib3.exceptions import ReadTimeoutError as PoolTimeoutError
from urllib3.poolmanager import PoolManager

from gpustack_delivery.errors import ReadTimeoutError, UnreachableError
from gpustack_delivery.kube.streams import ForwardedResponse, WatchStream

EVENT = b'{"type":"ADDED","object":{"metadata":{"name":"a","resourceVersion":"7"}}}\n'


class FakeResponse:
    """A response that yields one event and then raises."""

    def __init__(self, error: HTTPError) -> None:
        self._error = error
        self.status = 200
        self.closed = False

    def stream(self, _size: int) -> Iterator[bytes]:
        """Yield one watch event, then raise the configured error."""
        yield EVENT
        raise self._error

    def close(self) -> None:
        """Record the call."""
        self.closed = True


def test_a_read_timeout_ends_a_watch_without_an_error() -> None:
    """An idle watch ends normally, as a server may send nothing for a kind that does not change."""
    with PoolManager() as pools:
        pool = pools.connection_from_url("https://api.test")
        response = FakeResponse(PoolTimeoutError(pool, "/api/v1/nodes", "Read timed out."))
        assert [change.type for change in WatchStream(response)] == ["ADDED"]
    assert response.closed


def test_a_forwarded_response_distinguishes_a_read_timeout() -> None:
    """A read timeout raises `ReadTimeoutError`, and a broken connection `UnreachableError`.

    The public API must tell an idle watch from a broken connection.
    """
    with PoolManager() as pools:
        silence = PoolTimeoutError(pools.connection_from_url("https://api.test"), "/", "late")
    for error, expected in (
        (silence, ReadTimeoutError),
        (ProtocolError("broke"), UnreachableError),
    ):
        response = FakeResponse(error)
        lines = ForwardedResponse(response).lines()
        assert next(lines) == EVENT.strip()
        with pytest.raises(UnreachableError) as raised:
            next(lines)
        assert type(raised.value) is expected
        assert response.closed is True


def test_a_watch_whose_connection_breaks_is_a_fault() -> None:
    """Events received before the break are delivered first."""
    response = FakeResponse(ProtocolError("Response ended prematurely"))
    watch = iter(WatchStream(response))
    assert next(watch).type == "ADDED"
    with pytest.raises(UnreachableError):
        next(watch)
    assert response.closed
