"""Chooses where the demo's nodes keep their caches."""

import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

from conformance.demo.screen import format_size
from gpustack_delivery.errors import HostError

IN_MEMORY_BYTES: Final = 512 << 20
"""The most bytes that the demo stores on an in-memory filesystem, which /tmp often is."""
_SPARE_BYTES: Final = 64 << 20
_LARGE_TEMPORARY: Final = Path("/var/tmp")  # noqa: S108 - the cluster makes a private folder in it
_MOUNT_TABLE: Final = Path("/proc/self/mountinfo")
_MEMORY_FILESYSTEMS: Final = frozenset({"tmpfs", "ramfs", "devtmpfs"})


def choose_folder(size_bytes: int) -> Path:
    """Return TMPDIR, or if it is unset /tmp or /var/tmp, provided that it has enough space.

    Raises:
        HostError: no such folder has enough space.
    """
    folders = [Path(tempfile.gettempdir())]
    if not os.environ.get("TMPDIR") and os.access(_LARGE_TEMPORARY, os.W_OK):
        folders.append(_LARGE_TEMPORARY)
    needed_bytes = size_bytes + _SPARE_BYTES
    reasons = []
    for folder in folders:
        if size_bytes > IN_MEMORY_BYTES and _is_in_memory(folder):
            reasons.append(f"{folder} is in memory")
            continue
        free_bytes = shutil.disk_usage(folder).free
        if free_bytes >= needed_bytes:
            return folder
        reasons.append(f"{folder} has {format_size(free_bytes)} free")
    raise HostError(
        f"the nodes' copies need {format_size(needed_bytes)} of disk, but "
        f"{' and '.join(reasons)}: set TMPDIR to a folder with room, or choose files with --allow"
    )


def _is_in_memory(folder: Path) -> bool:
    device = folder.stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    try:
        lines = _MOUNT_TABLE.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return False
    types = {line.partition(" - ")[2].split()[0] for line in lines if line.split()[2] == number}
    return not types.isdisjoint(_MEMORY_FILESYSTEMS)
