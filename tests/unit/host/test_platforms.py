"""Syncing with macOS's F_FULLFSYNC; `tests/unit/cli/test_without_linux.py` runs whole commands."""

import errno
import fcntl
from unittest.mock import Mock

import pytest

from gpustack_delivery.errors import HostError
from gpustack_delivery.host.linux import KernelDisk


def test_a_failed_full_sync_is_not_hidden_by_a_plain_one(tmp_path, monkeypatch):
    """An I/O error of macOS's F_FULLFSYNC is raised, with no fallback to `fsync`."""
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", Mock(side_effect=OSError(errno.EIO, "failed")))
    with pytest.raises(HostError, match="EIO"):
        KernelDisk().sync_directory(tmp_path)
