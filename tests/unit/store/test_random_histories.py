"""Random sequences of operations and faults on a cache never publish a tree with wrong bytes."""

import errno
import io
import os
import random
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from gpustack_delivery.download.reuse import reuse_files
from gpustack_delivery.errors import AttemptError, HostError
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.store import ingest
from gpustack_delivery.store.incoming import state
from gpustack_delivery.store.incoming.file import IncomingFile
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import encode_listing
from gpustack_delivery.store.media.format import LISTING
from gpustack_delivery.store.media.importing import Importer
from gpustack_delivery.store.node_cache import NodeCache
from gpustack_delivery.store.owner.handler import Handler
from gpustack_delivery.store.trees import Trees
from gpustack_delivery.store.views import HubCacheView
from tests.unit.fakes import FakeDisk, FakeMounts
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import COMMIT, read_files
from tests.unit.store.ingesting import CHECKPOINT, PIECE, attempt_at, noise, put

WEIGHTS = noise(CHECKPOINT + PIECE + 1)
FILES = {"a": WEIGHTS, "d/copy": WEIGHTS, "d/small": noise(5000, 1), "z": b"{}", "m.onnx": b""}
REVISIONS = [
    {path: FILES[path] for path in paths}
    for paths in (("a", "z"), ("a", "d/small"), ("a", "d/copy", "d/small"), ("a", "m.onnx"))
]
TREES = {manifest_of(files).digest: files for files in REVISIONS}
FAULTS = {
    "cut": 0.5,
    "killed": 0.5,
    "wrong bytes": 0.1,
    "no rename": 0.4,
    "no sample": 0.3,
    "link limit": 0.2,
    "unreadable records": 0.2,
    "failing syncs": 0.2,
    "damage meanwhile": 0.2,
}
"""What can happen to a download, and how likely it is."""


class History:
    """A real cache, with a method for each operation that the random test applies to it."""

    def __init__(self, root: Path, seed: int) -> None:
        self.random = random.Random(seed)  # noqa: S311 - must be reproducible
        self.faults: list[str] = []
        self.disk = FakeDisk()
        self.cache = NodeCache(root, Mock(), self.disk, SystemClock())
        self.cache.workers.piece_bytes = PIECE
        self.cache.workers.checkpoint_bytes = CHECKPOINT
        self.cache.open()

    def download(self, digest: str, *, faulty: bool = True) -> None:
        """Try once to download a tree that the cache lacks, with random faults if `faulty`."""
        if self.cache.trees.has(digest):
            return
        self.faults = [name for name, p in FAULTS.items() if faulty and self.random.random() < p]
        failing = Mock(side_effect=OSError(errno.EIO, ""))
        patches: list[tuple[str, Any]] = [
            ("killed", patch.object(IncomingFile, "stop", IncomingFile._end)),
            ("killed", patch.object(ingest, "drop_reused")),
            ("no rename", patch.object(Trees, "_move_in", failing)),
            ("link limit", patch.object(os, "link", side_effect=OSError(errno.EMLINK, ""))),
            ("unreadable records", patch.object(state, "content_of", failing)),
            ("failing syncs", patch.object(self.disk, "sync_file", failing)),
        ]
        with ExitStack() as stack, suppress(AttemptError, HostError):
            for name, fault in patches:
                if name in self.faults:
                    stack.enter_context(fault)
            self._attempt(digest)

    def _attempt(self, digest: str) -> None:
        partials = self.cache.partials
        manifest = manifest_of(TREES[digest])
        with attempt_at(partials, manifest) as opened:
            sample = Mock(side_effect=lambda entry, start, end: FILES[entry.path][start:end])
            proof = None if "no sample" in self.faults else sample
            reuse_files(opened, self.cache.trees, sample=proof, reserve=Mock())
            if "damage meanwhile" in self.faults:
                self.damage(self.random.choice(list(TREES)))
            end = self.random.choice([0, PIECE, CHECKPOINT + 1]) if "cut" in self.faults else None
            for entry, offset in opened.missing().items():
                content = FILES[entry.path]
                if "wrong bytes" in self.faults:
                    content = content[::-1]
                content = content[:end]
                for at in range(offset, len(content), PIECE):
                    put(opened, entry, at, content[at : at + PIECE])
            self.cache.trees.publish(opened.seal(published_at=0))

    def complete(self, digest: str) -> None:
        """Download without faults, and retry once if an earlier attempt has left wrong bytes."""
        for _ in range(2):
            self.download(digest, faulty=False)
        assert self.cache.trees.has(digest)

    def import_tree(self, digest: str) -> None:
        """Import from an export that may be truncated."""
        files = {LISTING: encode_listing(manifest_of(TREES[digest]))}
        files |= {f"tree/{path}": content for path, content in TREES[digest].items()}
        members = [(f"{hex_of(digest)}/{p}", len(c), io.BytesIO(c)) for p, c in files.items()]
        medium = members[: self.random.randint(2, 4)]
        owner = Handler(self.cache, FakeMounts(), set)
        Importer(self.cache.root, self.cache.workers, owner.handle).run(medium, Mock())

    def collect(self, digest: str) -> None:
        """Remove a tree."""
        self.cache.trees.remove(digest, in_use=lambda _: False)

    def damage(self, digest: str) -> None:
        """Corrupt a published file, and remove the trees that `verify` would report."""
        directory = self.cache.trees.directory(digest)
        if directory:
            file = directory / "tree/a"
            before = file.stat()
            file.write_bytes(WEIGHTS[::-1])
            os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
            for wrong in self.wrong_trees():
                self.cache.trees.discard_damaged(self.cache.trees.marker(wrong), "corrupt")

    def mount(self, digest: str) -> None:
        """Check a tree as a mount does, and read it through a hub cache view."""
        published = self.cache.trees.has(digest)
        with self.cache.trees.hold(digest) as tree:
            assert bool(tree) == published
            if tree:
                source = Mock(model_name="r", revision="main")
                view = HubCacheView.of(tree, manifest_of(TREES[digest]), source, COMMIT)
                view.build(self.cache.workers, lambda *_: nullcontext())
                assert read_files(view.path / "models--r/snapshots" / COMMIT) == TREES[digest]

    def wrong_trees(self) -> list[str]:
        """Return the published digests whose content is wrong."""
        found = {digest: self.cache.trees.directory(digest) for digest in TREES}
        return [d for d, path in found.items() if path and read_files(path / "tree") != TREES[d]]


@pytest.mark.parametrize("seed", [5, 6])
def test_every_published_tree_has_the_right_bytes(tmp_path: Path, seed: int) -> None:
    """No order of failed downloads, reuse, imports and removals publishes other bytes."""
    history = History(tmp_path, seed)
    done = []
    steps = {"download": 9, "complete": 2, "import_tree": 1, "collect": 3, "damage": 2, "mount": 1}
    try:
        for step in history.random.choices(list(steps), list(steps.values()), k=200):
            digest = history.random.choice(list(TREES))
            history.faults = []
            getattr(history, step)(digest)
            done.append(f"{step} {digest[:11]} {history.faults}")
            assert not history.wrong_trees(), "\n".join(done)
    finally:
        history.cache.root.close()
