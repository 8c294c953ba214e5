"""Links to files of other trees, between the moment they are made and the tree's publication.

A file in a published tree is shared by every tree that links it, and must never be opened for
writing. So links are not created in the tree that the download engine writes: they wait in its
state directory, under the hash of their path, and are added to the tree when all other files are
complete. An older version that finds them there ignores them and downloads the files.

`linking` makes them, `downloading.checkpoints` counts them as finished files, `trees` places them.
"""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from gpustack_delivery.vocabulary.manifest import ManifestEntry

_SUFFIX: Final = ".link"


def link_of(state: Path, path: str) -> Path:
    """Return the location in the state directory of the link for a manifest path."""
    return state / (hashlib.sha256(path.encode()).hexdigest() + _SUFFIX)


def linked(state: Path, entries: Iterable[ManifestEntry]) -> set[str]:
    """Return the paths of those files whose link waits in a state directory."""
    sizes = {}
    with suppress(OSError), os.scandir(state) as listing:  # what is not seen is downloaded
        for found in listing:
            if found.name.endswith(_SUFFIX) and found.is_file(follow_symlinks=False):
                sizes[found.name] = found.stat(follow_symlinks=False).st_size
    if not sizes:
        return set()
    return {e.path for e in entries if sizes.get(link_of(state, e.path).name) == e.size_bytes}


def linked_bytes(state: Path, entries: Iterable[ManifestEntry]) -> int:
    """Return the size of the files whose link waits: they take no space of their own."""
    waiting = linked(state, entries := tuple(entries))
    return sum(entry.size_bytes for entry in entries if entry.path in waiting)


def place(workspace: Path, entries: Iterable[ManifestEntry]) -> int:
    """Give every waiting link its name in the attempt's tree; return how many there are.

    They keep their names in the state directory too, so that a publication which is cut short
    loses none.

    Raises:
        OSError: a filesystem call failed.
    """
    state, tree = workspace / "state", workspace / "tree"
    waiting = linked(state, entries)
    for path in waiting:
        name = tree / path
        name.parent.mkdir(parents=True, exist_ok=True)
        try:
            os.link(link_of(state, path), name)
        except FileExistsError:  # it was downloaded all the same
            continue
        except OSError as error:
            if error.errno != errno.EMLINK:
                raise
            link_of(state, path).rename(name)
    return len(waiting)
