"""Mutants of the NodeModelStore controller and of the status webhooks."""

from dataclasses import replace
from typing import Any

from gpustack_delivery.api_types.metadata import OwnerReference
from gpustack_delivery.api_types.resources import CSI_DRIVERS, CSI_NODES, DRIVER_NAME
from gpustack_delivery.decisions import admission
from gpustack_delivery.decisions.admission import bound_pod_denials, store_status_denials
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.worker import informers, operator
from gpustack_delivery.worker.admission import webhooks
from gpustack_delivery.worker.controllers import node_stores
from gpustack_delivery.worker.controllers.node_stores import NodeStores
from gpustack_delivery.worker.identity import discover_username
from tests.mutants.seams import Patch, breaks, do_nothing, replacing, wrapping


@breaks("NS-OWN-01")
def creates_stores_for_any_csi_driver(patch: Patch) -> None:
    patch.setattr(informers, "lists_driver", lambda node: bool(node.get("spec", {}).get("drivers")))


@breaks("NS-OWN-02")
def makes_the_csi_driver_the_owner(patch: Patch) -> None:
    write = NodeStores._write

    def written(self: Any, name: str, node: Any, *given: Any) -> Any:
        driver = self._informers.csi_drivers.get(DRIVER_NAME)
        return write(self, name, replace(node, uid=driver.uid), *given)

    def owner(_version: str, _kind: str, _name: str, uid: str, **more: Any) -> OwnerReference:
        return OwnerReference(CSI_DRIVERS.api_version, CSI_DRIVERS.kind, DRIVER_NAME, uid, **more)

    patch.setattr(NodeStores, "_write", written)
    patch.setattr(node_stores, "OwnerReference", owner)


@breaks("NS-RES-02")
def makes_the_csi_node_the_owner(patch: Patch) -> None:
    patch.setattr(node_stores, "NODES", CSI_NODES)


@breaks("NS-RES-02")
def ignores_a_recreated_node(patch: Patch) -> None:
    write = NodeStores._write
    uids: dict[tuple[Any, str], str] = {}

    def written(self: Any, name: str, node: Any, *given: Any) -> Any:
        if uids.setdefault((self, name), node.uid) != node.uid:
            return ()
        return write(self, name, node, *given)

    patch.setattr(NodeStores, "_write", written)


@breaks("NS-RES-02")
def keeps_a_recreated_nodes_old_uid(patch: Patch) -> None:
    write = NodeStores._write
    uids: dict[tuple[Any, str], str] = {}

    def written(self: Any, name: str, node: Any, *given: Any) -> Any:
        return write(self, name, replace(node, uid=uids.setdefault((self, name), node.uid)), *given)

    patch.setattr(NodeStores, "_write", written)


@breaks("NS-OWN-03")
def keeps_stores_without_the_csi_driver(patch: Patch) -> None:
    patch.setattr(NodeStores, "_remove", do_nothing)


@breaks("OP-UNI-01")
@wrapping(NodeStores, "_remove")
def deletes_only_empty_stores(original: Any, self: Any, stored: Any, why: str) -> None:
    if stored is not None and not stored.status.models.possibly_stale:
        original(self, stored, why)


@breaks("NS-OWN-10")
@wrapping(NodeStores, "_sync_spec")
def never_recreates_a_store(original: Any, self: Any, name: str, node: Any, stored: Any) -> Any:
    made = self.__dict__.setdefault("made", set())
    if stored is not None:
        made.add(name)
    if stored is None and name in made:
        return None
    return original(self, name, node, stored)


@breaks("NS-OWN-11")
@wrapping(NodeStores, "_reconcile")
def clears_up_after_the_driver(original: Any, self: Any, key: Any) -> Any:
    """Deliberate bug: delete a NodeModelStore five minutes after its CSI driver unregisters."""
    stored = self._informers.node_stores.get(key[1])
    away = self.__dict__.setdefault("away", set())
    if stored is None or self._informers.csi_nodes.get(key[1]):
        away.discard(key)
        return original(self, key)
    if key not in away:
        away.add(key)
        return 300.0
    self._remove(stored, "its driver has left")
    return None


@breaks("NS-OWN-13")
def lets_anybody_write_a_status(patch: Patch) -> None:
    """Deliberate bug: accept anybody's write of a NodeModelStore's status."""
    patch.setattr(webhooks, "store_status_denials", lambda *_: ())


@breaks("NS-OWN-14")
def accepts_a_token_without_a_pod_uid(patch: Patch) -> None:
    _change_extras(patch, lambda extra: {admission.POD_UID: ("unknown",), **extra})


@breaks("NS-OWN-15")
def skips_the_pod_lookup(patch: Patch) -> None:
    patch.setattr(webhooks, "bound_pod_denials", lambda *_: ())


@breaks("NS-OWN-15")
def admits_after_a_failed_lookup(patch: Patch) -> None:
    patch.setattr(webhooks.Webhooks, "_lookup_failed", lambda *_: {"allowed": True})


@breaks("NS-OWN-16")
@replacing(webhooks, "bound_pod_denials")
def ignores_the_pods_node(bound: Any, found: Any, name: str) -> Any:
    return bound_pod_denials(bound, found and replace(found, node_name=name), name)


@breaks("NS-OWN-17")
def ignores_the_tokens_node_name(patch: Patch) -> None:
    _change_extras(
        patch, lambda extra: {key: extra[key] for key in extra if key != admission.NODE_NAME}
    )


@breaks("NS-OWN-18")
@replacing(webhooks, "validate_artifact_status")
def lets_anybody_resolve(*_: Any) -> tuple[()]:
    """Deliberate bug: accept every write of an artifact's status."""
    return ()


@breaks("NS-OWN-19")
@replacing(operator, "discover_username")
def starts_without_a_name(*given: Any) -> str:
    """Deliberate bug: start the worker although it cannot discover its own username."""
    try:
        return discover_username(*given)
    except ConfigurationError:
        return "system:anonymous"


def _change_extras(patch: Patch, change: Any) -> None:
    """Pass the requester's `userInfo.extra` through `change` before the status webhook sees it."""

    def patched(requester: Any, *given: Any) -> Any:
        return store_status_denials(replace(requester, extra=change(requester.extra)), *given)

    patch.setattr(webhooks, "store_status_denials", patched)
