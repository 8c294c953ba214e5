"""Parses Hugging Face file entries from a tree, a revision's details or a file's headers.

All three yield the same manifest.

Rules: AR-HF-01, AR-HF-02.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from gpustack_delivery.causes import Cause
from gpustack_delivery.errors import HubFault, ResolutionReason
from gpustack_delivery.sources.hub_api import invalid, unavailable
from gpustack_delivery.sources.listing import Tree
from gpustack_delivery.vocabulary.manifest import ManifestEntry

_MASKED: Final = "*" * 64
_SIZE: Final = re.compile(r"[0-9]{1,19}")
_ETAG: Final = re.compile(r'(?:W/)?"?([0-9a-f]{40}|[0-9a-f]{64})"?')


def siblings(details: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the name and entry of each well-formed item of a revision's `siblings`."""
    listed = details.get("siblings")
    for item in listed if isinstance(listed, list) else ():
        if isinstance(item, dict) and isinstance(name := item.get("rfilename"), str):
            yield name, item


def read_sibling(item: Mapping[str, Any]) -> ManifestEntry | None:
    """Parse an item of `siblings`; None if it lacks size or digest."""
    try:
        file = {
            "type": "file",
            "path": item["rfilename"],
            "size": item["size"],
            "oid": item["blobId"],
        }
        if large := item.get("lfs"):
            file["lfs"] = {"oid": large["sha256"], "size": large["size"]}
    except (TypeError, KeyError):
        return None
    return read_entry(file)


def read_head(path: str, headers: Mapping[str, str]) -> ManifestEntry | None:
    """Parse a file's headers, `X-Linked-*` for LFS; None if they lack size or digest."""
    etag = _ETAG.fullmatch(headers.get("X-Linked-Etag") or headers.get("ETag", ""))
    # Content-Range is present if a one-byte GET replaced the HEAD.
    whole = headers.get("Content-Range", "").rpartition("/")[2] or headers.get("Content-Length", "")
    size = headers.get("X-Linked-Size") or whole
    if etag is None or not _SIZE.fullmatch(size):
        return None
    return ManifestEntry(
        path, int(size), f"{'gitsha1' if len(etag[1]) == 40 else 'sha256'}:{etag[1]}"
    )


def add_entry(tree: Tree, item: Any, folder: str) -> None:
    """Add one entry of a listing to a tree."""
    entry = read_entry(item)
    if entry is not None:
        tree.add_file(entry, folder)
    elif isinstance(path := item.get("path"), str) and path:
        tree.add_folder(path, folder)
    else:
        raise unavailable("the hub's tree cannot be read")


def read_entry(item: Any) -> ManifestEntry | None:
    """Read one entry of a tree; None for a directory."""
    try:
        kind = item["type"]
        if kind == "directory":
            return None
        path, size, lfs = item["path"], item["size"], item.get("lfs")
        if kind != "file":
            raise invalid(
                f"the tree holds an entry that is neither file nor directory: {kind!r:.40}"
            )
        if not isinstance(path, str) or type(size) is not int:
            raise TypeError
        if lfs is None:
            return ManifestEntry(path, size, f"gitsha1:{item['oid']}")
        if lfs["oid"] == _MASKED:
            raise HubFault(
                ResolutionReason.ACCESS_DENIED,
                f"{Cause.GATED}: its listing hides the digests",
            )
        if lfs["size"] != size:
            raise invalid(f"the tree gives {path!a:.200} two sizes")
        return ManifestEntry(path, size, f"sha256:{lfs['oid']}")
    except (TypeError, KeyError, AttributeError):
        raise unavailable("the hub's tree cannot be read") from None
