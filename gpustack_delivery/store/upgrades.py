"""Compatibility with caches that earlier releases have written.

An upgraded plugin keeps the cache that it finds. This module collects what the store needs to know
about older formats: how to convert partial downloads, which published files to hash again, and
which values to assume for fields that older records lack.
"""

import hashlib
import os
import re
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.store.files import FILE_MODE
from gpustack_delivery.store.incoming.state import StateFolder, checkpoint_of

WRITER: Final = 2
"""The version of the code that writes files, which is stored in each marker. Increase it when files
that an earlier release has verified must be hashed again.
"""
AT_RISK_BYTES: Final = 2 << 20
"""In a file up to this size, writer version 1 could replace bytes with zeros after hashing them."""
READ_ONLY_FILE: Final = stat.S_IFREG | 0o444
READ_ONLY_FOLDER: Final = stat.S_IFDIR | 0o555
"""Earlier releases published files and folders with these read-only modes."""
WEIGHTS_BYTES: Final = 16 << 20
NAMED_BY_PATH: Final = re.compile(r"/\d+/(tree|state/[^/]+)/")
"""Matches the folders of a partial download in which files are stored under their own paths."""
OPEN_TO_ALL: Final = {"audience": {"scope": "Everyone"}}
"""How releases up to 0.6.0 noted in a marker that every namespace may mount the tree."""
_OLD_NO_PEER_MESSAGE: Final = "no node holds"
"""Earlier releases had no field for a failure's source, so only this text shows that it was peers.
It describes records that are already written, and must not follow a rewording of today's message.
"""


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


def is_at_risk(entry: ManifestEntry, writer: int) -> bool:
    """Return whether a bug in the release that wrote a file may have corrupted it after hashing."""
    return writer < WRITER and entry.size_bytes <= AT_RISK_BYTES


def suits_new_tree(info: os.stat_result) -> bool:
    """Return whether a file's mode is acceptable in a new tree, which a hard link would inherit.

    A read-only file from an earlier release breaks programs that copy a model's code together with
    its mode. A large file is linked anyway: it is presumably weights, and the space matters more.
    """
    if info.st_mode == READ_ONLY_FILE:
        return info.st_size >= WEIGHTS_BYTES
    return stat.S_IMODE(info.st_mode) == FILE_MODE


def unrecorded_source(record: Mapping[str, object]) -> str | None:
    """Infer which source a failed download used, for an old failure record that names none.

    The result is "peers" if the message shows that only peers were tried. Otherwise it is None, and
    the failure applies to every source.
    """
    if _OLD_NO_PEER_MESSAGE in str(record.get("message", "")):
        return "peers"
    return None


def was_open_to_all(marker: Json) -> bool:
    """Return whether an earlier release let every namespace mount a tree by its digest."""
    match marker:
        case {"audience": {"scope": "Everyone"}}:
            return True
        case {"audience": _} | {"writer": _} | {"source": _}:
            return False
    return marker.get("attempt") == 0  # an import of the first builds; downloads count from 1
