"""Finds volumes that ask for a model in a form that cannot mount.

Examples are a misspelled driver name, a PersistentVolume or StorageClass that names our driver, and
a claim name that the Pod webhook did not replace. kubelet does not mount such a volume through the
plugin, so the mistake shows only in the Pod and in the objects that it refers to.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property, partial
from typing import Final

from gpustack_delivery.api_types.resources import CLAIMS, DRIVER_NAME, Json, Resource
from gpustack_delivery.decisions.pods.claims import claim_name, claimed
from gpustack_delivery.decisions.pods.volumes import (
    ATTRIBUTE_NAME,
    VolumeAttributes,
    read_attributes,
)
from gpustack_delivery.errors import ForbiddenError, NotFoundError
from gpustack_delivery.kube.objects import get_or_none, list_all
from gpustack_delivery.ports import Kube

_VOLUMES: Final = Resource("", "v1", "persistentvolumes", "PersistentVolume", namespaced=False)
_CLASSES: Final = Resource(
    "storage.k8s.io", "v1", "storageclasses", "StorageClass", namespaced=False
)


@dataclass(frozen=True, slots=True)
class UnmountableVolume:
    """Why a volume cannot mount, and what to do about it.

    `artifact` is the ModelArtifact that the volume was meant for, or "" if that is unknown. `final`
    is False if the volume could still mount, once a claim or a driver of that name appears.
    """

    artifact: str
    why: str
    remedy: str
    final: bool = False


class OtherVolumes:
    """Finds a Pod's volumes that ask for a model in a form that cannot mount.

    It caches the objects that it reads, and skips those that it may not read.
    """

    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        self._claim = cache(partial(get_or_none, kube, CLAIMS))

    def forget_claims(self) -> None:
        """Clear the cached PersistentVolumeClaims, so that they are read again."""
        self._claim.cache_clear()

    def of(self, pod: Json) -> Iterator[UnmountableVolume]:
        """Yield the volumes that cannot mount, for a Pod that is still waiting for them."""
        for volume in pod["spec"].get("volumes") or ():
            with suppress(ForbiddenError):
                unmountable = _other_driver(volume) or self._of_claim(pod["metadata"], volume)
                if unmountable:
                    yield unmountable

    def _of_claim(self, pod: Json, volume: Json) -> UnmountableVolume | None:
        name = claim_name(volume)
        if "ephemeral" in volume:
            name = f"{pod['name']}-{volume['name']}"
        meant = claimed(volume)
        if not (name and (meant or self._volumes or self._classes)):
            return None
        claim = self._claim(name, pod["namespace"])
        if claim is None:
            why = f"the claim name {name} was not replaced when the Pod was created"
            remedy = "with podWebhook.claims=true and its webhook registered, recreate the Pod"
            if pod["namespace"] in {"kube-system", "kube-node-lease"}:
                remedy = "the webhook skips this namespace, so give the Pod the inline volume"
            if not meant:
                return None
            return UnmountableVolume(meant.artifact, why, remedy)
        spec = claim["spec"]
        found = self._volumes.get(spec.get("volumeName", ""))
        if found:
            wanted = read_attributes(found["spec"]["csi"].get("volumeAttributes") or {})
            what = f"the PersistentVolume {spec['volumeName']}"
        elif spec.get("storageClassName") in self._classes:
            wanted = VolumeAttributes("")
            what = f"the StorageClass {spec['storageClassName']}"
        else:
            return None
        why = f"the claim {name} has {what}, but our driver mounts only inline volumes"
        return UnmountableVolume(wanted.artifact, why, _replace_claim(wanted), final=True)

    @cached_property
    def _volumes(self) -> dict[str, Json]:
        return self._ours(_VOLUMES, lambda one: (one["spec"].get("csi") or {}).get("driver"))

    @cached_property
    def _classes(self) -> dict[str, Json]:
        return self._ours(_CLASSES, lambda one: one.get("provisioner"))

    def _ours(self, kind: Resource, driver: Callable[[Json], object]) -> dict[str, Json]:
        with suppress(ForbiddenError, NotFoundError):
            found = list_all(self._kube, kind)
            return {one["metadata"]["name"]: one for one in found if driver(one) == DRIVER_NAME}
        return {}


def _replace_claim(wanted: VolumeAttributes) -> str:
    if wanted.digest or wanted.layout:  # a `model-artifact.` claim cannot express them
        return "recreate the Pod with an inline csi volume that has the same volumeAttributes"
    return (
        f"recreate the Pod with claimName: model-artifact.{wanted.artifact or 'NAME'}, a name for "
        "which no claim must exist"
    )


def _other_driver(volume: Json) -> UnmountableVolume | None:
    source = volume.get("csi") or {}
    driver = source.get("driver", DRIVER_NAME)
    attributes = source.get("volumeAttributes") or {}
    if driver == DRIVER_NAME or not (ATTRIBUTE_NAME in attributes or "gpustack" in driver.lower()):
        return None
    why = f"the volume {volume['name']} names the driver {driver}"
    remedy = f"recreate the Pod with driver: {DRIVER_NAME}"
    return UnmountableVolume(read_attributes(attributes).artifact, why, remedy)
