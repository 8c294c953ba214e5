"""An ingest completes a tree only with the manifest's bytes, in any order and across restarts."""

import hashlib
import io
import json
import os
import random
import stat
import threading
import tracemalloc
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import pytest

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.errors import AttemptError, DiskError, FailureReason
from gpustack_delivery.store import workers
from gpustack_delivery.store.checks.judging import INTACT
from gpustack_delivery.store.files import delete_tree
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.markers import read_listing, read_marker
from gpustack_delivery.store.sealed import DamagedCopyError
from gpustack_delivery.store.sharing import Copy
from spec_tests.waiting import eventually
from tests.unit.fakes import open_files
from tests.unit.store.ingesting import CHECKPOINT, PIECE, Folder, noise, put

LARGE = noise(3 * CHECKPOINT + 777)
FILES = {"w/large": LARGE, "small": noise(5000, 1), "d/e/empty": b""}
PRECIOUS = b"precious"


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    """Return an empty folder for FILES."""
    return Folder(tmp_path / "1", FILES)


def flip(path: Path) -> None:
    """Change a file's first byte in place."""
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([file.read(1)[0] ^ 1]), 0)


def test_a_sealed_tree_has_the_modes_of_a_hub_clients_folder_whatever_the_umask(
    folder: Folder,
) -> None:
    umask = os.umask(0o077)
    try:
        assert folder.complete() == FILES
    finally:
        os.umask(umask)
    assert {path.name for path in folder.path.iterdir()} == {"tree", "marker", "manifest.json"}
    tree = folder.path / "tree"
    digest = folder.manifest.digest
    for path in (tree, *tree.rglob("*")):
        mode = 0o755 if path.is_dir() else 0o644
        assert stat.S_IMODE(path.stat().st_mode) == mode
    synced = {path.name.partition(".")[0] for path in folder.disk.synced}
    assert {folder.verified("small").stem, folder.verified("w/large").stem, "empty"} <= synced
    assert read_listing(folder.path, digest) == folder.manifest
    assert read_marker(folder.path, digest)


def test_files_get_the_group_of_a_setgid_folder(tmp_path: Path) -> None:
    """The tree's folders still get mode 0755, without the setgid bit, as a mount expects."""
    group = 4321 if os.geteuid() == 0 else os.getegid()
    os.chown(tmp_path, -1, group)
    tmp_path.chmod(0o2775)
    folder = Folder(tmp_path / "1", FILES)
    folder.complete()
    assert {(folder.state.tree / name).stat().st_gid for name in FILES} == {group}
    assert stat.S_IMODE((folder.state.tree / "w").stat().st_mode) == 0o755


