"""Writes published trees to a folder or tar archive, verifying each file's hash.

`export_command` runs it. Rules: NS-DL-16.
"""

from __future__ import annotations

import io
import os
from pathlib import Path
from typing import IO, cast

from gpustack_delivery.adapters.hashing import Hasher, Hashing
from gpustack_delivery.errors import HostFault
from gpustack_delivery.node.cache import hex_of
from gpustack_delivery.node.markers import encode_listing, read_listing, read_marker
from gpustack_delivery.node.media import LISTING, MediumWriter
from gpustack_delivery.node.records import open_nofollow
from gpustack_delivery.vocabulary.manifest import Manifest


def export_tree(cache_root: Path, digest: str, medium: MediumWriter, hashing: Hashing) -> Manifest:
    """Write one published tree; return its listing.

    Raises:
        HostFault: it is damaged; the medium holds a part of it, which `import` rejects.
        OSError: it cannot be read, or the medium cannot be written.
    """
    directory, name = cache_root / "published" / hex_of(digest), hex_of(digest)
    manifest = read_listing(directory, digest)
    if manifest is None or read_marker(directory, digest) is None:
        raise HostFault(f"{digest} is damaged: `gpustack-delivery verify` says how")
    listing = encode_listing(manifest)
    medium.add(f"{name}/{LISTING}", len(listing), io.BytesIO(listing))
    for entry in manifest.entries:
        hasher = hashing.start(entry.algorithm, entry.size_bytes)
        with os.fdopen(open_nofollow(directory / "tree" / entry.path), "rb") as file:
            content = cast("IO[bytes]", HashedReader(file, hasher))
            medium.add(f"{name}/tree/{entry.path}", entry.size_bytes, content)
        if hasher.hexdigest() != entry.hex:
            raise HostFault(f"{digest}: {entry.path!r} is damaged and was not exported whole")
    return manifest


class HashedReader:
    """A file whose bytes are hashed as they are read."""

    def __init__(self, file: IO[bytes], hasher: Hasher) -> None:
        self._file = file
        self._hasher = hasher

    def read(self, size: int) -> bytes:
        """Return the next bytes, at most `size`; none at the end."""
        piece = self._file.read(size)
        self._hasher.update(piece)
        return piece
