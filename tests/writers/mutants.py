"""Deliberate bugs that make the worker lose updates, to show that `make walk` detects them."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import pytest

from gpustack_delivery.kube.controller import Controller
from gpustack_delivery.kube.informer import Informer
from gpustack_delivery.worker.controllers.shares.pins import Pins

Patch = pytest.MonkeyPatch


def gives_up_at_a_failure(patch: Patch) -> None:
    """Deliberate bug: never retry a reconcile that failed or conflicted."""
    run = Controller._try_reconcile

    def once(controller: Any, key: Any) -> tuple[float | None, bool]:
        again, failed = run(controller, key)
        if key in controller._failures:
            return None, failed
        return again, failed

    patch.setattr(Controller, "_try_reconcile", once)


def trusts_its_last_list(patch: Patch) -> None:
    """Deliberate bug: notify no listener of the changes that a relist finds."""
    read = Informer._list

    def list_silently(informer: Any) -> None:
        listeners = informer._listeners
        if informer.synced:
            informer._listeners = []
        read(informer)
        informer._listeners = listeners

    patch.setattr(Informer, "_list", list_silently)


def pins_for_one_prefetch(patch: Patch) -> None:
    """Deliberate bug: let one of a namespace's pinned digests replace all others."""
    set_pins = Pins.set_pins

    def replace_pins(pins: Any, namespace: str, wanted: Mapping[str, frozenset[str]]) -> None:
        set_pins(pins, namespace, {digest: wanted[digest] for digest in sorted(wanted)[:1]})

    patch.setattr(Pins, "set_pins", replace_pins)


MUTANTS: Final[Mapping[str, Callable[[Patch], None]]] = {
    mutant.__name__.replace("_", "-"): mutant
    for mutant in (gives_up_at_a_failure, trusts_its_last_list, pins_for_one_prefetch)
}
"""Every mutant by its name on the command line."""
