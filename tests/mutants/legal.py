"""Variants of the product that the contract allows. A rule that fails for one asks too much."""

from __future__ import annotations

import math
from typing import Any

from gpustack_delivery.decisions.node import capacity
from gpustack_delivery.download import choosing, origin
from tests.mutants.seams import Patch, keeps, wrapping


@keeps(
    *("NS-DL-01", "NS-DL-10", "NS-DL-12", "NS-DL-13", "NS-DL-14", "NS-DL-15", "NS-DL-18"),
    *("NS-DL-21", "NS-DL-29", "NS-FR-07"),
)
def asks_for_other_ranges(patch: Patch) -> None:
    """Allowed variant: download in small ranges, with at most two open requests for each file.

    A request for a whole file has no Range header.
    """
    may_run_ahead = choosing._may_run_ahead
    range_header = origin._range_header

    def one_piece(self: Any, *_: Any, **__: Any) -> int:
        return self._piece

    def two_at_most(stats: Any, plan: Any, now: float) -> bool:
        return len(plan.requests) < 2 and may_run_ahead(stats, plan, now)

    def only_for_a_part(wanted: Any) -> dict[str, str]:
        if wanted.end - wanted.start == wanted.entry.size_bytes:
            return {}
        return range_header(wanted)

    patch.setattr(choosing.Chooser, "_unit", one_piece)
    patch.setattr(choosing.Chooser, "_length", one_piece)
    patch.setattr(choosing, "_may_run_ahead", two_at_most)
    patch.setattr(origin, "_range_header", only_for_a_part)


@keeps("NS-GC-10")
@wrapping(capacity, "_share")
def computes_a_share_in_floating_point(
    original: Any, name: str, text: str, default_percent: int, total_bytes: int
) -> Any:
    """Allowed variant: convert an eviction threshold to a percentage with floating-point error.

    For example, 35 of 125 comes out a little above 28 %, and is rounded up to 29 %.
    """
    if text.endswith("Mi"):
        return math.ceil(capacity.parse_bytes(text) / total_bytes * 100), ""
    return original(name, text, default_percent, total_bytes)
