"""The format of an export, and its writers. In the code, an export is called a medium.

An export is a folder, or a tar archive with the same paths. Each tree in it has these members:

    <hex>/manifest.json    the listing, as in a cache; it comes first
    <hex>/tree/<path>      the files

An archive is read and written sequentially, so it can be a pipe. The content of an export is not
trusted: on import, the listing must hash to the digest `<hex>`, and each file must match the
listing.

`exporting` writes trees to an export. `reading` and `importing` read them back.
"""

import os
import shutil
import sys
import tarfile
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Final

from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.store.files import FILE_MODE, make_folders

LISTING: Final = "manifest.json"
LISTING_BYTES: Final = 64 << 20
COPY_BYTES: Final = 1 << 20
PIPE: Final = "-"
_COMPRESSED: Final = (".gz", ".tgz", ".bz2", ".xz", ".zst", ".zip", ".7z", ".rar")

AddFile = Callable[[str, int, IO[bytes]], None]
"""Adds a file to an export, given its name, its size, and its content, which is read to its end."""
Members = Generator[tuple[str, int, IO[bytes]]]
"""The name, size and content of each file of an export. Read the content before advancing."""


def _add_to_folder(folder: Path, name: str, _size_bytes: int, content: IO[bytes]) -> None:
    path = folder / name
    make_folders(path.parent)
    # The temporary file is outside `tree`, because a model may have a file of any name.
    with _replacing(path, folder / Path(name).parts[0] / ".unfinished") as file:
        shutil.copyfileobj(content, file, COPY_BYTES)


@contextmanager
def _replacing(path: Path, temporary: Path) -> Iterator[IO[bytes]]:
    """Yield a file that replaces `path` when it is complete, and is deleted otherwise."""
    try:
        with temporary.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        with suppress(OSError):
            temporary.unlink()


def _add_to_tar(archive: tarfile.TarFile, name: str, size_bytes: int, content: IO[bytes]) -> None:
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    member.mode = FILE_MODE
    archive.addfile(member, content)


@contextmanager
def write_medium(destination: str) -> Iterator[AddFile]:
    """Open an export for writing.

    The destination `-` is standard output, a name that ends in `.tar` is an archive, and any other
    name is a folder. An archive is written under a temporary name and renamed when it is complete.

    Raises:
        ConfigurationError: the destination is a terminal, has the suffix of a compressed archive,
            or is a file where a folder is needed.
        OSError: the destination cannot be written.
    """
    if destination == PIPE and sys.stdout.isatty():
        raise ConfigurationError(
            "standard output is a terminal, which would corrupt the archive: send it to a file, "
            "and leave out the -t of kubectl exec"
        )
    if destination.lower().endswith(_COMPRESSED):
        raise ConfigurationError(
            f"archives are not compressed: name a folder or a .tar: {destination}"
        )
    if destination == PIPE:
        with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as archive:
            yield partial(_add_to_tar, archive)
        sys.stdout.buffer.flush()
    elif destination.lower().endswith(".tar"):
        with (
            _replacing(Path(destination), Path(f"{destination}.unfinished")) as file,
            tarfile.open(fileobj=file, mode="w|") as archive,
        ):
            yield partial(_add_to_tar, archive)
    else:
        try:
            Path(destination).mkdir(parents=True, exist_ok=True)
        except FileExistsError, NotADirectoryError:
            raise ConfigurationError(
                f"{destination} is not a folder: name one, or NAME.tar for an archive"
            ) from None
        yield partial(_add_to_folder, Path(destination))
