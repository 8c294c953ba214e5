"""The real clock, disk and mount table, on the machine the tests run on."""

import errno
import threading
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from gpustack_delivery.errors import HostError
from gpustack_delivery.host import kernel
from gpustack_delivery.host import linux as host
from gpustack_delivery.host.linux import KernelDisk, KernelMounts
from gpustack_delivery.ports import Mount
from spec_tests.waiting import eventually


def test_usage_counts_roots_reserve_as_used(tmp_path: Path) -> None:
    """The blocks that the filesystem reserves for root count as used, although they are free."""
    blocks = Mock(f_frsize=512, f_blocks=100, f_bfree=30, f_bavail=25)
    with patch("os.statvfs", return_value=blocks):
        usage = KernelDisk().usage(tmp_path)
    assert usage.total_bytes == 100 * 512
    assert usage.used_bytes == 75 * 512


def test_device_matches_the_mount_table(tmp_path: Path) -> None:
    assert ":" in KernelDisk().device(tmp_path)
    root = next(
        mount for mount in reversed(KernelMounts().table()) if mount.target == Path("/proc")
    )
    assert KernelDisk().device(Path("/proc")) == root.device


def test_sync_takes_files_and_folders(tmp_path: Path) -> None:
    """Files and folders are synced; a link in a file's place is refused, not followed."""
    file = tmp_path / "weights"
    file.write_bytes(b"1")
    link = tmp_path / "link"
    link.symlink_to(file)
    disk = KernelDisk()
    disk.sync_file(file)
    disk.sync_directory(tmp_path)
    with pytest.raises(HostError, match="ELOOP"):
        disk.sync_file(link)
    with pytest.raises(HostError, match="ENOENT") as caught:
        disk.sync_file(tmp_path / "missing")
    assert isinstance(caught.value.__cause__, OSError)
    assert caught.value.__cause__.errno == errno.ENOENT
    assert str(tmp_path) not in str(caught.value)


def test_table_undoes_octal_escapes(tmp_path: Path) -> None:
    """Escaped characters in mountinfo paths are decoded. Only the option `ro` means read-only."""
    table = tmp_path / "mountinfo"
    table.write_bytes(
        b"1 0 8:1 / / rw,relatime shared:1 - ext4 /dev/root rw\n"
        b"22 1 0:5 /sub\\040tree /mnt/a\\040b\\011c\\012d\\134e ro,nosuid - tmpfs none rw\n"
        b"23 1 0:6 / /mnt/rowdy rw,errors=ro_ - tmpfs none ro\n"
    )
    assert KernelMounts(table).table() == (
        Mount(Path("/"), "/", "8:1", read_only=False),
        Mount(Path("/mnt/a b\tc\nd\\e"), "/sub tree", "0:5", read_only=True),
        Mount(Path("/mnt/rowdy"), "/", "0:6", read_only=False),
    )


def test_table_that_cannot_be_read_is_a_host_fault(tmp_path: Path) -> None:
    with pytest.raises(HostError, match="mount table"):
        KernelMounts(tmp_path / "missing").table()


@pytest.mark.parametrize("call", ["attach_read_only", "unmount"])
def test_a_hung_mount_call_blocks_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """While a mount or unmount hangs, other paths can be used and the mount table can be read."""
    mounts = KernelMounts()
    answering = threading.Event()
    entered = threading.Event()
    seen: list[Path] = []

    def hanging(*paths: Path) -> None:
        if tmp_path / "dead" in paths:
            entered.set()
            answering.wait()
        seen.append(paths[-1])

    monkeypatch.setattr(host, "LOCK_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(kernel, "attach_read_only", hanging)
    monkeypatch.setattr(kernel, "unmount", hanging)
    monkeypatch.setattr(host, "_has_required_flags", lambda target: True)

    def use(target: Path) -> None:
        if call == "unmount":
            mounts.unmount(target)
        else:
            mounts.bind_read_only(tmp_path, target)

    first = threading.Thread(target=use, args=(tmp_path / "dead",))
    others = [
        threading.Thread(target=use, args=(tmp_path / "well",), daemon=True),
        threading.Thread(target=mounts.table, daemon=True),
    ]
    first.start()
    entered.wait()
    try:
        for thread in others:
            thread.start()
        eventually(lambda: not any(thread.is_alive() for thread in others), "the others' calls")
        assert seen == [tmp_path / "well"]
    finally:
        answering.set()
        first.join()
    assert seen == [tmp_path / "well", tmp_path / "dead"]
