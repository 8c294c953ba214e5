"""What the first check of a tree makes up for, if a release up to 0.2.0 has published it.

Writer version 1 could replace the bytes of a small file with zeros after it had hashed them.
These releases also recorded no checksum of the files' modification times.
"""

import os
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.store.file_times import is_from_content
from gpustack_delivery.store.markers import Marker
from gpustack_delivery.store.upgrades.markers import WRITER

AT_RISK_BYTES: Final = 2 << 20
"""The largest file that writer version 1 could corrupt."""


def is_due(marker: Marker) -> bool:
    """Return whether a tree may hold corrupt files, and has not been checked for them."""
    return marker.writer < WRITER


def knows_times(marker: Marker) -> bool:
    """Return whether a marker has a checksum with which the files' times can be compared."""
    return marker.times_checksum != 0


def must_hash(marker: Marker, entry: ManifestEntry, info: os.stat_result) -> bool:
    """Return whether a file must be hashed, because its marker is too old to vouch for it."""
    if is_due(marker) and entry.size_bytes <= AT_RISK_BYTES:
        return True
    if knows_times(marker):
        return False
    return info.st_mtime_ns > marker.sealed_ns or is_from_content(info)  # from a later tree
