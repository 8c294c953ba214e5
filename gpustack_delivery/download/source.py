"""The interface between the scheduler and a source of bytes: the origin, or another node.

The scheduler asks a `Source` how much of a file it has, passes it a `Wanted` range, and reads the
`Body` that it returns. A source only sends requests. The transfer times them out and retries them,
as often as `Source.retries` allows, and the store verifies the bytes.
"""

from dataclasses import dataclass, field
from typing import Final, Protocol

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.net.http import OpenRequest

SILENCE_SECONDS: Final = 30.0
"""The stall timeout of NS-DL-15, which `Transfer.check_requests` enforces."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """One request for the bytes of a file from `start` to the exclusive `end`.

    Args:
        failures: how often in a row this range has failed at this source.
        timeout_seconds: how long the scheduler waits for the response headers.
        open_request: lets another thread abort the request.
    """

    entry: ManifestEntry
    start: int
    end: int
    failures: int = 0
    timeout_seconds: float = SILENCE_SECONDS
    open_request: OpenRequest = field(default_factory=OpenRequest)


class BodyStream(Protocol):
    """The part of `net.http.ResponseStream` that the scheduler uses."""

    delimited: bool

    def read_into(self, view: memoryview) -> int:
        """Read the bytes that have arrived and return their number, or 0 at the end of the body."""

    def close(self) -> None:
        """Release the connection."""


@dataclass(frozen=True, slots=True)
class Body:
    """A response with content.

    Args:
        whole: whether the source ignored the range and sends the whole file.
        host: the host that the source has redirected to, if any.
        route: whether an origin's response came through a proxy; "" for a peer's.
    """

    stream: BodyStream
    whole: bool = False
    host: str | None = None
    route: str = ""


class Source(Protocol):
    """A place to download from. The store verifies its bytes. Sources are compared by identity."""

    @property
    def kind(self) -> ByteSource:
        """Return whether its bytes count as the origin's or as a peer's, in metrics and status."""

    @property
    def name(self) -> str:
        """Return the server's name. Sources with the same name share the limit `streams`."""

    @property
    def streams(self) -> int:
        """Return how many requests may be open at its server at once."""

    @property
    def retries(self) -> int:
        """Return how often in a row a range is retried before the source counts as failed."""

    def available(self, entry: ManifestEntry) -> int:
        """Return how many bytes from the start of a file the source has.

        This is called under the scheduler's lock, and must not block.
        """

    def open(self, wanted: Wanted) -> Body:
        """Send a request and wait for the response headers. Any thread may call this.

        Raises:
            RetryableError, TransportError: the request failed, and a retry may succeed.
            AttemptError: the source denies access, or has a different file.
        """
