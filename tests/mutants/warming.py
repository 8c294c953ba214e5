"""Mutants of prefetches."""

from dataclasses import replace
from typing import Any

from gpustack_delivery.api_types.conditions import FALSE, TRUE, Condition
from gpustack_delivery.api_types.prefetch import DEGRADED, LAPSED
from gpustack_delivery.api_types.selector import IN, Selector
from gpustack_delivery.decisions.pods import rendering as pods
from gpustack_delivery.decisions.pods.rendering import WarmUpPod, WarmUpTemplate, volume, warm_up
from gpustack_delivery.decisions.prefetches import allotment, availability, retention
from gpustack_delivery.decisions.prefetches import planning as prefetching
from gpustack_delivery.decisions.prefetches.availability import TargetState, TargetSummary
from gpustack_delivery.decisions.settings import WARMUP_IMAGE
from gpustack_delivery.node.csi.mounting import Mounter
from gpustack_delivery.worker.controllers import node_stores
from gpustack_delivery.worker.controllers.shares import pins, targets
from tests.mutants.seams import Patch, breaks, do_nothing, replacing, wrapping


@breaks("MP-RES-09")
@wrapping(pins.Pins, "set_pins")
def keeps_the_pins_of_deleted_prefetches(
    original: Any, self: Any, namespace: str, new: Any
) -> None:
    original(self, namespace, {**self._by_namespace.get(namespace, {}), **new})


@breaks("MP-PLC-01")
def matches_every_instance_type(patch: Patch) -> None:
    patch.setattr("gpustack_delivery.decisions.prefetches.placement.covers", lambda *_: True)


@breaks("MP-PLC-01")
@wrapping(targets, "matcher")
def expands_only_the_first_instance_type(original: Any, placement: Any, *given: Any) -> Any:
    return original(replace(placement, instance_types=placement.instance_types[:1]), *given)


@breaks("MP-PLC-03")
@wrapping(targets, "derive")
def derives_only_from_the_first_role(original: Any, deployments: Any, name: str) -> Any:
    return tuple(kind for found in deployments for kind in original([found], name)[:1])


@breaks("MP-PLC-03")
@wrapping(targets, "derive")
def derives_only_from_the_first_deployment(original: Any, deployments: Any, name: str) -> Any:
    return original([found for found in deployments if name in found.artifact_names][:1], name)


@breaks("MP-PLC-02")
@replacing(Selector, "matches")
def ignores_match_expressions(self: Selector, labels: Any) -> bool:
    plain = [item for item in self.requirements if item.operator == IN]
    return all(item.matches(labels) for item in plain)


@breaks("MP-PLC-02")
def expands_once(patch: Patch) -> None:
    """Deliberate bug: do not update a prefetch's target nodes when Nodes change."""
    patch.setattr(targets.TargetNodes, "_node_changed", do_nothing)


@breaks("MP-PLC-03")
@replacing(targets, "derive")
def derives_targets_from_unrelated_deployments(deployments: Any, _name: str) -> tuple[str, ...]:
    return tuple(sorted({kind for found in deployments for kind in found.instance_types}))


@breaks("MP-POD-01")
def replaces_running_warm_up_pods(patch: Patch) -> None:
    """Deliberate bug: replace each node's first warm-up Pod while it still runs."""
    patch.setattr(WarmUpPod, "is_live", property(lambda pod: pod.attempt > 1))
    patch.setattr(prefetching, "backoff_seconds", lambda _: 0.0)


def without_secret(*given: Any) -> Any:
    """Render a model's volume without its `nodePublishSecretRef`."""
    rendered = volume(*given)
    rendered["csi"].pop("nodePublishSecretRef", None)
    return rendered


@breaks("MP-POD-02")
def forgets_the_secret(patch: Patch) -> None:
    """Deliberate bug: leave a private artifact's Secret out of the warm-up Pod's volume."""
    patch.setattr(pods, "volume", without_secret)


@breaks("MP-POD-03")
@replacing(pods, "warm_up")
def runs_warm_up_pods_as_root(*given: Any) -> Any:
    body = warm_up(*given)
    body["spec"]["securityContext"]["runAsNonRoot"] = False
    return body


@breaks("MP-POD-04")
def reads_the_top_folder_only(patch: Patch) -> None:
    """Deliberate bug: let the warm-up Pod skip the model's files in subfolders."""
    patch.setattr(pods, "_SCRIPT", pods._SCRIPT.replace("find .", "find . -maxdepth 1"))


