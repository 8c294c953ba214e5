"""The modification times of a tree's files, which depend on their content and not on the node.

OpenVINO's compile cache and Python's bytecode know a file by its path, its size and the whole
seconds of its time. The seconds therefore come from the file's hash: nodes can share such a cache,
and other content at the same path does not get a stale result. They lie between 1981 and 2019,
because ZIP refuses earlier dates, and so that they differ from those of any real write.

The fraction of the second is each copy's own. Otherwise `cp -p` could replace a file with another
node's copy that has decayed, and the check before a mount would see no change. A filesystem
that stores whole seconds has no fraction for that, so its files keep their real times.

A hard link has the time of the tree that it was taken from, which an earlier release may have
written. That time stays, because Pods and the other tree's marker rely on it.
"""

import hashlib
import os
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.store.files import if_supported

_NANOSECONDS: Final = 10**9
_SECONDS: Final = range(347_155_200, 1_577_836_800)
_GRAPHS: Final = (".xml", ".onnx", ".pdmodel", ".meta")
"""Files that name their weights in other files. OpenVINO looks at the time of the graph alone, and
a fine-tuned model has the same graph, so that time must depend on the whole model.
"""


def _is_graph(entry: ManifestEntry) -> bool:
    return entry.path.lower().endswith(_GRAPHS)


def _seconds(entry: ManifestEntry, manifest: Manifest) -> int:
    content = entry.digest + manifest.digest if _is_graph(entry) else entry.digest
    return _SECONDS[int.from_bytes(hashlib.sha256(content.encode()).digest()) % len(_SECONDS)]


def set_time(path: Path, entry: ManifestEntry, manifest: Manifest) -> None:
    """Give a verified file its time, unless it is a hard link or the filesystem cannot."""
    info = path.lstat()
    fraction = info.st_ctime_ns % _NANOSECONDS
    if info.st_nlink <= 1 and fraction:
        _set(path, info, _seconds(entry, manifest) * _NANOSECONDS + fraction)


def copy_time(source: Path, path: Path) -> None:
    """Give a copy of a tree's file the time that `set_time` gave the original, if it did."""
    info = source.lstat()
    if is_from_content(info):
        _set(path, info, info.st_mtime_ns)


def is_from_content(info: os.stat_result) -> bool:
    """Return whether a file has a time from `set_time`, which does not say when it was written."""
    return info.st_mtime_ns // _NANOSECONDS in _SECONDS


def may_keep_time(info: os.stat_result, entry: ManifestEntry, manifest: Manifest) -> bool:
    """Return whether another tree's file may become this one by a hard link, and so as it is."""
    return not _is_graph(entry) or info.st_mtime_ns // _NANOSECONDS == _seconds(entry, manifest)


def _set(path: Path, info: os.stat_result, modified_ns: int) -> None:
    with if_supported():
        os.utime(path, ns=(info.st_atime_ns, modified_ns), follow_symlinks=False)
