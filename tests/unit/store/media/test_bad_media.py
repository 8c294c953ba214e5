"""`export` and `import` with full disks, damaged exports and concurrent garbage collection."""

import errno
import fcntl
import io
import os
import resource
import shutil
import tarfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.errors import HostError
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.host.linux import KernelDisk
from gpustack_delivery.ports import FilesystemUsage
from gpustack_delivery.store import partials
from gpustack_delivery.store.files import try_lock
from gpustack_delivery.store.incoming.file import Piece
from gpustack_delivery.store.layout import LAYOUT, hex_of
from gpustack_delivery.store.media.format import _replacing, write_medium
from gpustack_delivery.store.owner.handler import Handler
from gpustack_delivery.store.trees import Trees
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import NodeHarness, read_files
from tests.unit.store.media.exports import DAMAGES, write_export

SIZE = 3 << 20
Capture = pytest.CaptureFixture[str]


@pytest.fixture
def digests(node: NodeHarness) -> list[str]:
    """Publish two trees; return their digests in the order in which `export` writes them."""
    first = node.start_with_mount({"a": b"a", "weights": b"1" * SIZE})
    files = {"a": b"a", "weights": b"2" * SIZE}
    second = node.add_artifact("two", repository="org/two", files=files)
    node.mount(second, "two", name="two")
    return sorted([first, second])


@pytest.fixture
def cache(tmp_path: Path) -> Path:
    """Return an empty cache to import into."""
    (tmp_path / "cache").mkdir()
    (tmp_path / "cache/layout").write_bytes(LAYOUT)
    return tmp_path / "cache"


def run(command: str, cache: Path, *arguments: object) -> int:
    """Run a `gpustack-delivery` command on a cache; return its exit status."""
    return main([command, "--cache-root", str(cache), *map(str, arguments)])


def size_of(folder: Path) -> int:
    """Return the size of all files below a folder."""
    return sum(map(len, read_files(folder).values()))


