"""Tests the emulated disk's usage, filesystems and injected failures."""

import errno
from pathlib import Path

import pytest

from emulator.disk import EmulatedDisk, EmulatedUsage
from gpustack_delivery.host.kernel import allocate


@pytest.fixture
def disk(tmp_path: Path) -> EmulatedDisk:
    """Return a disk of 1000 bytes whose cache is empty."""
    (tmp_path / "cache").mkdir()
    return EmulatedDisk(tmp_path, tmp_path / "cache", total_bytes=1000)


def test_a_sparse_file_counts_only_allocated_blocks(disk: EmulatedDisk, tmp_path: Path) -> None:
    """A file that is extended to its final size uses no space until it is written."""
    with (tmp_path / "cache" / "sparse").open("wb") as file:
        file.truncate(10**9)
    assert disk.usage(tmp_path).used_bytes == 0


def test_preallocated_blocks_count(disk: EmulatedDisk, tmp_path: Path) -> None:
    """Blocks that are allocated past a file's end take room before any byte arrives."""
    disk.resize(2**30)
    with (tmp_path / "cache" / "preallocated").open("wb") as file:
        allocate(file.fileno(), 0, 2**20)
    assert disk.usage(tmp_path).used_bytes >= 2**20


def test_fill_rejects_a_usage_below_the_size_of_the_cache(
    disk: EmulatedDisk, tmp_path: Path
) -> None:
    (tmp_path / "cache" / "file").write_bytes(b"x" * 100)
    with pytest.raises(ValueError, match="resize"):
        disk.fill(5)
    disk.resize(10_000)
    disk.fill(5)
    assert disk.usage(tmp_path) == EmulatedUsage(10_000, 500)


def test_an_injected_failure_lasts_for_its_count_or_until_healed(
    disk: EmulatedDisk, tmp_path: Path
) -> None:
    file = tmp_path / "cache" / "file"
    file.write_bytes(b"x")
    disk.fail("sync_file", errno.ENOSPC, below=tmp_path / "cache", times=1)
    with pytest.raises(OSError, match="No space left") as caught:
        disk.sync_file(file)
    assert caught.value.errno == errno.ENOSPC
    disk.sync_file(file)
    disk.fail("usage", errno.EIO)
    for _ in range(3):
        with pytest.raises(OSError, match="Input/output"):
            disk.usage(file)
    disk.heal()
    assert disk.usage(file).used_bytes == 1
    with pytest.raises(ValueError, match="choose usage"):
        disk.fail("rename", errno.EIO)


def test_errors_can_be_translated(tmp_path: Path) -> None:
    """The disk raises the exception that its `translate` callback makes from an OSError."""

    class PortError(Exception):
        pass

    disk = EmulatedDisk(tmp_path, tmp_path, translate=lambda error: PortError(error.strerror))
    with pytest.raises(PortError, match="No such file") as caught:
        disk.sync_file(tmp_path / "missing")
    assert isinstance(caught.value.__cause__, FileNotFoundError)


def test_a_second_filesystem_has_its_own_usage(disk: EmulatedDisk, tmp_path: Path) -> None:
    """A filesystem placed at the cache folder has its own device number, size and used bytes."""
    (tmp_path / "cache" / "file").write_bytes(b"x" * 100)
    disk.place(tmp_path / "cache", "8:16", total_bytes=5000)
    assert disk.device(tmp_path / "cache" / "file") == "8:16"
    assert disk.device(tmp_path / "kubelet") != "8:16"
    assert disk.usage(tmp_path / "cache") == EmulatedUsage(5000, 100)
    assert disk.usage(tmp_path / "kubelet") == EmulatedUsage(1000, 0)
