"""Mutates users' Pods: replaces claim names that refer to artifacts, and adds node preferences.

Claims and artifacts are read from the API server, since they may have just been created. Which
nodes hold which models comes from informers that run in every replica, and that cache only the
fields needed for the preference.
"""

import copy
from collections.abc import Callable
from functools import partial
from typing import Final

from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.node_store import NodeModelStore
from gpustack_delivery.api_types.resources import (
    CLAIMS,
    CSI_NODES,
    NODE_MODEL_STORES,
    Json,
)
from gpustack_delivery.decisions.addresses import object_name_problem
from gpustack_delivery.decisions.admission import Denial
from gpustack_delivery.decisions.entitlement import is_entitled
from gpustack_delivery.decisions.pods.claims import claim_name, claimed, inline_source
from gpustack_delivery.decisions.pods.client_home import AT_HOME_LABEL, suspects
from gpustack_delivery.decisions.pods.preference import (
    HOSTNAME,
    asks_for_preference,
    breaks_second_apply,
    holders,
    prefer,
    usable_copies,
)
from gpustack_delivery.decisions.pods.volumes import VolumeAttributes, used_model_volumes
from gpustack_delivery.errors import NotFoundError
from gpustack_delivery.kube.informer import Informer
from gpustack_delivery.kube.objects import get_artifact, list_all
from gpustack_delivery.ports import Clock, Kube, ListSelection
from gpustack_delivery.worker.admission.lookups import LookupGroup
from gpustack_delivery.worker.admission.reviews import DeniedError, Review
from gpustack_delivery.worker.informers import NodeFacts, lists_driver

_DISCOVERY_SECONDS: Final = 2.0


def replace_claims(review: Review, lookups: LookupGroup) -> list[Json]:
    """Return the patch that turns claim names which refer to artifacts into inline volumes.

    Raises:
        DeniedError: with one denial for each volume that could never be mounted.
        KubeError: a lookup failed.
    """
    volumes = review.new_spec.get("volumes") or ()
    pending = {}
    for index, volume in enumerate(volumes):
        claim = claim_name(volume)
        wanted = claimed(volume)
        if claim and wanted:
            lookup = _source_of(claim, wanted, review.namespace)
            pending[index] = lookups.submit(lookup)
    patch: list[Json] = []
    denials = []
    for index, result in pending.items():
        source = result()
        if isinstance(source, str):
            denials.append(Denial(f"spec.volumes[{index}].persistentVolumeClaim.claimName", source))
        elif source:
            path = f"/spec/volumes/{index}"
            patch.append({"op": "remove", "path": f"{path}/persistentVolumeClaim"})
            patch.append({"op": "add", "path": f"{path}/csi", "value": source})
    if denials:
        raise DeniedError(*denials)
    return patch


def label_suspect(review: Review, patch: list[Json]) -> tuple[list[Json], list[str]]:
    """Label a Pod that mounts a read-only model where the Hugging Face client needs to write.

    Returns the patch with the label added, and the warnings for the Pod's author.
    """
    labels = (review.new.get("metadata") or {}).get("labels") or {}
    paths = {step["path"] for step in patch}
    volumes = range(len(review.new_spec.get("volumes") or ()))
    replaced = [index for index in volumes if f"/spec/volumes/{index}/csi" in paths]
    warnings = [advice for _, advice in suspects(review.new_spec, replaced)]
    if not warnings or AT_HOME_LABEL in labels:
        return patch, []
    step = {"op": "add", "path": "/metadata/labels", "value": {**labels, AT_HOME_LABEL: "true"}}
    return [*patch, step], warnings


def _source_of(
    claim: str, wanted: VolumeAttributes, namespace: str
) -> Callable[[Kube], Json | str | None]:
    """Return an API read that decides what replaces a `model-artifact.` claim name.

    It gives the inline CSI volume source, a denial's message, or None if a real claim exists.
    """

    def lookup(kube: Kube) -> Json | str | None:
        if wanted.problem:
            return wanted.problem
        # The worker may list claims but not get them. A claim that is being deleted does not count,
        # because no new Pod can start with it.
        found = list_all(kube, CLAIMS, namespace, field_selector=f"metadata.name={claim}")
        if any(not Metadata.from_wire(body).terminating for body in found):
            return None
        return inline_source(wanted, get_artifact(kube, wanted.artifact, namespace), namespace)

    return lookup


def _has_karpenter(kube: Kube) -> bool:
    """Return whether the cluster serves Karpenter's API, which any account may discover.

    Karpenter treats a preferred host name as a requirement that no new node can meet. Depending on
    its version, it then adds no node, or relaxes the Pod's own preferences before it relaxes ours.
    """
    try:
        kube.get_raw("/apis/karpenter.sh", timeout_seconds=_DISCOVERY_SECONDS)
    except NotFoundError:
        return False
    return True


class WarmNodes:
    """Tracks which nodes hold which models; thread-safe. It knows no node before `start`."""

    def __init__(self, kube: Kube, clock: Clock, nodes: Informer[NodeFacts]) -> None:
        self._nodes = nodes
        self._drivers = Informer(kube, clock, ListSelection(CSI_NODES), lists_driver)
        self._copies = Informer(
            kube,
            clock,
            ListSelection(NODE_MODEL_STORES),
            lambda body: usable_copies(NodeModelStore.from_wire(body)),
        )

    def start(self) -> None:
        """Start this object's own informers; the caller starts the node informer."""
        self._drivers.start()
        self._copies.start()

    def stop(self) -> None:
        """Stop this object's own informers."""
        self._drivers.stop()
        self._copies.stop()

    def prefer(self, review: Review, lookups: LookupGroup) -> list[Json]:
        """Return the patch that makes a Pod prefer the nodes that hold its models.

        Unless the Pod opts in, it is left alone if the preference would break a second
        `kubectl apply`, or if the cluster runs Karpenter.

        The digest is taken from the artifact and never from the volume. Otherwise a tenant could
        learn which nodes hold any digest just by naming it in a Pod. For the same reason, an
        expected digest counts only if the artifact is entitled to the model.

        Raises:
            KubeError: a lookup failed.
        """
        if not asks_for_preference(review.new):
            if breaks_second_apply(review.new):
                return []
            has_karpenter = lookups.submit(_has_karpenter)
            if has_karpenter():
                return []
        names = dict.fromkeys(one.artifact for one in used_model_volumes(review.new))
        pending = [
            lookups.submit(partial(get_artifact, name=name, namespace=review.namespace))
            for name in names
            if not object_name_problem(name)
        ]
        artifacts = filter(None, (result() for result in pending))
        statuses = (one.status for one in artifacts)
        usable = (one.digest for one in statuses if one.is_resolved and is_entitled(one))
        digests = dict.fromkeys(filter(None, usable))
        spec = copy.deepcopy(review.new_spec)
        prefer(spec, review.new.get("metadata") or {}, map(self._hostnames, digests))
        if spec == review.new_spec:
            return []
        return [{"op": "add", "path": "/spec/affinity", "value": spec["affinity"]}]

    def _hostnames(self, digest: str) -> list[str]:
        copies = {node: held for (_, node), held in self._copies.items().items() if digest in held}
        with_driver = {node for node in copies if self._drivers.get(node)}
        hostnames = []
        for name in holders(digest, copies, with_driver):
            node = self._nodes.get(name)
            if node is not None and HOSTNAME in node.labels:
                hostnames.append(node.labels[HOSTNAME])
        return hostnames
