"""Makes each ModelGrant a dependent of its namespace, so that Kubernetes deletes them together.

Otherwise the next tenant who gets a namespace of that name would inherit the model.
"""

from typing import Final

from gpustack_delivery.api_types.metadata import Metadata, OwnerReference
from gpustack_delivery.api_types.resources import MODEL_GRANTS, NAMESPACES
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.worker.controllers import ControllerContext, Reconciler

_ABSENT_SECONDS: Final = 30.0
"""How often to look for a namespace that does not exist yet; a grant may be applied first."""


class Grants(Reconciler):
    """The controller of ModelGrants; keys are their names."""

    def __init__(self, context: ControllerContext) -> None:
        grants = context.informers.grants
        super().__init__(context, "grants", threads=1, initial_keys=grants.items)
        grants.subscribe(lambda key, _old, _new: self._controller.enqueue(key))

    def _reconcile(self, key: Key) -> float | None:
        grant = self._informers.grants.get(key[1])
        # Kubernetes keeps a dependent while any of its owners exists, so a second one is no use.
        if grant is None or grant.metadata.owners:
            return None
        name = grant.spec.namespace
        # The worker may list namespaces, but not get them.
        found = next(list_all(self._kube, NAMESPACES, field_selector=f"metadata.name={name}"), None)
        if found is None:
            return _ABSENT_SECONDS
        uid = Metadata.from_wire(found).uid
        owner = OwnerReference(NAMESPACES.api_version, NAMESPACES.kind, name, uid)
        metadata = {
            "ownerReferences": [owner.to_wire()],
            "resourceVersion": grant.metadata.resource_version,
        }
        self._kube.merge_patch(MODEL_GRANTS, grant.metadata.name, {"metadata": metadata})
        return None
