"""Reads the little that the launcher needs from x86-64 ELF images."""

import mmap
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Final

_HEADER: Final = struct.Struct("<6s12xH20xQ10xHHH")
_SECTION: Final = struct.Struct("<I20xQQ")
_SYMBOL: Final = struct.Struct("<I20x")
_VALUE_IN_SYMBOL: Final = 8
_X86_64: Final = (b"\x7fELF\x02\x01", 62)


def is_go_binary(file: Path) -> bool:
    """Return whether a file is a Go program for x86-64, stripped or not."""
    try:
        with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, prot=mmap.PROT_READ) as image:
            return b".go.buildinfo" in _sections(image)
    except OSError, ValueError:
        return False


def symbol_value_position(image: bytes, name: bytes) -> int:
    """Return the position in an image of the field that holds a dynamic symbol's address.

    Raises:
        ValueError: the image is unreadable, or has no such symbol.
    """
    sections = _sections(image)
    symbols = sections.get(b".dynsym", range(0))
    names = sections.get(b".dynstr", range(0))
    for position in symbols[:: _SYMBOL.size]:
        if _text(image, names.start + _SYMBOL.unpack_from(image, position)[0]) == name:
            return position + _VALUE_IN_SYMBOL
    raise ValueError(f"there is no symbol {name.decode()}")


def _sections(image: bytes | mmap.mmap) -> Mapping[bytes, range]:
    """Return the positions of each section, by its name. Raises ValueError."""
    try:
        magic, machine, table, entry_size, count, of_names = _HEADER.unpack_from(image)
        if (magic, machine) != _X86_64:
            raise ValueError("the image is not in the ELF format for x86-64")
        entries = [_SECTION.unpack_from(image, table + n * entry_size) for n in range(count)]
        names = entries[of_names][1]
        return {_text(image, names + name): range(at, at + size) for name, at, size in entries}
    except (struct.error, IndexError, OverflowError) as error:
        raise ValueError("the image has no readable table of sections") from error


def _text(image: bytes | mmap.mmap, position: int) -> bytes:
    return image[position : image.find(b"\0", position)]