@contextmanager
def failing_writes() -> Iterator[None]:
    """Limit the size of files, so that writing the last byte of the test's weights fails."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (SIZE - 1, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.parametrize("damage", ["cut", "zeros", "garbage"])
def test_damage_between_two_trees_fails_the_import(
    node: NodeHarness, digests: list[str], cache: Path, tmp_path: Path, damage: str
) -> None:
    """A bad header is not mistaken for the end of the archive."""
    path = tmp_path / "m.tar"
    assert run("export", node.cache, path) == 0
    with tarfile.open(path) as archive, path.open("r+b") as file:
        file.seek(archive.getmember(f"{hex_of(digests[1])}/manifest.json").offset)
        if damage == "cut":
            file.truncate()
        else:
            filler = b"\0" if damage == "zeros" else b"x"
            file.write(filler * 512)
    status = 2 if damage == "cut" else 1
    assert run("import", cache, path) == status
    assert (cache / "published" / hex_of(digests[0]) / "marker").exists()


@pytest.mark.parametrize("damage", ["no listing", "manifest.json", "tree/a"])
def test_an_unreadable_tree_is_named_and_the_next_is_imported(
    node: NodeHarness, digests: list[str], cache: Path, tmp_path: Path, capsys: Capture, damage: str
) -> None:
    assert run("export", node.cache, tmp_path / "m") == 0
    folder = tmp_path / "m" / hex_of(digests[0])

    def failing(call: Any) -> Any:
        def opened(path: Path, *args: Any, **kwargs: Any) -> Any:
            if path == folder / damage:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return call(path, *args, **kwargs)

        return opened

    if damage == "no listing":
        (folder / "manifest.json").unlink()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "open", failing(os.open))
        patch.setattr(Path, "open", failing(Path.open))
        assert run("import", cache, tmp_path / "m") == 1
    out = capsys.readouterr().out
    assert f"{digests[0]}: not imported" in out
    assert f"{digests[1]}: imported" in out


def test_an_import_that_cannot_write_gives_the_space_back(
    node: NodeHarness, digests: list[str], cache: Path, tmp_path: Path, capsys: Capture
) -> None:
    assert run("export", node.cache, tmp_path / "m", digests[0]) == 0
    with failing_writes():
        assert run("import", cache, tmp_path / "m") == 1
    assert "'weights' cannot be written" in capsys.readouterr().out
    assert size_of(cache) < 1000


def test_a_killed_import_does_not_block_the_next(
    node: NodeHarness,
    digests: list[str],
    cache: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert run("export", node.cache, tmp_path / "m", digests[0]) == 0
    part = cache / "imported" / f"{hex_of(digests[0])}.part"
    part.mkdir(parents=True)
    (part / "file").write_bytes(bytes(SIZE // 2))
    monkeypatch.setattr(KernelDisk, "usage", lambda *_: FilesystemUsage(SIZE + 999, size_of(cache)))
    assert run("import", cache, tmp_path / "m") == 0


def test_one_error_at_the_start_of_an_import_keeps_the_earlier_files(
    node: NodeHarness, digests: list[str], cache: Path, tmp_path: Path
) -> None:
    assert run("export", node.cache, tmp_path / "m", digests[0]) == 0
    (tmp_path / "m" / hex_of(digests[0]) / "tree/a").unlink()
    assert run("import", cache, tmp_path / "m") == 1
    assert size_of(cache) > SIZE
    with mock.patch("os.pathconf", side_effect=OSError(errno.EIO, "")):
        assert run("import", cache, tmp_path / "m") == 1
    assert size_of(cache) > SIZE


def test_an_abandoned_import_is_collected(node: NodeHarness) -> None:
    node.start_with_mount()
    part = node.cache / "imported" / f"{'0' * 64}.part"
    part.mkdir(parents=True)
    node.collect()
    lock = os.open(part, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    os.utime(part, (0, part.stat().st_mtime - 25 * 3600))
    node.collect()
    os.close(lock)
    assert part.exists()
    node.collect()
    assert not part.exists()


def test_an_import_waits_for_the_collection_of_an_earlier_one(
    node: NodeHarness, digests: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An import waits while the plugin cleans up an unfinished import of the same model.

    The plugin's lock on the unfinished folder is not mistaken for a second import.
    """
    assert run("export", node.cache, tmp_path / "m", digests[0]) == 0
    node.stop()
    shutil.rmtree(node.cache / "published" / hex_of(digests[0]))
    node.start()
    (node.cache / "imported" / f"{hex_of(digests[0])}.part").mkdir(parents=True)
    tidying = threading.Event()
    import_locks = threading.Event()
    flock = fcntl.flock

    def tidy_until_the_import_locks(_: Path) -> None:
        tidying.set()
        assert import_locks.wait(60)

    def noting_flock(descriptor: int, operation: int) -> None:
        is_import = threading.current_thread() is threading.main_thread()
        if is_import and not operation & fcntl.LOCK_NB:
            import_locks.set()
        flock(descriptor, operation)

    monkeypatch.setattr(partials, "drop_reused", tidy_until_the_import_locks)
    monkeypatch.setattr(fcntl, "flock", noting_flock)
    with ThreadPoolExecutor() as pool:
        pool.submit(node.collect)
        assert tidying.wait(60)
        status = run("import", node.cache, tmp_path / "m")
        import_locks.set()
    assert status == 0


@pytest.mark.parametrize("medium", ["folder", "m.tar"])
@pytest.mark.usefixtures("digests")
def test_a_failed_export_gives_the_space_back(
    node: NodeHarness, tmp_path: Path, medium: str
) -> None:
    with failing_writes():
        assert run("export", node.cache, tmp_path / medium) == 1
    assert size_of(tmp_path) < 1000


