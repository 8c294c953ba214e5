"""A full or failing disk ends an ingest with its reason, and only synced bytes are kept."""

import errno
import fcntl
import os
import re
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.errors import DiskError, FailureReason
from gpustack_delivery.host import kernel
from gpustack_delivery.store.incoming import writer
from spec_tests.waiting import eventually
from tests.unit.fakes import open_files
from tests.unit.store.ingesting import CHECKPOINT, PIECE, Folder, noise

PAGE = os.sysconf("SC_PAGE_SIZE")
CONTENT = noise(3 * CHECKPOINT + 777)
OUTCOMES = {
    errno.ENOSPC: (
        FailureReason.INSUFFICIENT_CAPACITY,
        "the disk is full, in bytes or in inodes: ENOSPC",
    ),
    errno.EIO: (FailureReason.SOURCE_UNAVAILABLE, "the node's disk failed: EIO"),
}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Folder:
    """Return the download folder for one file whose space is preallocated in several steps."""
    monkeypatch.setattr(writer, "EXTENT_BYTES", 2 * PIECE)
    return Folder(tmp_path, {"f": CONTENT})


def failing(call: Callable[..., object], number: int, when: Callable[..., bool]) -> object:
    """Wrap a system call so that it fails with errno `number` if `when` accepts its arguments."""

    def wrapped(*args: object, **kwargs: object) -> object:
        if when(*args):
            raise OSError(number, os.strerror(number))
        return call(*args, **kwargs)

    return wrapped


@pytest.mark.parametrize("number", OUTCOMES)
@pytest.mark.parametrize("call", ["write", "allocate"])
def test_a_failed_write_keeps_the_bytes_before_it(folder: Folder, number: int, call: str) -> None:
    """After a write error, the download resumes at the last byte that was written.

    Preallocated blocks are freed first, because a full disk needs them for the checkpoint.
    """
    end = 2 * PIECE

    def is_full(*_: object) -> bool:
        return folder.part("f").stat().st_blocks * 512 > end

    with pytest.MonkeyPatch.context() as patch:
        if call == "write":
            full = failing(os.write, number, lambda fd, _: os.fstat(fd).st_size >= end)
            patch.setattr(os, call, full)
        else:
            patch.setattr(kernel, call, failing(kernel.allocate, number, lambda _, at, __: at > 0))
        patch.setattr(os, "replace", failing(os.replace, errno.ENOSPC, is_full))
        with pytest.raises(DiskError) as caught:
            folder.complete()
    assert (caught.value.reason, str(caught.value)) == OUTCOMES[number]
    assert folder.offsets() == {"f": end}
    assert folder.complete() == {"f": CONTENT}


@pytest.mark.parametrize("what", ["content", "checkpoint", "whole file"])
def test_nothing_behind_a_failed_sync_is_trusted(folder: Folder, what: str) -> None:
    """After a failed fsync, the download resumes at the end of the data that was synced safely.

    The kernel reports a lost page once: a later sync that succeeds proves nothing.
    """
    suffix = ".tmp" if what == "checkpoint" else ".part"
    failures = [suffix]
    with folder.open() as ingest:
        folder.send(ingest, "f", 0, CHECKPOINT)
    with folder.open() as ingest:
        folder.disk.fail_sync = lambda path: path.suffix in failures and failures.pop() is not None
        if what == "whole file":
            folder.workers.checkpoint_bytes = len(CONTENT)
        end = None if what == "whole file" else 2 * CHECKPOINT
        folder.send(ingest, "f", CHECKPOINT, end)
        with pytest.raises(DiskError, match="EIO"):
            ingest.seal(published_at=0)
    kept = 2 * CHECKPOINT if what == "checkpoint" else CHECKPOINT
    assert folder.offsets() == {"f": kept}
    assert folder.complete() == {"f": CONTENT}


def test_a_small_file_whose_sync_failed_is_fetched_again(tmp_path: Path) -> None:
    """Only the file whose fsync failed is fetched again, as it may exist only in the page cache."""
    folder = Folder(tmp_path, {f"f{number}": noise(100, number) for number in range(5)})
    folder.disk.fail_sync = lambda path: path.name.startswith(folder.verified("f3").stem)
    with pytest.raises(DiskError, match="EIO"):
        folder.complete()
    folder.disk.fail_sync = lambda _: False
    assert folder.offsets() == {"f3": 0}


