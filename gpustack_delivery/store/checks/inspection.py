"""The periodic inspection, which notices damage to published trees between mounts.

Each pass reads every tree's marker. It also checks the metadata of up to `FILES_PER_PASS` files,
beginning with mounted trees and then small ones. The trees that do not fit in this budget are
checked in the background instead, one every 15 minutes in rotation. The cost of an idle cache
therefore does not grow with its number of files.
"""

from collections.abc import Container
from math import inf
from typing import Final

from gpustack_delivery.ports import Clock
from gpustack_delivery.store.files import log_host_error
from gpustack_delivery.store.trees import Trees

FILES_PER_PASS: Final = 10_000
TURN_SECONDS: Final = 900.0


class Inspection:
    """Checks one cache's trees for damage without hashing. Only one thread may call `run`."""

    def __init__(self, trees: Trees, clock: Clock) -> None:
        self._trees = trees
        self._clock = clock
        self._last_turn = clock.monotonic()
        self._turns: dict[str, float] = {}

    def run(self, mounted: Container[str]) -> set[str]:
        """Check every tree's marker file, and the metadata of up to `FILES_PER_PASS` files.

        Mounted trees go first. Return the digests of the trees whose files were checked.

        Raises:
            HostError: the published trees cannot be listed.
        """
        trees = self._trees
        budget = FILES_PER_PASS
        covered = set()
        trees.load()
        trees.checker.listings.drop_idle()
        markers = sorted(trees.markers(), key=lambda m: (m.digest not in mounted, m.file_count))
        for marker in markers:
            in_budget = marker.file_count <= budget
            if in_budget:
                budget -= marker.file_count
                covered.add(marker.digest)
            with log_host_error(f"{marker.digest} not checked"):
                trees.checker.inspect(marker, files=in_budget)
        self._take_turn([marker.digest for marker in markers if marker.digest not in covered])
        return covered

    def _take_turn(self, digests: list[str]) -> None:
        """Every `TURN_SECONDS`, schedule a background check of the next of these trees in turn."""
        now = self._clock.monotonic()
        self._turns = {digest: self._turns.get(digest, -inf) for digest in digests}
        if digests and now - self._last_turn >= TURN_SECONDS:
            digest = min(digests, key=self._turns.__getitem__)
            self._turns[digest] = now
            self._last_turn = now
            self._trees.checker.postpone(digest)