@pytest.mark.parametrize("medium", ["folder", "m.tar"])
@pytest.mark.parametrize("content", [b"", b"b", b"ab"])
def test_an_export_keeps_the_good_copy_of_a_damaged_file(
    node: NodeHarness, tmp_path: Path, capsys: Capture, medium: str, content: bytes
) -> None:
    """Exporting a damaged model fails, and leaves an earlier export at the same path unchanged.

    Without a hub, an earlier export is the only way to repair the cache.
    """
    file = node.tree(node.start_with_mount({"a": b"a"})) / "a"
    assert run("export", node.cache, tmp_path / medium) == 0
    before = read_files(tmp_path)
    file.chmod(0o644)
    file.write_bytes(content)
    assert run("export", node.cache, tmp_path / medium) == 1
    assert "'a' is damaged" in capsys.readouterr().err
    assert read_files(tmp_path) == before


@pytest.mark.parametrize("defect", ["missing", "longer", "shorter", "last byte", "a link"])
def test_a_repeated_export_writes_only_what_is_not_right(
    node: NodeHarness, tmp_path: Path, defect: str
) -> None:
    files = {"finished": b"0" * SIZE, "weights": b"1" * SIZE}
    digest = node.start_with_mount(files)
    assert run("export", node.cache, tmp_path / "m") == 0
    tree = tmp_path / "m" / hex_of(digest) / "tree"
    (tmp_path / "first").hardlink_to(tree / "finished")
    (tree / "weights").unlink()
    ends = {"longer": b"11", "shorter": b"", "last byte": b"2"}
    if defect == "a link":
        (tree / "weights").symlink_to(node.tree(digest) / "weights")
    elif defect in ends:
        (tree / "weights").write_bytes(b"1" * (SIZE - 1) + ends[defect])
    assert run("export", node.cache, tmp_path / "m") == 0
    assert read_files(tree) == files
    assert not (tree / "weights").is_symlink()
    assert (tree / "finished").samefile(tmp_path / "first")


@pytest.mark.parametrize("medium", ["folder", "m.tar"])
def test_of_two_exports_to_one_place_the_later_succeeds(tmp_path: Path, medium: str) -> None:
    """The earlier one must not rename the later one's unfinished file into place."""
    target = tmp_path / medium
    path = target if medium == "m.tar" else target / "model/file"
    temporary = tmp_path / ("m.tar.unfinished" if medium == "m.tar" else "folder/model/.unfinished")

    with ExitStack() as later:

        class Overtaken(io.BytesIO):
            def read(self, size: int | None = -1) -> bytes:
                if not self.tell():
                    later.enter_context(_replacing(path, temporary)).write(b"later")
                return super().read(size)

        with pytest.raises(HostError, match="another export"), write_medium(str(target)) as add:
            add("model/file", 7, Overtaken(b"earlier"))
        assert not path.exists()
    assert path.read_bytes() == b"later"


def test_an_export_fails_if_its_disk_takes_two_files_for_one(
    node: NodeHarness, tmp_path: Path, capsys: Capture
) -> None:
    """A hard link stands in for a filesystem that ignores case, such as exFAT."""
    digest = node.start_with_mount({"README.md": b"1", "readme.md": b"2"})
    assert run("export", node.cache, tmp_path) == 0
    tree = tmp_path / hex_of(digest) / "tree"
    (tree / "readme.md").unlink()
    (tree / "readme.md").hardlink_to(tree / "README.md")
    assert run("export", node.cache, tmp_path) == 2
    assert "for the same name: export to NAME.tar" in capsys.readouterr().err


@pytest.mark.parametrize(("index", "named", "status"), [(0, False, 1), (1, True, 1), (1, False, 0)])
def test_a_tree_collected_during_an_export_fails_it_only_if_named_or_half_written(
    node: NodeHarness,
    digests: list[str],
    tmp_path: Path,
    capsys: Capture,
    *,
    index: int,
    named: bool,
    status: int,
) -> None:
    start = Hashing.start

    def collect(*args: Any) -> Any:
        node.plugin._cache.trees.remove(digests[index], in_use=lambda _: False)
        return start(*args)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Hashing, "start", collect)
        selected = digests if named else ()
        assert run("export", node.cache, tmp_path / "m.tar", *selected) == status
    assert f"{digests[index]} was removed from the cache" in capsys.readouterr().err


