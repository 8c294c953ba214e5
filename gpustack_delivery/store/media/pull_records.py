"""The records that `pull` keeps in a folder, one for each request, as `.pull-<key>.json`.

A record has the paths that its request asked for, and the hash of each file that it wrote. A pinned
request also saves its commit and manifest, with which a later run needs no source. Release 0.6.0
saved only those, which say what it asked for, but not what it wrote: a file may have been there
before. Writers hold the folder's lock.
"""

import hashlib
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.errors import DeliveryError, HostError
from gpustack_delivery.host.paths import exists, glob
from gpustack_delivery.ports import Disk
from gpustack_delivery.store.files import read_record
from gpustack_delivery.store.markers import encode_listing, manifest_of
from gpustack_delivery.store.media.folder_lock import LOCK, lock_folder
from gpustack_delivery.store.workers import Workers

_RECORDS: Final = f".pull-{'[0-9a-f]' * 16}.json"
_RECORD_PATH: Final = re.compile(r"\.pull-[0-9a-f]{16}\.(json|copy)(/.*)?", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Pulled:
    """What one request has asked for and written. A path may have several versions in `written`."""

    asked: frozenset[str] = frozenset()
    written: frozenset[ManifestEntry] = frozenset()


def key_of(request: str) -> str:
    """Return the hash that stands for a request in the names of files."""
    return hashlib.sha256(os.fsencode(request)).hexdigest()


def record_of(folder: Path, request: str) -> Path:
    """Return the path of a request's record."""
    return folder / f".pull-{key_of(request)[:16]}.json"


def is_record(path: str) -> bool:
    """Return whether a model's path would take the place of a record, or of its temporary file."""
    return _RECORD_PATH.fullmatch(path) is not None


def read_pulls(folder: Path) -> dict[Path, Pulled]:
    """Return what earlier pulls did in a folder, by the path of their records."""
    return {path: _pulled(_read(path)) for path in glob(folder, _RECORDS)}


def save_pull(path: Path, pulled: Pulled, disk: Disk) -> None:
    """Write what a request has asked for and written into its record."""
    _write(path, _read(path) | _fields(pulled), disk)


def remember(folder: Path, request: str, commit: str, manifest: Manifest, workers: Workers) -> None:
    """Save in a folder the commit and manifest that a `pull` resolved to, ignoring errors."""
    path = record_of(folder, request)
    listing = msgspec.json.decode(encode_listing(manifest)) | {"revision": commit}
    with suppress(OSError, HostError):
        if recall(folder, request) != (commit, manifest):
            with lock_folder(folder, workers.clock, lambda: None):
                _write(path, listing | _fields(_pulled(_read(path))), workers.disk)
        elif exists(folder / LOCK):
            with lock_folder(folder, workers.clock, None):
                pass  # that removes the lock of a run that was killed here


def recall(folder: Path, request: str) -> tuple[str, Manifest] | None:
    """Return the commit and manifest that the same `pull` last saved in this folder, or None."""
    record = _read(record_of(folder, request))
    manifest = manifest_of(record, str(record.get("digest")))
    if manifest is None:
        return None
    return (str(record.get("revision", "")), manifest)


def _read(path: Path) -> Json:
    with suppress(HostError):  # another user's record proves nothing to this one
        return read_record(path) or {}
    return {}


def _pulled(record: Json) -> Pulled:
    """Read a record; a damaged one claims no file."""
    with suppress(TypeError, KeyError, ValueError, DeliveryError):
        written = frozenset(_entries(record.get("written", ())))
        asked = msgspec.convert(record.get("asked", ()), frozenset[str])
        asked = asked or frozenset(entry.path for entry in _entries(record.get("entries", ())))
        return Pulled(asked | {entry.path for entry in written}, written)
    return Pulled()


def _entries(listed: Iterable[Json]) -> Iterable[ManifestEntry]:
    for one in listed:
        fields = msgspec.convert((one["path"], one["size"], one["digest"]), tuple[str, int, str])
        # A manifest refuses a path that leads out of the folder.
        yield from Manifest.of([ManifestEntry(*fields)]).entries


def _fields(pulled: Pulled) -> Json:
    written = sorted((one.path, one.size_bytes, one.digest) for one in pulled.written)
    return {
        "asked": sorted(pulled.asked),
        "written": [{"path": path, "size": size, "digest": sum_} for path, size, sum_ in written],
    }


def _write(path: Path, record: Json, disk: Disk) -> None:
    temporary = path.with_suffix(".copy")
    try:
        temporary.unlink(
            missing_ok=True
        )  # a killed run may have left a hard link to a model's file
        temporary.write_bytes(msgspec.json.encode(record))
        disk.sync_file(temporary)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    disk.sync_directory(path.parent)
