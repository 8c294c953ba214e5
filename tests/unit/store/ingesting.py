"""Test helpers that run an ingest on a temporary folder, with small pieces."""

import hashlib
import io
import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.store.incoming.state import StateFolder
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.partials import Partials
from gpustack_delivery.store.sealed import Sealed
from gpustack_delivery.store.workers import Workers
from tests.unit.fakes import FakeDisk

PIECE: Final = 16 << 10
CHECKPOINT: Final = 4 * PIECE
HASHING: Final = Hashing()


def noise(size: int, seed: int = 0) -> bytes:
    """Return reproducible random bytes, so that no two pieces of a file are equal."""
    return random.Random(seed).randbytes(size)  # noqa: S311 - test data


class Folder:
    """A test model's download folder, with methods that feed the model's files to an ingest."""

    def __init__(self, path: Path, files: Mapping[str, bytes]) -> None:
        self.path = path
        self.files = files
        self.manifest = Manifest.of(
            ManifestEntry(name, len(content), "sha256:" + hashlib.sha256(content).hexdigest())
            for name, content in files.items()
        )
        self.entries = self.manifest.by_path
        self.disk = FakeDisk()
        self.workers = Workers(
            self.disk, SystemClock(), HASHING, piece_bytes=PIECE, checkpoint_bytes=CHECKPOINT
        )
        self.state = StateFolder(path, self.manifest)

    def part(self, name: str) -> Path:
        """Return the path of a file's only `.part` file."""
        (found,) = self.state.path.glob(f"{self.verified(name).stem}.*.part")
        return found

    def verified(self, name: str) -> Path:
        """Return the path that a file has once it is verified."""
        return self.state.verified(self.entries[name])

    def open(self) -> Ingest:
        """Return a new `Ingest`, the context manager that writes and verifies the model's files."""
        return Ingest(self.path, self.manifest, self.workers)

    def send(self, ingest: Ingest, name: str, start: int = 0, end: int | None = None) -> None:
        """Send a range of a file to an ingest, in order."""
        content = self.files[name][:end]
        for at in range(start, len(content), PIECE):
            put(ingest, self.entries[name], at, content[at : at + PIECE])

    def offsets(self) -> dict[str, int]:
        """Return the offset at which a new download would resume each incomplete file."""
        with self.open() as ingest:
            return {entry.path: offset for entry, offset in ingest.missing().items()}

    def finish(self, ingest: Ingest) -> Sealed:
        """Write all missing bytes to `ingest`, and return the completed tree from its `seal`."""
        for entry, offset in ingest.missing().items():
            self.send(ingest, entry.path, offset)
        return ingest.seal(published_at=0)

    def complete(self) -> dict[str, bytes]:
        """Finish the download in a new ingest; return the content of the tree's files by path."""
        with self.open() as ingest:
            tree = self.finish(ingest).directory / "tree"
        files = (path for path in tree.rglob("*") if path.is_file())
        return {str(path.relative_to(tree)): path.read_bytes() for path in files}


def put(ingest: Ingest, entry: ManifestEntry, start: int, content: bytes) -> None:
    """Send one piece of a file to an ingest."""
    with ingest.range(entry, start, len(content)) as piece:
        piece.fill(io.BytesIO(content).readinto)


@contextmanager
def attempt_at(partials: Partials, manifest: Manifest) -> Iterator[Ingest]:
    """Open the ingest of a digest's next download attempt."""
    with partials.begin(manifest.digest, 0) as workspace:
        assert workspace is not None
        with partials.ingest(workspace, manifest, cancelled=bool) as ingest:
            yield ingest
