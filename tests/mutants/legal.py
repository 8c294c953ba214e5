"""Variants of the product that the contract allows. A rule that fails for one asks too much."""

import math
from dataclasses import replace
from typing import Any

from gpustack_delivery.api_types.node_store import ReportedModels
from gpustack_delivery.decisions.node import capacity, reporting
from gpustack_delivery.download import choosing, origin, plan
from tests.mutants.seams import Mutant, Overridden, Patch, do_nothing, keeps, wrapping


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


_WITH_SEVERAL_FILES = ("NS-DL-06", "NS-DL-12", "NS-DL-29", "NS-GC-04", "NS-RES-05", "NS-RES-16")


@keeps(*_WITH_SEVERAL_FILES)
@wrapping(plan.Backlog, "__post_init__")
def fetches_the_last_file_first(original: Any, self: Any) -> None:
    """Allowed variant: download a model's files in the reverse order of its manifest."""
    original(self)
    self._order.reverse()


@keeps(*_WITH_SEVERAL_FILES)
def fetches_one_file_at_a_time(patch: Patch) -> None:
    """Allowed variant: ask the hub for a file only when the one before it has arrived."""
    choose_at = choosing.Chooser._choose_at

    def in_turn(self: Any, stats: Any, available: Any) -> Any:
        backlog = self.backlog
        only_the_hub = len(self.in_use) == 1 and not stats.source.name
        if only_the_hub and any(each.gaps or each.requests for each in self.plans.values()):
            self.backlog = Overridden(backlog, next_at=do_nothing)
        try:
            return choose_at(self, stats, available)
        finally:
            self.backlog = backlog

    patch.setattr(choosing.Chooser, "_choose_at", in_turn)


@keeps("NS-RES-07", "NS-RES-19", "NS-RES-20")
@wrapping(reporting, "content")
def lists_models_by_digest(original: Any, facts: Any, stored: Any, *, now: float) -> Any:
    """Allowed variant: sort status.models by digest, since it is a map."""
    status = original(facts, stored, now=now)
    entries = sorted(status.models.possibly_stale, key=lambda entry: entry.digest)
    return replace(status, models=ReportedModels(tuple(entries)))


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


_VARIANTS = [each for each in globals().values() if isinstance(each, Mutant)]


@keeps(*sorted({rule for variant in _VARIANTS for rule in variant.rules}))
def all_variants_together(patch: Patch) -> None:
    """Allowed variant: all of the above. A test may pass with each alone, and fail with two."""
    for variant in _VARIANTS:
        variant.apply(patch)
