"""An in-memory hub whose downloads pause halfway while a test keeps its `gate` event cleared."""

import hashlib
import io
import threading
from collections.abc import Callable
from typing import Any

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.api_types.patterns import FileSelection
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.download.limits import TransferAbortedError
from gpustack_delivery.download.source import Body, Wanted
from gpustack_delivery.errors import AttemptError, SourceError
from gpustack_delivery.redaction import Token


def manifest_of(files: dict[str, bytes]) -> Manifest:
    """Return the manifest of files given by path and content, each with a SHA-256 digest."""
    return Manifest.of(
        ManifestEntry(path, len(content), "sha256:" + hashlib.sha256(content).hexdigest())
        for path, content in files.items()
    )


class FakeHub:
    """A fake hub that lists and serves in-memory repositories, and records the calls."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.repositories: dict[str, dict[str, bytes]] = {}
        self.gate = threading.Event()
        self.gate.set()
        self.listing_error: SourceError | None = None
        self.fetch_fault: AttemptError | None = None
        self.fault_of_token: Callable[[Token | None], SourceError | None] = lambda token: None
        self.listed: list[tuple[str, str, Token | None]] = []
        self.fetched: list[str] = []
        self.sampled: list[tuple[str, Token | None]] = []
        self.sample_fault: AttemptError | None = None
        self.tokens: list[Token | None] = []
        self.open_requests: list[FakeOrigin] = []
        self.closed = 0

    def client(self, kind: SourceKind) -> FakeHub:
        """Return this fake hub for every kind of source."""
        return self

    def list_tree(
        self,
        repository: str,
        commit: str,
        token: Token | None,
        selection: FileSelection | None = None,
    ) -> tuple[ManifestEntry, ...]:
        """List a repository's files."""
        self.listed.append((repository, commit, token))
        fault = self.listing_error or self.fault_of_token(token)
        if fault is not None:
            raise fault.in_public()
        takes = (selection or FileSelection()).takes
        return tuple(e for e in manifest_of(self.repositories[repository]).entries if takes(e.path))

    def file_url(self, repository: str, commit: str, entry: ManifestEntry) -> str:
        """Return a URL that `FakeOrigin` understands."""
        return f"hub://{repository}/{entry.path}"

    def signer(self, repository: str, token: Token | None) -> Token | None:
        """Return the token itself, so that `FakeOrigin` can record it."""
        return token

    def origin(
        self, url_of: Callable[[ManifestEntry], str], credential: Callable[[], Token | None]
    ) -> FakeOrigin:
        """Return a download source that reads files from this fake hub."""
        return FakeOrigin(self, url_of, credential)

    def sample(self, content: bytes, start: int, end: int) -> bytes:
        """Return `content[start:end]`; a test may replace this to alter the hub's sample bytes."""
        return content[start:end]

    def before_read(self, entry: ManifestEntry) -> None:
        """Run before each read of a download; a test may replace this."""

    @property
    def fetching(self) -> int:
        """Return how many downloads have a request open that has reached the hub's `gate`."""
        with self.lock:
            return len(set(self.open_requests))


class FakeOrigin:
    """A download source that serves a `FakeHub`'s files and samples over a single stream."""

    kind = ByteSource.HUB
    streams = 1
    retries = 0

    def __init__(
        self,
        hub: FakeHub,
        url_of: Callable[[ManifestEntry], str],
        credential: Callable[[], Token | None],
    ) -> None:
        self.hub = hub
        self.credential = credential
        self._url_of = url_of
        self.name = str(id(self))

    def available(self, entry: ManifestEntry) -> int:
        return entry.size_bytes

    def open(self, wanted: Wanted) -> Body:
        hub = self.hub
        entry = wanted.entry
        owner, name, path = self._url_of(entry).removeprefix("hub://").split("/", 2)
        content = hub.repositories[f"{owner}/{name}"][path]
        if threading.current_thread().name.startswith("streams/"):
            return Body(_Download(self, wanted, content))
        hub.sampled.append((entry.path, self.credential()))
        if hub.sample_fault is not None:
            raise hub.sample_fault
        return Body(_Sample(hub.sample(content, wanted.start, wanted.end)))


class _Sample(io.BytesIO):
    delimited = True
    read_into = io.BytesIO.readinto


class _Download:
    """A fake response body that sends half of a file, and the rest once `FakeHub.gate` is set."""

    delimited = True

    def __init__(self, origin: FakeOrigin, wanted: Wanted, content: bytes) -> None:
        self._origin = origin
        self._wanted = wanted
        self._content = content
        self._position = wanted.start
        self._counted = False

    def read_into(self, view: memoryview) -> int:
        hub = self._origin.hub
        position = self._position
        end = len(self._content) // 2
        hub.before_read(self._wanted.entry)
        if position >= end:
            self._pass_gate()
            end = len(self._content)
        part = self._content[position : min(end, position + len(view))]
        view[: len(part)] = part
        self._position += len(part)
        if self._position == len(self._content):
            hub.tokens.append(self._origin.credential())
            hub.fetched.append(self._wanted.entry.path)
        return len(part)

    def _pass_gate(self) -> None:
        hub = self._origin.hub
        if not self._counted:
            self._counted = True
            with hub.lock:
                hub.open_requests.append(self._origin)
        while not hub.gate.wait(0.01):
            if self._wanted.open_request.aborted:
                raise TransferAbortedError  # not a failure: a stalled request is retried at once
        if hub.fetch_fault is not None:
            raise AttemptError(hub.fetch_fault.reason, str(hub.fetch_fault))

    def close(self) -> None:
        if self._counted:
            with self._origin.hub.lock:
                self._origin.hub.open_requests.remove(self._origin)


class FakeSourceConnection:
    """A `SourceConnection` that forwards to the fake hub, which a test may patch at any time."""

    def __init__(self, hub: FakeHub) -> None:
        self._hub = hub

    def __getattr__(self, name: str) -> Any:
        return getattr(self._hub, name)

    def close(self) -> None:
        """Count this call in `FakeHub.closed`."""
        self._hub.closed += 1
