"""Simulates a power cut: synced data survives, and the rest is kept, lost or torn at random.

For each inode the journal holds what its last fsync made durable: a file's bytes and mode, or a
folder's entries and mode. Later changes are decided for each inode independently:

    name      the durable or the current one; a new name may be missing, a removed one may be back
    content   durable or current bytes, page by page, with zeros where neither reached the disk
    mode      the durable or the current one

As on a real filesystem, a rename is atomic: neither its source nor its target is left without a
name unless the target is replaced, and the file has not both. Each name of a file with hard links
survives or not by itself, as a copy.
"""

import json
import os
import random
import stat
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from gpustack_delivery.store.files import delete_tree
from tests.soak.steps import record_durable

PAGE: Final = 4096
Dentry = tuple[int, str]


@dataclass(slots=True)
class Inode:
    """The current and the durable state of a file or folder; None where it has none.

    A dentry is the inode of a folder and a name in it.
    """

    directory: bool = False
    present: Dentry | None = None
    durable: Dentry | None = None
    present_mode: int | None = None
    durable_mode: int | None = None
    present_bytes: bytes | None = None
    durable_bytes: bytes | None = None


class PowerCut:
    """Applies random power cuts to a cache."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def __call__(self, cache: Path, journal: Path) -> None:
        """Rewrite a cache as a power cut might leave it, and record the result as synced."""
        inodes: dict[int, Inode] = {}
        links: dict[Dentry, int] = {}
        _read_present(cache, inodes, links)
        _split_links(inodes, links, _read_durable(journal, inodes))
        children: dict[int, list[tuple[str, int]]] = {}
        for number, (parent, name) in self._dentries(inodes).items():
            children.setdefault(parent, []).append((name, number))
        top = cache.stat().st_ino
        _empty(cache)
        _empty(journal)
        self._build(cache, children.get(top, []), inodes, children)
        _record_all(cache, journal)

    def _dentries(self, inodes: dict[int, Inode]) -> dict[int, Dentry]:
        """Choose each inode's folder and name after the power cut; lost inodes are left out."""
        chosen: dict[int, Dentry | None] = {}
        durable_owners = {
            inode.durable: number for number, inode in inodes.items() if inode.durable
        }
        current_owners = {
            inode.present: number for number, inode in inodes.items() if inode.present
        }
        for number, inode in inodes.items():
            # Favour the current name: a deep file survives only if all its parents do.
            chosen[number] = self._rng.choice((*[inode.present] * 11, inode.durable))
        for number, inode in inodes.items():
            before = inode.durable
            if before is None or inode.present is not None:
                continue
            replacement = current_owners.get(before)
            if replacement is not None:  # exactly one of the two keeps the name
                chosen[number] = None if chosen[replacement] == before else before
        pending = list(inodes)
        while pending:  # if two inodes claim a name, its current owner wins
            number = pending.pop()
            dentry = chosen[number]
            previous = durable_owners.get(dentry) if dentry is not None else None
            if dentry != inodes[number].present or previous in {None, number}:
                continue
            if chosen[previous] == dentry:
                chosen[previous] = inodes[previous].present
                pending.append(previous)
        return {number: dentry for number, dentry in chosen.items() if dentry is not None}

    def _build(
        self,
        folder: Path,
        entries: list[tuple[str, int]],
        inodes: dict[int, Inode],
        children: dict[int, list[tuple[str, int]]],
    ) -> None:
        for name, number in entries:
            inode = inodes[number]
            path = folder / name
            if inode.directory:
                path.mkdir()
                self._build(path, children.get(number, []), inodes, children)
            else:
                path.write_bytes(self._bytes(inode))
                # A new time would have the plugin hash the file, which a real power cut does not.
                os.utime(path, (1.5, 1.5))
            modes = [m for m in (inode.present_mode, inode.durable_mode) if m is not None]
            path.chmod(self._rng.choice(modes))

    def _bytes(self, inode: Inode) -> bytes:
        versions = [v for v in (inode.present_bytes, inode.durable_bytes) if v is not None]
        if inode.durable_bytes is None:
            versions.append(b"")
        length = len(self._rng.choice((*versions[:1] * 3, *versions)))
        pages = []
        for start in range(0, length, PAGE):
            page = self._rng.choice(versions)[start : min(start + PAGE, length)]
            pages.append(page.ljust(min(PAGE, length - start), b"\0"))
        return b"".join(pages)


def _read_present(folder: Path, inodes: dict[int, Inode], links: dict[Dentry, int]) -> None:
    parent = folder.stat().st_ino
    for path in folder.iterdir():
        info = path.lstat()
        if stat.S_ISSOCK(info.st_mode):  # it is lost here; the kills test one that stays behind
            continue
        inode = inodes[info.st_ino] = Inode(
            directory=stat.S_ISDIR(info.st_mode),
            present=(parent, path.name),
            present_mode=stat.S_IMODE(info.st_mode),
        )
        if inode.directory:
            _read_present(path, inodes, links)
        else:
            inode.present_bytes = path.read_bytes()
            if info.st_nlink > 1:
                links[parent, path.name] = info.st_ino


def _split_links(
    inodes: dict[int, Inode], links: dict[Dentry, int], synced: dict[Dentry, int]
) -> None:
    """Give each name of a file with hard links an inode of its own, with a negative number."""
    for count, (dentry, number) in enumerate(links.items(), 1):
        durable = dentry if synced.get(dentry) == number else None
        inodes[-count] = replace(inodes[number], present=dentry, durable=durable)
    for number in set(links.values()):
        del inodes[number]


def _read_durable(journal: Path, inodes: dict[int, Inode]) -> dict[Dentry, int]:
    """Add the fsynced state from the journal to `inodes`; return each synced dentry's inode."""
    listings = []
    for path in journal.iterdir():
        if path.name.startswith("f") and path.name[1:].isdigit():
            content = path.read_bytes()
            inode = inodes.setdefault(int(path.name[1:]), Inode())
            inode.durable_mode = int.from_bytes(content[:4], "big")
            inode.durable_bytes = content[4:]
        elif path.name.startswith("d"):
            listings.append((json.loads(path.read_text()), int(path.name[1:])))
    for listing, number in sorted(listings, key=lambda found: found[0]["serial"]):
        inode = inodes.setdefault(number, Inode(directory=True))
        inode.directory = True
        inode.durable_mode = listing["mode"]
    for listing, number in sorted(listings, key=lambda found: found[0]["serial"]):
        for name, child in listing["entries"].items():
            if child in inodes:  # or it was never synced and is gone
                inodes[child].durable = (number, name)
    return {
        (number, name): child
        for listing, number in listings
        for name, child in listing["entries"].items()
    }


def _empty(folder: Path) -> None:
    for path in folder.iterdir():
        delete_tree(path)


def _record_all(folder: Path, journal: Path) -> None:
    """Record everything in a folder as durable."""
    entries = {}
    for path in folder.iterdir():
        info = path.lstat()
        entries[path.name] = info.st_ino
        if stat.S_ISDIR(info.st_mode):
            _record_all(path, journal)
        else:
            record_durable(journal, info.st_ino, (stat.S_IMODE(info.st_mode), path.read_bytes()), 0)
    info = folder.stat()
    record_durable(journal, info.st_ino, (stat.S_IMODE(info.st_mode), entries), 0)
