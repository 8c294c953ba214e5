"""Tests and globs paths like `pathlib`, but never mistakes an I/O error for a missing file.

`os.path.exists` and its relatives answer False after any error. Those of `pathlib` do so too, and
`Path.glob` takes an unreadable folder for an empty one. A failing disk would then look like an
empty cache. The product therefore uses only this module.

A path is missing if it or one of its parents does not exist, or if it is a loop of symlinks. Any
other error, such as EIO, EACCES or ENAMETOOLONG, is raised as an OSError. A caller that cannot
handle one passes `if_unknown`, the answer that is safe for it.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Final

_MISSING: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})


def exists(path: Path, *, if_unknown: bool | None = None) -> bool:
    """Return whether a path exists. A symlink exists only if its target does."""
    return _has_mode(path.stat, lambda _: True, if_unknown=if_unknown)


def lexists(path: Path, *, if_unknown: bool | None = None) -> bool:
    """Return whether a path exists, even as a broken symlink."""
    return _has_mode(path.lstat, lambda _: True, if_unknown=if_unknown)


def present_in(folder: Path, paths: Iterable[str]) -> set[str]:
    """Return the relative paths that `lexists` finds in a folder, without a `Path` for each."""
    return {
        path
        for path in paths
        if _has_mode(partial(os.lstat, f"{folder}/{path}"), lambda _: True, if_unknown=None)
    }


def is_dir(path: Path, *, if_unknown: bool | None = None) -> bool:
    """Return whether a path is a folder, or a symlink to one."""
    return _has_mode(path.stat, stat.S_ISDIR, if_unknown=if_unknown)


def is_file(path: Path, *, if_unknown: bool | None = None) -> bool:
    """Return whether a path is a regular file, or a symlink to one."""
    return _has_mode(path.stat, stat.S_ISREG, if_unknown=if_unknown)


def is_symlink(path: Path, *, if_unknown: bool | None = None) -> bool:
    """Return whether a path is a symlink."""
    return _has_mode(path.lstat, stat.S_ISLNK, if_unknown=if_unknown)


def glob(folder: Path, pattern: str, *, skip_forbidden: bool = False) -> list[Path]:
    """Return the sorted paths below a folder that match a pattern, as `Path.glob` reads it.

    Args:
        skip_forbidden: whether to skip folders that this user may not read, such as `lost+found`.

    Raises:
        OSError: a folder cannot be read.
    """
    found = [folder]
    for part in pattern.split("/"):
        parents = found
        found = []
        for parent in parents:
            with _skipped_if_missing(or_forbidden=skip_forbidden):
                found += _matches(parent, part, skip_forbidden=skip_forbidden)
    return sorted(found)


def _has_mode(
    look: Callable[[], os.stat_result], wanted: Callable[[int], bool], *, if_unknown: bool | None
) -> bool:
    try:
        return wanted(look().st_mode)
    except ValueError:  # no file can have this name, for example because it contains a NUL
        return False
    except OSError as error:
        if error.errno in _MISSING:
            return False
        if if_unknown is None:
            raise
        return if_unknown


def _matches(parent: Path, part: str, *, skip_forbidden: bool) -> list[Path]:
    """Return the paths that one component of a glob pattern matches in the folder `parent`."""
    if part == "**":
        folders = [parent]
        for folder in folders:  # the list grows while it is read
            with _skipped_if_missing(or_forbidden=skip_forbidden), os.scandir(folder) as entries:
                folders += [Path(one) for one in entries if one.is_dir(follow_symlinks=False)]
        return folders
    if not set(part) & set("*?["):
        return [parent / part] if lexists(parent / part) else []
    with os.scandir(parent) as entries:
        return [parent / entry.name for entry in entries if fnmatchcase(entry.name, part)]


@contextmanager
def _skipped_if_missing(*, or_forbidden: bool) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        forbidden = isinstance(error, PermissionError)
        if error.errno not in _MISSING and not (forbidden and or_forbidden):
            raise