@pytest.mark.parametrize("seed", range(8))
def test_pieces_arrive_in_any_order_from_any_thread(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - test data
    files = {f"d{n % 2}/f{n}": noise(rng.randrange(1, 3 * CHECKPOINT), n) for n in range(5)}
    folder = Folder(tmp_path, files)
    for share in (0.8, 1):
        with folder.open() as ingest, ThreadPoolExecutor(4) as threads:
            pieces = []
            for entry, start in ingest.missing().items():
                while content := files[entry.path][start : start + rng.randint(1, PIECE)]:
                    pieces.append((ingest, entry, start, content))
                    start += len(content)  # noqa: PLW2901
            list(threads.map(lambda p: put(*p), rng.sample(pieces, int(len(pieces) * share))))
        stored = [path for path in tmp_path.glob("state/*") if path.suffix != ".json"]
        assert ingest.occupied_bytes() == ingest.held_bytes()
        assert ingest.occupied_bytes() == sum(path.stat().st_size for path in stored)
    assert ingest.complete()
    assert folder.complete() == files


@pytest.mark.parametrize("name", ["w/large", "small"])
def test_a_wrong_file_is_deleted_and_begins_again(folder: Folder, name: str) -> None:
    entry = folder.entries[name]
    seen = set()
    with folder.open() as ingest, ingest.watch(lambda: seen.add(ingest.offset(entry))):
        folder.send(ingest, name, 0, len(FILES[name]) - 1)
        put(ingest, entry, entry.size_bytes - 1, bytes([FILES[name][-1] ^ 1]))
        assert eventually(ingest.take_mismatches) == [entry]
        assert ingest.progress() == {name: (0, 1)}
        assert entry.size_bytes not in seen
        assert not [path for path in folder.path.rglob("*") if path.is_file()]
        folder.finish(ingest)
    assert (folder.path / "tree" / name).read_bytes() == FILES[name]


def test_overlapping_pieces_are_refused(folder: Folder) -> None:
    """With an overlap, the disk could hold other bytes than were hashed."""
    entry = folder.entries["w/large"]
    with folder.open() as ingest:
        put(ingest, entry, PIECE, LARGE[PIECE : 2 * PIECE])
        with pytest.raises(ValueError, match="twice"):
            put(ingest, entry, 2 * PIECE - 1, b"xx")


@pytest.mark.parametrize("length", [5, 2 * PIECE])
@pytest.mark.parametrize("rest", [0, PIECE])
def test_a_file_with_another_length_than_was_appended_begins_again(
    folder: Folder, length: int, rest: int
) -> None:
    with folder.open() as ingest:
        folder.send(ingest, "w/large", 0, 100)
    outcome = pytest.raises(DiskError) if rest else nullcontext()
    with folder.open() as ingest, outcome:
        folder.send(ingest, "w/large", 100, PIECE)
        os.truncate(folder.part("w/large"), length)
        folder.send(ingest, "w/large", PIECE, PIECE + rest)
    assert not any(folder.state.path.iterdir())


def test_only_entries_of_the_manifest_are_accepted(folder: Folder) -> None:
    """Bytes for a forged manifest entry are refused, even if they match that entry's hash."""
    forged = ManifestEntry("small", 1, "sha256:" + hashlib.sha256(b"x").hexdigest())
    with folder.open() as ingest, pytest.raises(ValueError, match="no piece of a listed file"):
        put(ingest, forged, 0, b"x")


def test_a_piece_from_before_a_restart_is_dropped(folder: Folder) -> None:
    entry = folder.entries["w/large"]
    with folder.open() as ingest:
        with ingest.range(entry, 0, PIECE) as piece:
            ingest.restart(entry)
            folder.send(ingest, "w/large", 0, PIECE)
            piece.fill(io.BytesIO(bytes(PIECE)).readinto)
        folder.send(ingest, "w/large", PIECE)
    assert folder.offsets() == {"small": 0}
    assert folder.complete() == FILES


def test_an_interrupted_piece_keeps_what_it_got(folder: Folder) -> None:
    """After a connection breaks, the download resumes at the first byte that did not arrive.

    Bytes that had arrived beyond that gap are not kept.
    """
    entry = folder.entries["w/large"]

    def interrupted(ingest: Ingest) -> None:
        with ingest.range(entry, 0, PIECE) as piece:
            piece.view[:100] = LARGE[:100]
            piece.filled = 100
            raise ConnectionResetError

    with folder.open() as ingest:
        put(ingest, entry, PIECE, bytes(PIECE))
        with pytest.raises(ConnectionResetError):
            interrupted(ingest)
    assert folder.offsets() == {"w/large": 100, "small": 0}
    assert folder.complete() == FILES


def test_an_incomplete_tree_is_not_sealed(folder: Folder) -> None:
    with folder.open() as ingest:
        folder.send(ingest, "small")
        folder.send(ingest, "w/large", 0, len(LARGE) - 1)
        with pytest.raises(DiskError, match="missing"):
            ingest.seal(published_at=0)
    assert not (folder.path / "marker").exists()


def test_an_empty_file_with_a_wrong_digest_is_refused(folder: Folder) -> None:
    folder.manifest = Manifest.of([ManifestEntry("empty", 0, "sha256:" + "0" * 64)])
    with pytest.raises(AttemptError) as caught:
        folder.offsets()
    assert caught.value.reason is FailureReason.INTEGRITY_MISMATCH


CHANGES: dict[str, Callable[[Path], object]] = {
    "edited": flip,
    "shortened": lambda path: os.truncate(path, 1),
    "deleted": Path.unlink,
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("when", ["before the seal", "between two ingests"])
def test_a_verified_file_that_changes_is_fetched_again(
    folder: Folder, change: str, when: str
) -> None:
    """An edit after verification is detected by the file's modification time."""
    with folder.open() as ingest:
        folder.send(ingest, "small")
        folder.send(ingest, "w/large")
        with folder.workers.without_batches():
            eventually(folder.verified("small").exists)
        CHANGES[change](folder.verified("small"))
        if when == "before the seal":
            with pytest.raises(DiskError, match="missing or was changed"):
                ingest.seal(published_at=0)
    assert folder.offsets() == {"small": 0}
    assert folder.complete() == FILES


@pytest.mark.parametrize(("change", "missing"), [(os.utime, {}), (flip, {"w/large": 0})])
def test_a_changed_verified_file_is_hashed_despite_a_checkpoint_restored_by_a_power_cut(
    folder: Folder, change: Callable[[Path], object], missing: dict[str, int]
) -> None:
    with folder.open() as ingest:
        folder.send(ingest, "small")
        folder.send(ingest, "w/large", 0, PIECE)
    (checkpoint,) = folder.path.glob("state/*.json")
    record = checkpoint.read_bytes()
    with folder.open() as ingest:
        folder.send(ingest, "w/large", PIECE)
    checkpoint.write_bytes(record)
    change(folder.verified("w/large"))
    assert folder.offsets() == missing
    assert folder.complete() == FILES


def test_a_resume_reads_no_content(folder: Folder, monkeypatch: pytest.MonkeyPatch) -> None:
    with folder.open() as ingest:
        folder.send(ingest, "small")
        folder.send(ingest, "w/large", 0, PIECE)
    monkeypatch.delattr("gpustack_delivery.store.ingest.compare")
    assert folder.complete() == FILES


def edit_checkpoint(**changes: object) -> Callable[[Path], object]:
    """Return a function that replaces fields of a checkpoint."""
    return lambda path: path.write_text(json.dumps(json.loads(path.read_text()) | changes))


UNUSABLE: dict[str, Callable[[Path], object]] = {
    "torn": lambda path: os.truncate(path, 20),
    "a list": lambda path: path.write_text("[]"),
    "another digest": edit_checkpoint(digest="sha256:" + "0" * 64),
    "another offset": edit_checkpoint(offset=PIECE - 1),
    "a negative offset": edit_checkpoint(offset=-1),
    "no state": edit_checkpoint(state=None),
    "content lost": lambda path: path.with_suffix(".part").unlink(),
    "content short": lambda path: os.truncate(path.with_suffix(".part"), 5),
}


@pytest.mark.parametrize("damage", UNUSABLE)
def test_an_unusable_checkpoint_begins_its_file_again(folder: Folder, damage: str) -> None:
    with folder.open() as ingest:
        folder.send(ingest, "w/large", 0, PIECE)
    (checkpoint,) = folder.path.glob("state/*.json")
    UNUSABLE[damage](checkpoint)
    assert folder.offsets()["w/large"] == 0
    assert not any(checkpoint.parent.iterdir())
    assert folder.complete() == FILES


def test_a_tree_that_was_sealed_and_not_published_is_kept(folder: Folder) -> None:
    folder.complete()
    assert folder.offsets() == {}
    assert not (folder.path / "marker").exists()
    assert folder.complete() == FILES


PLANTED: dict[str, Callable[[Path, Path], object]] = {
    "a symlink to a file": lambda path, outside: path.symlink_to(outside / "large"),
    "a symlink to a folder": lambda path, outside: path.symlink_to(outside),
    "a hard link": lambda path, outside: path.hardlink_to(outside / "large"),
    "a FIFO": lambda path, _: os.mkfifo(path),
    "a folder": lambda path, _: (path / "a/b").mkdir(parents=True),
    "a file": lambda path, _: path.write_bytes(b"x"),
}
PLACES = [
    *("", "tree", "state", "state/*.json", "state/*.part", "state/*.verified", "state/a.tmp"),
    *("state/incoming", "state/verified"),
]


@pytest.mark.parametrize("what", PLANTED)
def test_unexpected_files_and_links_are_deleted_on_resume_and_not_followed(
    tmp_path: Path, what: str
) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "large").write_bytes(PRECIOUS)
    for number, place in enumerate(PLACES):
        folder = Folder(tmp_path / str(number), FILES)
        with folder.open() as ingest:
            folder.send(ingest, "small")
            folder.send(ingest, "w/large", 0, PIECE)
        path = next(folder.path.glob(place)) if "*" in place else folder.path / place
        if path.exists():
            delete_tree(path)
        PLANTED[what](path, outside)
        assert folder.complete() == FILES, place
        assert [path.read_bytes() for path in outside.iterdir()] == [PRECIOUS], place


@pytest.mark.parametrize("path", ["a" * 256, "d/" + "é" * 128, "d" * 200 + "/e" * 1950])
def test_a_path_that_is_too_long_is_refused_at_once(tmp_path: Path, path: str) -> None:
    with pytest.raises(DiskError, match="longer than the filesystem allows"):
        Folder(tmp_path, {"good": b"x", path: b"x"}).offsets()


def test_memory_is_linear_in_the_length_of_paths(tmp_path: Path) -> None:
    """The thousands of folders above each path are not kept as strings."""
    folder = Folder(tmp_path, {f"{number}/{'d/' * 1600}f": b"x" for number in range(20)})
    tracemalloc.start()
    try:
        folder.offsets()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10 * sum(map(len, folder.files))


def test_a_slow_disk_writes_only_the_newest_checkpoint(tmp_path: Path) -> None:
    """Writes go on while an fsync hangs, and only the latest resume offset is saved afterwards."""
    folder = Folder(tmp_path, {"f": noise(21 * CHECKPOINT)})
    go_on = threading.Event()
    with folder.open() as ingest:
        folder.disk.fail_sync = lambda _: not go_on.wait(20)
        folder.send(ingest, "f", 0, 20 * CHECKPOINT)
        eventually(lambda: ingest.held_bytes() == 20 * CHECKPOINT)
        go_on.set()
    assert folder.disk.synced.count(folder.part("f")) <= 2
    assert folder.offsets() == {"f": 20 * CHECKPOINT}


def test_small_files_are_synced_together_and_while_they_are_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Several fsyncs run at once, off the sender's thread, and few files are open at a time."""
    monkeypatch.setattr(workers.resource, "getrlimit", lambda _: (256, 256))
    folder = Folder(tmp_path, {f"f{number}": b"x" for number in range(64)})
    together = threading.Barrier(8, timeout=20)
    open_counts = []

    def sync(path: Path) -> bool:
        if path.suffix == ".part":
            together.wait()
            # One scan is not atomic. Files that two scans show were really open together.
            links = set(open_files().values()) & set(open_files().values())
            assert str(path) in links
            open_counts.append(sum(link.startswith(str(tmp_path)) for link in links))
        return False

    folder.disk.fail_sync = sync
    assert folder.complete() == folder.files
    assert len(open_counts) == 64
    assert max(open_counts) <= 16


def test_an_ingest_holds_threads_and_descriptors_only_while_it_works(folder: Folder) -> None:
    def resources() -> tuple[set[str], set[str]]:
        names = {thread.name for thread in threading.enumerate()}
        links = set(open_files().values())
        return (
            {name for name in names if name.startswith(("hash-", "sync-", "write-", "rehash-"))},
            {link for link in links if link.startswith(str(folder.path))},
        )

    with folder.open() as ingest:
        assert resources() == (set(), set())
        folder.send(ingest, "w/large", 0, 2 * CHECKPOINT)
        assert all(resources())
    assert resources() == (set(), set())


def test_without_threads_the_sender_does_the_work(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert folder.complete() == FILES


def test_a_file_can_be_read_while_it_arrives_once_verified_and_after_the_seal(
    folder: Folder,
) -> None:
    entry = folder.entries["w/large"]

    def read(ingest: Ingest) -> bytes:
        with os.fdopen(ingest.open(entry), "rb") as file:
            return file.read(ingest.offset(entry))

    with folder.open() as ingest:
        folder.send(ingest, "w/large", 0, PIECE)
        eventually(lambda: read(ingest) == LARGE[:PIECE])
        folder.finish(ingest)
        assert read(ingest) == LARGE


@pytest.fixture
def copy(tmp_path: Path) -> Copy:
    """Return a reusable copy of the large test file, as if another tree held it."""
    path = tmp_path / "other"
    path.write_bytes(LARGE)
    path.chmod(0o644)
    return Copy("sha256:" + "0" * 64, path, linkable=True)


def test_a_reused_file_replaces_an_unfinished_one_and_needs_no_space(
    folder: Folder, copy: Copy
) -> None:
    with folder.open() as ingest:
        folder.send(ingest, "w/large", 0, PIECE)
    with folder.open() as ingest:
        assert ingest.reuse(folder.entries["w/large"], copy)
        assert ingest.unwritten_bytes() == len(FILES["small"])
        assert ingest.occupied_bytes() == 0
    assert not [path for path in folder.path.rglob("*") if path.is_file()]
    assert folder.offsets()["w/large"] == 0


def test_a_damaged_copy_is_not_reused(folder: Folder, copy: Copy) -> None:
    flip(copy.path)
    with folder.open() as ingest, pytest.raises(DamagedCopyError, match="digest"):
        ingest.reuse(folder.entries["w/large"], copy)
    assert copy.path.stat().st_nlink == 1


@pytest.mark.parametrize("how", ["edited", "rotten, and its tree discarded"])
def test_a_reused_file_that_is_damaged_before_the_seal_is_not_sealed(
    folder: Folder, copy: Copy, how: str
) -> None:
    """A hard-linked file is checked again at the end, since the download may take hours."""
    os.utime(copy.path, (1, 1))
    with folder.open() as ingest:
        ingest.reuse(folder.entries["w/large"], copy)
        if copy.path.stat().st_nlink == 1:
            pytest.skip("a reflink does not share a write")
        flip(copy.path)
        if how != "edited":
            os.utime(copy.path, (1, 1))
            copy.path.unlink()
        with pytest.raises(DiskError, match="damaged since"):
            folder.finish(ingest)
    assert folder.complete() == FILES


def test_a_reused_file_survives_the_collection_of_its_tree(folder: Folder, copy: Copy) -> None:
    """A download finishes even if the cached file that it reused is deleted meanwhile.

    Making room for the download may remove the tree that the file was reused from.
    """
    with folder.open() as ingest:
        ingest.reuse(folder.entries["w/large"], copy)
        copy.path.unlink()
        folder.finish(ingest)
    assert (folder.path / "tree/w/large").read_bytes() == LARGE


def test_an_interrupted_start_does_not_wait_for_local_hashes(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ctrl-C cancels the hashing of an earlier attempt's files, which can take many minutes."""
    folder.state.path.mkdir(parents=True)
    folder.state.new_try(folder.entries["w/large"]).write_bytes(LARGE)
    ingest = folder.open()
    wait = ingest._tasks.join
    saw_cancellation = threading.Event()

    def interrupt() -> None:
        patched.setattr(ingest._tasks, "join", wait)
        raise KeyboardInterrupt

    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patched.setattr(ingest._tasks, "join", interrupt)

        def hash_until_cancelled(_path, _entry, _hashing, cancelled, *_, **__):
            eventually(cancelled)
            saw_cancellation.set()
            return INTACT

        patched.setattr("gpustack_delivery.store.ingest.compare", hash_until_cancelled)
        with ingest:
            pass
    assert saw_cancellation.is_set()
    assert "w/large" not in folder.offsets()
