"""Partial downloads of 0.1.0, which stored files under their own paths.

Today's names contain a file's hash. An old partial download has no listing that would give those,
so it is converted only when an attempt resumes it.
"""

import hashlib
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from gpustack_delivery.store.incoming.state import StateFolder, checkpoint_of
from gpustack_delivery.store.upgrades.first_check import AT_RISK_BYTES

NAMED_BY_PATH: Final = re.compile(r"/\d+/(tree|state/[^/]+)/")
"""Matches the folders of a partial download in which files are stored under their own paths."""


def convert_partial(state: StateFolder) -> None:
    """Convert a partial download from the older format, which named files by their paths.

    A checkpoint is kept only if its file is larger than `AT_RISK_BYTES`. Complete files lose their
    verified status, so the ingest hashes them again.

    Raises:
        OSError: a filesystem call failed.
    """
    state.take_in(state.path / "verified")
    for top in (state.path / "incoming", state.tree):
        for entry, content in state.take_in(top).items():
            name = hashlib.sha256(entry.path.encode(errors="surrogateescape")).hexdigest()
            if entry.size_bytes > AT_RISK_BYTES:
                with suppress(FileNotFoundError):
                    (state.path / f"{name}.json").rename(checkpoint_of(content))
    for name in ("file", "link"):  # temporary files of an import
        (state.path.parent / name).unlink(missing_ok=True)


def was_reused(path: Path) -> bool:
    """Return whether an earlier release used this path for a file shared with another tree."""
    if path.parent.parts[-2:] == ("state", "borrowed"):
        return True
    return path.parent.name == "state" and path.suffix in {".link", ".new"}
