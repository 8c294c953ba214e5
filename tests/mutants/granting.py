"""Mutants of the admission of ModelStoreBindings and ModelPrefetches, and of their quotas."""

from typing import Any

from gpustack_delivery.api_types import stores
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS, MODEL_STORE_BINDINGS, Resource
from gpustack_delivery.api_types.stores import ModelStoreBinding
from gpustack_delivery.decisions.prefetches import admission as verdicts
from gpustack_delivery.decisions.prefetches import budget
from gpustack_delivery.decisions.prefetches.admission import (
    validate_binding_update,
    validate_budget,
)
from gpustack_delivery.decisions.prefetches.budget import Footprint, measure
from gpustack_delivery.ports import Kube
from gpustack_delivery.worker.admission import prefetches as prefetch_admission
from gpustack_delivery.worker.admission.prefetches import PrefetchAdmission
from gpustack_delivery.worker.admission.reviews import Review
from gpustack_delivery.worker.controllers import bindings
from tests.mutants.seams import Patch, breaks, replacing, wrapping


@breaks("MP-RES-04")
@replacing(prefetch_admission, "_binding")
def finds_bindings_in_any_namespace(name: str, _namespace: str) -> Any:

    def look(kube: Kube) -> Any:
        body = prefetch_admission._all(MODEL_STORE_BINDINGS)(kube).get(name)
        if body is None:
            return None
        return ModelStoreBinding.from_wire(body).spec

    return look


@breaks("MP-RES-05")
@replacing(prefetch_admission, "validate_binding_update")
def accepts_more_stores_in_a_binding(old: Any, new: Any) -> Any:
    gone = [ref for ref in old["storeRefs"] if ref not in new["storeRefs"]]
    return [
        denial
        for denial in validate_binding_update(old, new)
        if gone or denial.field != "spec.storeRefs"
    ]


@breaks("MP-RES-06")
def accepts_any_binding_update(patch: Patch) -> None:
    patch.setattr(prefetch_admission, "validate_binding_update", lambda *_: ())


@breaks("MP-RES-07")
@replacing(prefetch_admission, "validate_binding_update")
def lets_pinning_be_left_out(old: Any, new: Any) -> Any:
    """Deliberate bug: refuse an update to `allowPinned: false`, but accept removing the field."""
    value = new.get("allowPinned") is not None
    return [
        denial
        for denial in validate_binding_update(old, new)
        if value or denial.field != "spec.allowPinned"
    ]


@breaks("MP-RES-08")
@wrapping(prefetch_admission, "_all")
def prefetches_artifacts_of_any_namespace(
    original: Any, resource: Resource, namespace: str = ""
) -> Any:
    scope = "" if resource is MODEL_ARTIFACTS else namespace
    return original(resource, scope)


@breaks("MP-PLC-04")
def accepts_any_placement(patch: Patch) -> None:
    patch.setattr(verdicts, "placement_problem", lambda _: None)


@breaks("MP-PLC-05")
def admits_by_another_expansion(patch: Patch) -> None:
    """Deliberate bug: validate a prefetch against all nodes instead of those it selects."""
    patch.setattr(prefetch_admission, "expand", lambda _means, nodes: tuple(sorted(nodes)))


@breaks("MP-BUD-01")
def charges_one_holder(patch: Patch) -> None:
    """Deliberate bug: charge a digest to the quota once, however many nodes hold it."""
    patch.setattr(
        bindings, "measure", lambda named, held: measure(named, lambda digest: held(digest)[:1])
    )


@breaks("MP-BUD-02")
def charges_only_the_first_namespace(patch: Patch) -> None:
    payers: dict[str, str] = {}

    def measured(named: Any, held: Any) -> Footprint:
        spaces = [found.metadata.namespace for found in named.values() if found]

        def charged(digest: str) -> Any:
            if payers.setdefault(digest, spaces[0]) != spaces[0]:
                return ()
            return held(digest)

        return measure(named, charged)

    patch.setattr(bindings, "measure", measured)


@breaks("MP-BUD-03")
def reports_unknown_usage_as_zero(patch: Patch) -> None:
    patch.setattr(bindings, "measure", lambda *given: Footprint(measure(*given).used_bytes or 0))


@breaks("MP-BUD-04")
@wrapping(budget, "_over_quota")
def reports_over_quota_at_the_exact_limit(original: Any, binding: Any, footprint: Footprint) -> Any:
    used = footprint.used_bytes
    changed = footprint if used is None else Footprint(used + 1)
    return original(binding, changed)


@breaks("MP-BUD-05")
def checks_the_artifact_only_on_create(patch: Patch) -> None:
    _allow_on_update(patch, "spec.artifactRef.name")


@breaks("MP-BUD-06")
def checks_the_binding_only_on_create(patch: Patch) -> None:
    _allow_on_update(patch, "spec.bindingRef.name")


@breaks("MP-BUD-07")
def accepts_nodes_outside_the_binding(patch: Patch) -> None:
    patch.setattr(prefetch_admission, "validate_targets", lambda *_: ())


@breaks("MP-BUD-08")
def checks_pinning_only_on_create(patch: Patch) -> None:
    _allow_on_update(patch, "spec.retention.pinned")


@breaks("MP-BUD-04", "MP-BUD-09", "MP-RES-04")
@wrapping(stores, "parse_bytes")
def reads_a_fractional_quota_as_zero(original: Any, quantity: str | int) -> Any:
    """Deliberate bug: drop the second result of Go's `Quantity.AsInt64`, which fails for 1.5Gi."""
    return 0 if "." in str(quantity) and str(quantity).endswith("i") else original(quantity)


@breaks("MP-BUD-09")
def ignores_the_budget(patch: Patch) -> None:
    patch.setattr(prefetch_admission, "validate_budget", lambda *_: ())


@breaks("MP-BUD-10")
@replacing(prefetch_admission, "validate_budget")
def skips_the_budget_if_any_artifact_is_unresolved(mine: Any, others: Any, *grant: Any) -> Any:
    asks = list(others)
    if not all(ask.digest for ask in asks):
        return ()
    return validate_budget(mine, asks, *grant)


def _allow_on_update(patch: Patch, field: str) -> None:
    """Skip the validation of one prefetch field on update."""
    original = PrefetchAdmission.validate_prefetch

    def patched(self: Any, review: Review, lookups: Any) -> Any:
        denials = original(self, review, lookups)
        return [one for one in denials if not review.old_spec or one.field != field]

    patch.setattr(PrefetchAdmission, "validate_prefetch", patched)
