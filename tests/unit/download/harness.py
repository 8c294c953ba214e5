"""Runs the scheduler on a real store, with small pieces and a manual clock.

A fetch runs on another thread while the test advances the clock, so that retry delays, stalls and
bandwidth limits take no real time.
"""

import hashlib
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from emulator.clock import ManualClock
from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.download import origin
from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.download.limits import AHEAD_PIECES
from gpustack_delivery.download.scheduler import Scheduler
from gpustack_delivery.download.source import Body, Source, Wanted
from gpustack_delivery.download.transfer import Transfer
from gpustack_delivery.errors import AttemptError
from gpustack_delivery.host.linux import KernelDisk
from gpustack_delivery.net.http import Http, TransportError
from gpustack_delivery.redaction import Token
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.workers import Workers
from tests.unit.origin import Handler, Origin

PIECE = 2 << 10
SEGMENT = AHEAD_PIECES * PIECE
"""The length of a request while all streams share one file."""


def pattern(size: int, seed: int = 0) -> bytes:
    """Return pseudo-random bytes that depend only on the seed."""
    block = hashlib.sha512(seed.to_bytes(8, "big")).digest()
    blocks = []
    for _ in range(size // 64 + 1):
        block = hashlib.sha512(block).digest()
        blocks.append(block)
    return b"".join(blocks)[:size]


def entry(path: str, content: bytes, algorithm: str = "sha256") -> ManifestEntry:
    """Return the manifest entry of some content."""
    if algorithm == "sha256":
        digest = hashlib.sha256(content).hexdigest()
    else:
        header = b"blob %d\0" % len(content)
        digest = hashlib.sha1(header + content, usedforsecurity=False).hexdigest()
    return ManifestEntry(path, len(content), f"{algorithm}:{digest}")


def ranges_of(content: bytes) -> Handler:
    """Return an HTTP handler that answers range requests for any path from `content`."""
    return lambda seen, wire: wire.respond_range(seen, content)


def files_of(files: dict[str, bytes]) -> Handler:
    """Return a handler that serves ranges of files by their path."""
    return lambda seen, wire: wire.respond_range(seen, files[seen.target[1:]])


class MemorySource:
    """A fake peer, or hub if `name` is empty, that serves files from memory on the manual clock.

    Attributes:
        prefixes: how much of a file it has, if not all.
        silent_from: a stream sends nothing from this offset on, until it is aborted.
        answer_seconds: how long it takes for the headers.
        body_seconds: how long it takes from the headers to the first byte.
        ranges: False if it always sends the whole file.
    """

    retries = 1

    def __init__(
        self,
        clock: ManualClock,
        files: dict[str, bytes],
        *,
        name: str = "peer",
        streams: int = 4,
        bytes_per_second: float = 0,
    ) -> None:
        self.clock = clock
        self.files = files
        self.name = name
        self.streams = streams
        self.kind = ByteSource.PEER if name else ByteSource.HUB
        self.bytes_per_second = bytes_per_second
        self.prefixes: dict[str, int] = {}
        self.silent_from: float = float("inf")
        self.answer_seconds = self.body_seconds = 0.0
        self.ranges = True
        self.sent_bytes = 0
        self.asked: list[Wanted] = []
        self.open_now: list[Wanted] = []
        self.closing = threading.Lock()  # `remove` misses an item if another thread removes one

    def available(self, entry: ManifestEntry) -> int:
        return self.prefixes.get(entry.path, entry.size_bytes)

    def open(self, wanted: Wanted) -> Body:
        assert wanted.end <= self.available(wanted.entry)
        self.asked.append(wanted)
        self.open_now.append(wanted)
        stream = MemoryStream(self, wanted)
        try:
            stream.pause(self.answer_seconds)
        except TransportError:
            stream.close()
            raise
        return Body(stream, whole=not self.ranges)


class MemoryStream:
    delimited = True

    def __init__(self, source: MemorySource, wanted: Wanted) -> None:
        self._source = source
        self._wanted = wanted
        self._position = wanted.start if source.ranges else 0
        self._body_seconds = source.body_seconds
        self._ended = Cancellation()
        abort = wanted.open_request.abort

        def end() -> None:
            abort()
            self._ended.cancel()

        wanted.open_request.abort = end  # type: ignore[method-assign]

    def pause(self, seconds: float) -> None:
        if seconds and not self._wanted.open_request.aborted:
            self._ended.pause(self._source.clock, seconds)
        if self._wanted.open_request.aborted:
            raise TransportError("a connection failure")

    def read_into(self, view: memoryview) -> int:
        source = self._source
        position = self._position
        count = int(min(len(view), max(source.silent_from - position, 0)))
        seconds = 1e9
        if count:
            seconds = count / (source.bytes_per_second or float("inf"))
        self.pause(seconds + self._body_seconds)
        self._body_seconds = 0
        source.sent_bytes += count
        view[:count] = source.files[self._wanted.entry.path][position : position + count]
        self._position += count
        return count

    def close(self) -> None:
        with self._source.closing:
            self._source.open_now.remove(self._wanted)


class RunningFetch:
    """A download of some files that runs on its own thread.

    `steer` is called first, and may choose the sources. Whatever is missing then comes from the
    hub.
    """

    transfer: Transfer

    def __init__(
        self,
        engine: EngineHarness,
        entries: Sequence[ManifestEntry],
        steer: Callable[[Transfer], object],
        tenant: str | None = None,
    ) -> None:
        self._tenant = tenant
        self.cancellation = Cancellation()
        self.fault: Exception | None = None
        self._engine = engine
        run = partial(self._run, Manifest.of(entries), steer)
        self._thread = threading.Thread(target=run, name="download:test", daemon=True)
        self._thread.start()

    def _run(self, manifest: Manifest, steer: Callable[[Transfer], object]) -> None:
        engine = self._engine
        try:
            with engine.ingest(manifest) as ingest:
                with engine.scheduler.fill(
                    ingest, engine.origin(), engine, self.cancellation, self._tenant
                ) as self.transfer:
                    steer(self.transfer)
                    self.transfer.finish()
                tree = ingest.seal(published_at=0).directory / "tree"
            engine.files |= {e.path: (tree / e.path).read_bytes() for e in manifest.entries}
        except Exception as error:  # noqa: BLE001 - raised again by `finish`
            self.fault = error

    @property
    def done(self) -> bool:
        """Say whether the fetch has ended."""
        return not self._thread.is_alive()

    def outcome(self, step_seconds: float = 0.5) -> Exception | None:
        """Advance the clock until the fetch ends; return its exception, if any."""
        while not self.done:
            assert self._engine.clock.monotonic() < 10_000, "the fetch does not end"
            self._engine.clock.advance(step_seconds)
        return self.fault

    def finish(self) -> None:
        """Advance the clock until the fetch ends; raise its exception, if any."""
        fault = self.outcome()
        if fault is not None:
            raise fault


class EngineHarness:
    """A real download scheduler and store that fetch from `url`, on a manual clock.

    It is also the progress listener of its downloads, and counts their bytes. Close it after use.
    """

    def __init__(self, root: Path, url: str = "", *, concurrency: int = 4) -> None:
        self.root = root
        self.url_of: Callable[[ManifestEntry], str] = lambda file: f"{url}/{file.path}"
        self.clock = ManualClock()
        self.scheduler = Scheduler(self.clock, concurrency=concurrency, piece_bytes=PIECE)
        self.workers = Workers(KernelDisk(), self.clock, piece_bytes=PIECE)
        self.http = Http(environment={})
        self.credential: Callable[[], Token | None] = lambda: None
        self.origin: Callable[[], Source | None] = lambda: origin.Origin(
            self.http, self.clock, self.url_of, self.credential
        )
        self.files: dict[str, bytes] = {}
        self.counted: Counter[ByteSource | None] = Counter()
        self.delays: list[str] = []
        self._lock = threading.Lock()

    def close(self) -> None:
        """Close idle connections."""
        self.http.close()

    def ingest(self, manifest: Manifest) -> Ingest:
        """Return an `Ingest` that stores a manifest's files in a folder named after its digest."""
        return Ingest(self.root / manifest.digest[-8:], manifest, self.workers)

    def start(
        self,
        *entries: ManifestEntry,
        steer: Callable[[Transfer], object] = lambda _: None,
        tenant: str | None = None,
    ) -> RunningFetch:
        """Start a fetch; the caller advances the clock."""
        return RunningFetch(self, entries, steer, tenant)

    def fetch(self, *entries: ManifestEntry) -> None:
        """Reset the byte counts and download these files; raise the exception if that fails."""
        self.counted.clear()
        self.start(*entries).finish()

    def fetch_fault(self, *entries: ManifestEntry) -> AttemptError:
        """Run a fetch that must fail; return its fault."""
        fault = self.start(*entries).outcome()
        assert isinstance(fault, AttemptError), fault
        return fault

    def resumable(self, *entries: ManifestEntry) -> int:
        """Return how many bytes of these files earlier downloads have left to resume from."""
        with self.ingest(Manifest.of(entries)) as ingest:
            return ingest.held_bytes()

    def content(self, path: str) -> bytes:
        """Return the content of a file from a finished download."""
        return self.files[path]

    @property
    def received_bytes(self) -> int:
        """Return how many bytes were received from all sources, minus those that were discarded."""
        with self._lock:
            return self.counted.total()

    def received(self, source: ByteSource, size_bytes: int) -> None:
        with self._lock:
            self.counted[source] += size_bytes

    def discarded(self, source: ByteSource | None, size_bytes: int) -> None:
        with self._lock:
            self.counted[source] -= size_bytes

    def delayed(self, why: str, until: float) -> None:
        self.delays.append(why)


Serve = Callable[[Handler], tuple[EngineHarness, Origin]]
"""The type of the `serve` fixture."""
