"""Chooses the files that a revalidation test-reads to prove access to a bucket or a registry.

Being allowed to list files does not prove that a credential may read them, but the source's owner
pays for every request. So all files are read only when an artifact first resolves, or resolves
again after a revocation. While it is resolved, each check reads the `ALWAYS_READ` largest files.

A bucket's permissions can differ by object, so its other objects are checked too. Each is assigned
a fixed moment in the revalidation interval, and is read by the first check after that moment. They
therefore cost one request each per interval, however often the Secret changes or the worker
restarts.
"""

from collections.abc import Sequence
from typing import Final

from gpustack_delivery.api_types.artifact import ArtifactStatus
from gpustack_delivery.api_types.manifest import ManifestEntry

ALWAYS_READ: Final = 8


def files_to_prove(
    files: Sequence[ManifestEntry], status: ArtifactStatus, now: float, interval_seconds: float
) -> list[ManifestEntry]:
    """Return the files to test-read now as proof of access to the source, the largest first.

    Args:
        interval_seconds: the revalidation interval, or 0 if one permission covers all files.
    """
    ordered = sorted(files, key=lambda entry: -entry.size_bytes)
    checked = status.last_validated_time
    if checked is None or not status.is_resolved:
        return ordered
    largest = ordered[:ALWAYS_READ]
    others = ordered[ALWAYS_READ:]
    if not interval_seconds:
        return largest
    passed = now - checked
    if passed < 0:  # the clock was set back
        passed = interval_seconds
    due = []
    for number, entry in enumerate(others):
        moment = number / len(others) * interval_seconds
        due_after = (moment - checked) % interval_seconds
        if due_after <= passed:
            due.append(entry)
    return largest + due