@pytest.mark.parametrize("why", ["another import", "do not fit", "as soon as it was written"])
def test_an_import_that_cannot_succeed_says_why(
    cache: Path, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    files = {"a": b"content"}
    part = cache / "imported" / f"{hex_of(manifest_of(files).digest)}.part"
    part.mkdir(parents=True)
    if why == "do not fit":
        monkeypatch.setattr(KernelDisk, "usage", lambda *_: FilesystemUsage(100, 99))
    elif why == "as soon as it was written":
        monkeypatch.setattr(Handler, "_confirm", lambda *_: False)
    locked = part if why == "another import" else tmp_path
    with try_lock(locked):
        assert run("import", cache, write_export(tmp_path / "m", files)) == 1
    assert why in capsys.readouterr().out
    assert part.exists() == (why == "another import")


@pytest.mark.parametrize("medium", ["m", "m.tar"])
def test_only_a_folder_that_is_named_after_a_digest_is_a_model(
    cache: Path, tmp_path: Path, medium: str
) -> None:
    inner = {"a": b"inner"}
    files = read_files(write_export(tmp_path / "inner", inner))
    for folder in (write_export(tmp_path / "m", files) / "notes", cache / "published/notes"):
        folder.mkdir(parents=True)
        (folder / "manifest.json").write_text("{}")
    with tarfile.open(tmp_path / "m.tar", "w") as archive:
        archive.add(tmp_path / "m", ".")
    assert run("import", cache, tmp_path / medium) == 0
    published = {path.parent.name for path in cache.glob("published/*/marker")}
    assert published == {hex_of(manifest_of(files).digest)}


@pytest.mark.parametrize("damage", ["listing", "content"])
def test_a_damaged_tree_that_shares_a_file_spoils_no_import(
    cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    first = {"d/a": b"1" * SIZE}
    second = {"d/a": b"1" * SIZE, "b": b"2"}
    assert run("import", cache, write_export(tmp_path / "first", first)) == 0
    directory = cache / "published" / hex_of(manifest_of(first).digest)
    DAMAGES[damage](directory / "tree/d/a")
    monkeypatch.setattr(Trees, "report_damage", mock.Mock(side_effect=HostError("failed")))
    assert run("import", cache, write_export(tmp_path / "second", second)) == 0
    assert read_files(cache / "published" / hex_of(manifest_of(second).digest) / "tree") == second


def test_a_tree_without_a_marker_is_not_exported(
    cache: Path, tmp_path: Path, capsys: Capture
) -> None:
    assert run("import", cache, write_export(tmp_path / "m", {"a": b"a"})) == 0
    next(cache.glob("published/*/marker")).unlink()
    assert run("export", cache, tmp_path / "m.tar") == 1
    assert "is damaged: `gpustack-delivery verify`" in capsys.readouterr().err
    assert not (tmp_path / "m.tar").exists()


def test_an_import_does_not_wait_for_a_terminal(
    cache: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`import -` fails at once if no archive is piped to it."""
    monkeypatch.setattr("sys.stdin", mock.Mock(isatty=lambda: True))
    assert run("import", cache, "-") == 2
    assert "standard input is a terminal" in capsys.readouterr().err


def test_a_read_error_in_the_middle_of_an_import_names_the_file(
    cache: Path, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Piece, "fill", mock.Mock(side_effect=OSError(errno.EIO, "failed")))
    assert run("import", cache, write_export(tmp_path / "m", {"a": b"a"})) == 1
    assert "'a' cannot be read: failed" in capsys.readouterr().out
    assert not list(cache.glob("published/*"))
