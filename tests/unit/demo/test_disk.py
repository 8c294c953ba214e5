"""Where the demo keeps a model."""

import os
import tempfile
from pathlib import Path

import pytest

from conformance.demo import disk
from gpustack_delivery.errors import HostError


@pytest.fixture(autouse=True)
def _temporary_files_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the temporary folder look like a tmpfs, on which the demo may keep at most 1 KiB."""
    device = tmp_path.stat().st_dev
    table = tmp_path / "mountinfo"
    table.write_text(f"9 1 {os.major(device)}:{os.minor(device)} / /tmp rw - tmpfs tmpfs rw\n")
    monkeypatch.setattr(disk, "_MOUNT_TABLE", table)
    monkeypatch.setattr(disk, "IN_MEMORY_BYTES", 1024)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))


def test_only_a_small_model_may_be_kept_on_a_tmpfs(tmp_path: Path) -> None:
    assert disk.choose_folder(1024) == tmp_path
    with pytest.raises(HostError, match="is in memory: set TMPDIR"):
        disk.choose_folder(1025)


def test_a_large_model_goes_to_the_fallback_folder_if_none_was_chosen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (second := tmp_path / "var").mkdir()
    monkeypatch.setattr(disk, "_LARGE_TEMPORARY", second)
    monkeypatch.setattr(disk, "_is_in_memory", lambda folder: folder != second)
    monkeypatch.delenv("TMPDIR")
    assert disk.choose_folder(1025) == second


def test_too_little_disk_is_refused(tmp_path: Path) -> None:
    (tmp_path / "mountinfo").write_text("")
    with pytest.raises(HostError, match=r"need 1048576\.0 TiB of disk, but .* has .* free"):
        disk.choose_folder(1 << 60)