@breaks("MP-POD-05")
@wrapping(Mounter, "unpublish")
def keeps_a_tree_for_its_mounts(original: Any, self: Any, *given: Any) -> None:
    """Deliberate bug: delete a tree when its last mount ends, even that of a warm-up Pod."""
    original(self, *given)
    store = self.cache
    for marker in store.trees.markers():
        store.trees.remove(marker.digest, in_use=store.references.is_referenced)


@breaks("MP-POD-06")
@replacing(pods, "warm_up")
def copies_prefetch_labels_to_pods(prefetch: Any, *given: Any) -> Any:
    body = warm_up(prefetch, *given)
    body["metadata"]["labels"] |= prefetch.metadata.labels
    return body


@breaks("MP-POD-07")
def ignores_the_image_setting(patch: Patch) -> None:
    patch.setattr(
        pods,
        "WarmUpTemplate",
        lambda artifact, _image, *rest: WarmUpTemplate(artifact, WARMUP_IMAGE.default, *rest),
    )


@breaks("MP-PIN-01")
@wrapping(allotment, "pinned_nodes")
def pins_only_the_first_target(original: Any, *args: Any) -> Any:
    return {digest: frozenset(sorted(nodes)[:1]) for digest, nodes in original(*args).items()}


@breaks("MP-PIN-02")
def shares_a_field_manager(patch: Patch) -> None:
    """Deliberate bug: apply `spec.pinned` with the same field manager as the rest of the spec."""
    patch.setattr(pins, "FIELD_MANAGER", node_stores.FIELD_MANAGER)


@breaks("MP-PIN-02")
def drops_the_pins_at_a_rewrite(patch: Patch) -> None:
    """Deliberate bug: drop `spec.pinned` whenever a NodeModelStore's spec is rewritten.

    The pins return at once, so only a watch sees it.
    """
    removal_patch = node_stores._removal_patch

    def with_pins(actual: Any, wanted: Any) -> Any:
        found = removal_patch(actual, wanted)
        if "watermarks" in wanted:
            return {**found, "pinned": None}
        return found

    patch.setattr(node_stores, "_removal_patch", with_pins)


@breaks("MP-PIN-03")
def never_lapses(patch: Patch) -> None:
    """Deliberate bug: never let a prefetched model's retention TTL expire."""
    patch.setattr(retention, "_lapses_in", lambda *_: None)


@breaks("MP-PIN-03")
@wrapping(retention, "_lapses_in")
def unpins_a_mounted_copy(original: Any, prefetch: Any, entry: Any, now: float) -> Any:
    return original(prefetch, replace(entry, referenced=False), now)


@breaks("MP-STA-04")
@wrapping(prefetching._Pods, "__init__")
def warms_lapsed_copies(original: Any, self: Any, facts: Any, states: Any, now: float) -> None:
    lapsed = [node for node, state in states.items() if state is TargetState.LAPSED]
    share = replace(facts.share, allotted=facts.share.allotted.union(lapsed))
    facts = replace(facts, share=share, fingerprints=dict.fromkeys(share.allotted, "any"))
    original(self, facts, states | dict.fromkeys(lapsed, TargetState.WAITING), now)


@breaks("MP-STA-04")
def forgets_lapses(patch: Patch) -> None:
    """Deliberate bug: prefetch a model again after its TTL has expired and it was evicted."""
    patch.setattr(retention, "recorded_lapses", lambda _: frozenset())


@breaks("MP-STA-05")
@wrapping(availability, "_lapsed")
def reports_lapsed_for_any_shortfall(original: Any, *given: Any) -> Condition:
    found = original(*given)
    if found.reason == "NoLapsedCopies":
        status = FALSE
    else:
        status = TRUE
    return Condition(LAPSED, status, "RetentionTTLExpired", found.message)


@breaks("MP-STA-01")
@wrapping(TargetSummary, "count")
def counts_failures_as_downloading(
    original: Any, self: TargetSummary, standing: TargetState
) -> Any:
    """Deliberate bug: count a failed node as downloading."""
    failed = 0
    if standing is TargetState.WAITING:
        failed = original(self, TargetState.FAILED)
    return original(self, standing) + failed


@breaks("MP-STA-02")
def ignores_min_ready(patch: Patch) -> None:
    patch.setattr(availability, "_required", lambda _prefetch, desired: desired)


@breaks("MP-STA-03")
def hides_failures(patch: Patch) -> None:
    """Deliberate bug: never set a ModelPrefetch's Degraded condition to True."""
    healthy = Condition(DEGRADED, FALSE, "NoFailures", "no target node failed")
    patch.setattr(availability, "_degraded", lambda _: healthy)
