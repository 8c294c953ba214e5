"""Mutants of node configuration from Settings, ModelStores and kubelet's thresholds."""

from dataclasses import replace
from typing import Any

from gpustack_delivery.api_types.node_store import KubeletThresholds
from gpustack_delivery.decisions import kept_settings
from gpustack_delivery.decisions.node import configuration
from gpustack_delivery.decisions.node.configuration import read_thresholds
from gpustack_delivery.decisions.settings import check_seeds
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.worker import options
from gpustack_delivery.worker.controllers import kubelets
from gpustack_delivery.worker.controllers.kubelets import Kubelets, ThresholdReading
from gpustack_delivery.worker.settings import Settings
from tests.mutants.seams import Patch, breaks, do_nothing, replacing, wrapping


@breaks("MP-RES-01")
def treats_a_zero_pool_limit_as_unset(patch: Patch) -> None:
    _limit(patch, lambda spec: replace(spec, bytes_per_second=spec.bytes_per_second or None))


@breaks("MP-RES-01")
def treats_an_unset_pool_limit_as_zero(patch: Patch) -> None:
    _limit(patch, lambda spec: replace(spec, bytes_per_second=spec.bytes_per_second or 0))


@breaks("MP-RES-02")
def ignores_pools(patch: Patch) -> None:
    patch.setattr(configuration, "winner", lambda *_: None)


@breaks("MP-RES-03")
def lets_the_last_name_win(patch: Patch) -> None:
    """Deliberate bug: if several ModelStores match a node, use the alphabetically last."""
    patch.setattr(
        configuration,
        "winner",
        lambda stores, labels: max(
            (each for each in stores if each.spec.node_selector.matches(labels)),
            key=lambda each: each.metadata.name,
            default=None,
        ),
    )


@breaks("NS-OWN-04")
def ignores_setting_changes(patch: Patch) -> None:
    """Deliberate bug: apply a Setting only when the node changes for another reason."""
    patch.setattr(Settings, "subscribe", do_nothing)


@breaks("NS-OWN-05")
def falls_back_to_the_default(patch: Patch) -> None:
    """Deliberate bug: replace an invalid Setting with its default, not its last valid value."""

    rolled_back = kept_settings._rolled_back
    patch.setattr(
        kept_settings, "_rolled_back", lambda values, bad, _: rolled_back(values, bad, {})
    )


@breaks("NS-OWN-06")
def reads_kubelets_once(patch: Patch) -> None:
    """Deliberate bug: never refresh kubelet's disk eviction thresholds periodically."""
    patch.setattr(kubelets, "READ_SECONDS", 1e9)


@breaks("NS-OWN-06")
@wrapping(Kubelets, "read")
def skips_the_kubelet_read_before_a_write(original: Any, self: Any, node: str) -> None:
    if self.reading(node) is None:
        original(self, node)


@breaks("NS-OWN-07")
@wrapping(Kubelets, "_fetch")
def drops_thresholds_on_failure(
    original: Any, self: Any, node: str, _last: Any
) -> tuple[ThresholdReading, float]:
    """Deliberate bug: forget kubelet's last known disk thresholds when it does not respond."""
    reading, again = original(self, node, None)
    return replace(reading, hard=reading.hard or KubeletThresholds()), again


@breaks("NS-RES-03")
def omits_the_imagefs_threshold(patch: Patch) -> None:
    patch.setattr(
        kubelets,
        "read_thresholds",
        lambda *asked: replace(read_thresholds(*asked), imagefs_available=""),
    )


@breaks("OP-SET-02")
def starts_on_a_bad_seed(patch: Patch) -> None:
    """Deliberate bug: start the worker although its environment has an invalid Setting."""
    patch.setattr(options, "check_seeds", do_nothing)


@breaks("OP-SET-02")
@replacing(options, "check_seeds")
def omits_the_variable_from_seed_errors(environment: Any) -> None:
    try:
        check_seeds(environment)
    except ConfigurationError:
        raise ConfigurationError("the worker's environment holds a bad seed") from None


def _limit(patch: Patch, change: Any) -> None:
    """Compute a node's download limits from `change(spec)` instead of its ModelStore's spec."""
    fields = configuration._fields

    def limited(values: Any, part: Any, store: Any = None) -> Any:
        return fields(values, part, store and replace(store, spec=change(store.spec)))

    patch.setattr(configuration, "_fields", limited)
