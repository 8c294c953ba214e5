"""Mutants of consumer Pod rendering."""

from typing import Any

from gpustack_delivery.decisions import health
from gpustack_delivery.decisions.pods import consuming, preference
from gpustack_delivery.decisions.pods import rendering as pods
from gpustack_delivery.decisions.settings import DELIVERY_MODE
from gpustack_delivery.worker.controllers.consumers import Consumers
from tests.mutants.seams import Patch, breaks, wrapping
from tests.mutants.warming import without_secret


@breaks("SC-PRF-01")
def prefers_unlimited_nodes(patch: Patch) -> None:
    patch.setattr(preference, "MAX_NODES", 1000)


@breaks("SC-PRF-02")
def prefers_unready_nodes(patch: Patch) -> None:
    """Deliberate bug: give Pods an affinity to nodes whose NodeModelStore is not Ready."""
    patch.setattr(health, "holds", lambda *_: True)


@breaks("NS-REQ-04")
def sets_no_node_preference(patch: Patch) -> None:
    patch.setattr(consuming, "prefer", lambda *_, **__: None)


@breaks("NS-REQ-02")
def mounts_claims_by_the_plugin(patch: Patch) -> None:
    """Deliberate bug: render a CSI volume even for an artifact whose source is a PVC."""
    patch.setattr(consuming, "mounted", pods.volume)


@breaks("NS-REQ-02")
@wrapping(Consumers, "_mounts")
def mounts_no_claim_under_engine_delivery(original: Any, self: Any, plan: Any) -> Any:
    found = original(self, plan)
    by_engine = plan.is_deployment and self._settings.values()[DELIVERY_MODE.name] == "Engine"
    if found and by_engine:
        return []
    return found


@breaks("NS-MNT-02")
def omits_the_secret_ref(patch: Patch) -> None:
    patch.setattr(consuming, "volume", without_secret)


@breaks("NS-MNT-01")
def mounts_nothing(patch: Patch) -> None:
    """Deliberate bug: give a consumer's Pod an emptyDir instead of the model's volume."""
    patch.setattr(consuming, "mounted", lambda _artifact, name: {"name": name, "emptyDir": {}})