def test_a_fault_in_the_background_reaches_watchers_and_senders(folder: Folder) -> None:
    """After a background fsync fails, `check` and further writes both raise `DiskError`."""
    faults: list[DiskError] = []

    def look() -> None:
        try:
            ingest.check()
        except DiskError as fault:
            faults.append(fault)

    with folder.open() as ingest, ingest.watch(look):
        folder.disk.fail_sync = lambda _: True
        folder.send(ingest, "f", 0, CHECKPOINT)
        eventually(lambda: faults)
        with pytest.raises(DiskError):
            folder.send(ingest, "f", CHECKPOINT)


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.EINVAL])
def test_a_file_is_written_correctly_without_fallocate_and_with_short_writes(
    folder: Folder, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    write = os.write
    monkeypatch.setattr(os, "write", lambda fd, data: write(fd, data[:1000]))
    monkeypatch.setattr(kernel, "allocate", failing(kernel.allocate, number, lambda *_: True))
    with folder.open() as ingest:
        folder.finish(ingest)
    assert ingest.occupied_bytes() == len(CONTENT)
    assert (folder.path / "tree/f").read_bytes() == CONTENT


def is_direct(descriptor: int, *_: object) -> bool:
    """Say whether a descriptor writes past the page cache."""
    return bool(fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DIRECT)


@pytest.fixture
def direct(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """Return a list that collects the offset and length of every O_DIRECT write."""
    writes = []
    write = os.write

    def written(descriptor: int, data: memoryview) -> int:
        if is_direct(descriptor):
            writes.append((os.fstat(descriptor).st_size, len(data)))
        return write(descriptor, data)

    monkeypatch.setattr(os, "write", written)
    return writes


@pytest.mark.needs("direct-writes")
@pytest.mark.parametrize("asked", [False, True])
def test_only_whole_pages_of_large_files_are_written_directly(
    tmp_path: Path, direct: list[tuple[int, int]], *, asked: bool
) -> None:
    """Small files, a tail and an unaligned piece are buffered; by default everything is."""
    folder = Folder(tmp_path, {"f": CONTENT, "small": noise(PIECE)})
    folder.disk.direct_writes = asked
    with folder.open() as ingest:
        folder.send(ingest, "f", 0, 5)
        folder.send(ingest, "f", 5, PAGE)
    assert folder.complete() == folder.files
    assert sum(size for _, size in direct) == asked * (len(CONTENT) // PAGE - 1) * PAGE
    assert all(start % PAGE == 0 == size % PAGE for start, size in direct)


@pytest.mark.parametrize("call", ["fcntl", "write"])
def test_a_filesystem_that_refuses_direct_writes_is_written_buffered(
    folder: Folder, direct: list[tuple[int, int]], monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    if call == "write":
        monkeypatch.setattr(os, call, failing(os.write, errno.EINVAL, is_direct))
    else:
        refused = failing(fcntl.fcntl, errno.EINVAL, lambda *args: args[-1] & os.O_DIRECT)
        monkeypatch.setattr(fcntl, call, refused)
    folder.disk.direct_writes = True
    assert folder.complete() == {"f": CONTENT}
    assert not direct


def test_a_direct_write_that_fails_is_not_repeated_buffered(
    folder: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fcntl, "fcntl", Mock())
    once = [True]
    monkeypatch.setattr(os, "write", failing(os.write, errno.EIO, lambda *_: once and once.pop()))
    folder.disk.direct_writes = True
    with pytest.raises(DiskError, match="EIO"):
        folder.complete()


def test_a_disk_that_takes_no_bytes_fails(folder: Folder, monkeypatch: pytest.MonkeyPatch) -> None:
    """The write would otherwise be repeated forever."""
    monkeypatch.setattr(os, "write", lambda *_: 0)
    with pytest.raises(DiskError, match="EIO"):
        folder.complete()


def test_a_closed_file_is_left_alone(tmp_path: Path) -> None:
    """Appending to or shortening a closed file does nothing.

    A file may be discarded while another thread still works on it.
    """
    file = writer.AppendOnlyFile(tmp_path / "f", 0, direct=False, grew=Mock())
    file.append(memoryview(b"first"))
    file.close()
    file.append(memoryview(b"second"))
    file.shorten(0)
    file.check_length()
    assert (tmp_path / "f").read_bytes() == b"first"


def test_a_file_whose_mode_cannot_be_set_is_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "set_mode", Mock(side_effect=OSError(errno.EIO, "failed")))
    with pytest.raises(OSError, match="failed"):
        writer.AppendOnlyFile(tmp_path / "f", 0, direct=False, grew=Mock())
    assert str(tmp_path / "f") not in open_files().values()


def test_two_names_that_the_filesystem_confuses_are_not_sealed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A download with files `A` and `a` fails on a filesystem that ignores case."""
    monkeypatch.setattr(
        "gpustack_delivery.store.ingest.lexists",
        lambda path: os.path.lexists(re.sub("/a$", "/A", str(path))),
    )
    with pytest.raises(DiskError, match="two of the model's file names"):
        Folder(tmp_path, {"A": b"first", "a": b"second"}).complete()
