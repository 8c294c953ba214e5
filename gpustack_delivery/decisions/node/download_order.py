"""Decides which namespace's download starts next when a node has more than it can run at once."""

from collections import Counter
from collections.abc import Sequence


def next_namespace(running: Counter[str], waiting: Sequence[str], places: int) -> str | None:
    """Return the waiting namespace with the fewest running downloads, or None if all must wait.

    A namespace below its equal share of the `places` may start a download even if all places are
    taken. Waiting for a free place could take days behind a slow source, and a download that was
    stopped to free one would have to list its files and reserve its space again.
    """
    if not waiting:
        return None
    first = min(waiting, key=running.__getitem__)
    share = max(1, places // len({*running, *waiting}))
    if running.total() < places or running[first] < share:
        return first
    return None
