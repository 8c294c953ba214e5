"""Mutants of mount authorization."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any

from conformance import embedded
from gpustack_delivery.api_types.artifact import ArtifactStatus
from gpustack_delivery.decisions import authorization
from gpustack_delivery.decisions.authorization import AccessType
from gpustack_delivery.errors import RefusedError
from gpustack_delivery.node import gate
from gpustack_delivery.node.csi import mounting
from gpustack_delivery.node.csi import service as csi
from gpustack_delivery.node.csi.mounting import Mounter
from tests.mutants.seams import Overridden, Patch, breaks, never, wrapping


@breaks("NS-AUT-05")
def ignores_the_uid(patch: Patch) -> None:
    _authorize_changed(
        patch,
        lambda request, _, artifact: replace(
            request, artifact_uid=artifact.metadata.uid if artifact else request.artifact_uid
        ),
    )


@breaks("NS-AUT-07")
def ignores_revocations(patch: Patch) -> None:
    patch.setattr(
        ArtifactStatus, "is_resolved", property(lambda status: status.resolved is not None)
    )


@breaks("NS-AUT-09")
def believes_the_pods_attributes(patch: Patch) -> None:
    """Deliberate bug: trust a namespace that the Pod's author put in the volume attributes."""
    start_plugin = embedded.Embedded.start_plugin
    read = csi._read
    clusters: list[Any] = []

    def started(self: Any, node: Any) -> Any:
        clusters.append(self._cluster)
        return start_plugin(self, node)

    def patched(request: Any) -> Any:
        found = read(request)
        for pod in clusters[-1].client.list("v1", "Pod"):
            if pod["metadata"]["uid"] == found.pod_uid:
                attributes = pod["spec"]["volumes"][0]["csi"]["volumeAttributes"]
                claimed = attributes.get("csi.storage.k8s.io/pod.namespace", found.pod_namespace)
                return replace(found, pod_namespace=claimed)
        return found

    patch.setattr(embedded.Embedded, "start_plugin", started)
    patch.setattr(csi, "_read", patched)


@breaks("NS-AUT-10")
@wrapping(mounting.Mounter, "_authorize_and_mount")
def skips_authorization_on_a_cache_hit(original: Any, self: Any, request: Any, *rest: Any) -> None:
    with self.cache.trees.hold(request.manifest_digest) as tree:
        if tree is not None:
            self._mount(request, request.manifest_digest, tree)
            return
    original(self, request, *rest)


@breaks("NS-AUT-11")
@wrapping(mounting.Mounter, "_authorize_and_mount")
def creates_the_target_before_authorization(
    original: Any, self: Any, request: Any, *rest: Any
) -> None:
    Path(request.resolved_target).mkdir(parents=True, exist_ok=True)
    original(self, request, *rest)


@breaks("NS-AUT-01")
@wrapping(csi, "_read")
def assumes_ephemeral(original: Any, request: Any) -> Any:
    """Deliberate bug: treat a volume without the `ephemeral` attribute as an inline volume."""
    value = request.volume_context.get("csi.storage.k8s.io/ephemeral", "")
    return replace(original(request), ephemeral=value != "false")


@breaks("NS-AUT-02")
def accepts_block_volumes(patch: Patch) -> None:
    patch.setitem(csi._ACCESS, "block", AccessType.MOUNT)


@breaks("NS-AUT-02")
def accepts_a_missing_access_type(patch: Patch) -> None:
    patch.setitem(csi._ACCESS, None, AccessType.MOUNT)


@breaks("NS-AUT-02")
def accepts_a_missing_capability(patch: Patch) -> None:

    def mounting_one(request: Any, *_: Any) -> Any:
        absent = request.access is AccessType.NO_CAPABILITY
        if absent:
            return replace(request, access=AccessType.MOUNT)
        return request

    check_required_fields = authorization.check_required_fields
    patch.setattr(
        mounting,
        "check_required_fields",
        lambda request: check_required_fields(mounting_one(request)),
    )
    _authorize_changed(patch, mounting_one)


