"""Deletes each ModelGrant with its namespace, or the next tenant of that name would inherit it.

A grant's status records which namespace it was made for. An owner reference cannot do that: Argo CD
prunes nothing that has an owner, so removing a grant from git would not withdraw it. And a grant
from a backup comes without its status, so it belongs to the restored namespace.
"""

from contextlib import suppress

from gpustack_delivery.api_types.grant import GrantStatus, ModelGrant
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import MODEL_GRANTS, NAMESPACES
from gpustack_delivery.errors import NotFoundError
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.kube.key_index import KeyIndex
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler


class Grants(Reconciler):
    """The controller of ModelGrants; keys are their names."""

    def __init__(self, context: ControllerContext) -> None:
        informers = context.informers
        super().__init__(context, "grants", threads=1, initial_keys=informers.grants.items)
        self._by_namespace = KeyIndex[ModelGrant, str](lambda _, grant: [grant.spec.namespace])
        informers.grants.subscribe(self._grant_changed)
        informers.namespace_uids.subscribe(
            lambda key, _old, _new: self._controller.enqueue_all(self._by_namespace.keys(key[1]))
        )

    def _grant_changed(self, key: Key, old: ModelGrant | None, new: ModelGrant | None) -> None:
        self._by_namespace.changed(key, old, new)
        self._controller.enqueue(key)

    def _reconcile(self, key: Key) -> None:
        """Record the UID of a grant's namespace, or delete the grant if that namespace is gone."""
        _, name = key
        grant = self._informers.grants.get(name)
        if grant is None:
            return
        recorded = grant.status.namespace_uid
        if recorded == self._informers.namespace_uids.get(grant.spec.namespace):
            return
        current = self._read_uid(grant.spec.namespace)  # a stale cache must not end a grant
        if current == recorded:
            return
        if recorded:
            with suppress(NotFoundError):
                self._kube.delete(MODEL_GRANTS, name, uid=grant.metadata.uid)
            return
        patch = {
            "metadata": {"resourceVersion": grant.metadata.resource_version},
            "status": GrantStatus(current).to_wire(),
        }
        self._kube.merge_patch(MODEL_GRANTS, name, patch, subresource="status")

    def _read_uid(self, namespace: str) -> str | None:
        """Return a namespace's UID, or None if it does not exist. The worker may only list them."""
        found = list_all(self._kube, NAMESPACES, field_selector=f"metadata.name={namespace}")
        return next((Metadata.from_wire(body).uid for body in found), None)
