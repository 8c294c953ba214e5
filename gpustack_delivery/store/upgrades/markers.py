"""Converts the markers of earlier releases to today's format."""

from contextlib import suppress
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.errors import as_host_error

WRITER: Final = 2
"""The version of the code that writes files, which is stored in each marker. Increase it when files
that an earlier release has verified must be hashed again, and name those in `first_check`.
"""
OPEN_TO_ALL: Final = {"audience": {"scope": "Everyone"}}
"""How releases up to 0.6.0 noted in a marker that every namespace may mount the tree."""


def converted(record: Json, path: Path) -> Json:
    """Return the content of the marker at `path`, with the fields that its release did not write.

    Raises:
        HostError: the marker's modification time cannot be read.
    """
    lacking: Json = {"writer": 1, "timesChecksum": 0}
    is_import = record.get("attempt") == 0 and "source" not in record  # downloads count from 1
    if is_import and "writer" not in record:
        lacking |= OPEN_TO_ALL
    record = lacking | record
    if not record.get("sealedNanoseconds"):
        # A marker is written after all files, so its own time stands in until it is rewritten.
        with as_host_error("a record cannot be read"), suppress(FileNotFoundError):
            record["sealedNanoseconds"] = path.lstat().st_mtime_ns
    return record


def was_open_to_all(marker: Json) -> bool:
    """Return whether a converted marker says that every namespace could mount its tree."""
    match marker:
        case {"audience": {"scope": "Everyone"}}:
            return True
    return False
