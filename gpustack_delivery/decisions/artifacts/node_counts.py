"""Counts the nodes that hold a digest by state, and averages the progress of their downloads.

No node is named, because tenants can read the result in an artifact's status.
"""

from collections.abc import Iterable
from typing import Final

from gpustack_delivery.api_types.artifact import NodeCounts
from gpustack_delivery.api_types.node_store import ModelEntry, ModelState

# The mean progress is rounded down to a multiple of this (AR-RES-07).
STEP_PERCENT: Final = 5


def count(entries: Iterable[ModelEntry]) -> NodeCounts:
    """Count the nodes' status entries for one digest by state, and average their progress.

    Rule: AR-RES-07.
    """
    by_state: dict[ModelState, list[ModelEntry]] = {state: [] for state in ModelState}
    for entry in entries:
        by_state[entry.state].append(entry)
    downloading = by_state[ModelState.DOWNLOADING]
    percent = None
    if downloading:
        mean = sum(_percent(entry) for entry in downloading) / len(downloading)
        percent = int(mean) // STEP_PERCENT * STEP_PERCENT
    return NodeCounts(
        ready=len(by_state[ModelState.READY]),
        downloading=len(downloading),
        failed=len(by_state[ModelState.FAILED]),
        downloading_percent=percent,
    )


def progress_step(entry: ModelEntry) -> tuple[ModelState, int]:
    """Return a status entry's state and its progress in 5 % steps, to detect relevant changes."""
    if entry.state is not ModelState.DOWNLOADING:
        return entry.state, 0
    return entry.state, int(_percent(entry)) // STEP_PERCENT


def _percent(entry: ModelEntry) -> float:
    """Return a download's percentage, 0 while its size is unknown."""
    if not entry.size_bytes:
        return 0.0
    return min(entry.downloaded_bytes * 100 / entry.size_bytes, 100.0)