@breaks("NS-AUT-03")
def ignores_symlinks_in_the_target(patch: Patch) -> None:
    _authorize_changed(
        patch,
        lambda request, kubelet, _: replace(
            request, resolved_target=str(kubelet.resolved / "pods")
        ),
    )


@breaks("NS-AUT-03")
def ignores_dot_dot_in_the_target(patch: Patch) -> None:

    def is_under(target: str, directory: PurePosixPath) -> bool:
        return target.startswith(f"{directory}/")

    patch.setattr(authorization, "is_under", is_under)
    patch.setattr(mounting, "resolve_target", str)
    patch.setattr(csi, "resolve_target", str)


@breaks("NS-AUT-03")
@wrapping(authorization, "is_under")
def accepts_sibling_directories(original: Any, target: str, directory: PurePosixPath) -> bool:
    return original(target, directory) or target.startswith(str(directory))


@breaks("NS-AUT-04")
@wrapping(Mounter, "_authorize_and_mount")
def finds_artifacts_in_any_namespace(original: Any, self: Any, request: Any, *rest: Any) -> None:
    for (namespace, _), found in self.artifacts.items().items():
        if found.metadata.uid == request.artifact_uid:
            request = replace(request, pod_namespace=namespace)
    original(self, request, *rest)


@breaks("NS-AUT-06")
def serves_every_source(patch: Patch) -> None:
    """Deliberate bug: mount an artifact whose source is a PVC if its digest is in the cache."""
    patch.setattr(authorization, "CachedSource", object)


@breaks("NS-AUT-08")
def ignores_the_volumes_digest(patch: Patch) -> None:
    """Deliberate bug: mount the artifact's digest even if the volume names another one."""

    def corrected(request: Any, _: Any, artifact: Any) -> Any:
        resolved = artifact and artifact.status.resolved
        if resolved:
            digest = resolved.manifest_digest
        else:
            digest = request.manifest_digest
        return replace(request, manifest_digest=digest)

    _authorize_changed(patch, corrected)


@breaks("NS-AUT-12")
def refuses_without_a_reason(patch: Patch) -> None:
    original = authorization.authorize

    def patched(*given: Any) -> Any:
        try:
            return original(*given)
        except RefusedError:
            raise RefusedError("the mount is not authorized") from None

    patch.setattr(gate, "authorize", patched)


@breaks("NS-AUT-13")
def reauthorizes_existing_mounts(patch: Patch) -> None:
    patch.setattr(Mounter, "_is_mounted", never)


@breaks("NS-AUT-13")
@wrapping(Mounter, "publish")
def unmounts_what_is_revoked(original: Any, self: Any, request: Any, *rest: Any) -> None:
    """Deliberate bug: unmount the volumes of revoked artifacts at the next mount call."""
    for reference in list(self.cache.references._by_target.values()):
        resolved = (
            found.status.resolved.manifest_digest
            for found in self.artifacts.items().values()
            if found.status.is_resolved and found.status.resolved
        )
        if reference.digest not in set(resolved):
            self.unpublish(reference.volume_id, reference.target, nullcontext)
    original(self, request, *rest)


@breaks("NS-AUT-14")
def serves_before_informer_sync(patch: Patch) -> None:
    made: Any = Mounter.__init__

    def started(self: Any, *, artifacts: Any, **rest: Any) -> None:
        made(self, artifacts=Overridden(artifacts, synced=True), **rest)

    patch.setattr(Mounter, "__init__", started)


def _authorize_changed(patch: Patch, change: Callable[[Any, Any, Any], Any]) -> None:
    """Make the plugin authorize `change(request, kubelet, artifact)` instead of the request."""
    original = authorization.authorize

    def patched(request: Any, kubelet: Any, artifact: Any) -> Any:
        return original(change(request, kubelet, artifact), kubelet, artifact)

    patch.setattr(gate, "authorize", patched)
