"""Sets up and tears down CSI ephemeral volumes, with kubelet's order and messages.

On disk, below the node's kubelet directory: `pods/<uid>/volumes/kubernetes.io~csi/<volume>/` (0750)
holds `vol_data.json`, which is enough to tear the volume down, and `mount`, which the
driver makes and removes.
"""

import base64
import hashlib
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any

from emulator.client import Client
from emulator.contracts import Json, Target
from emulator.errors import ApiError
from emulator.k8s_wire import plugins_pb2
from emulator.kubelet.calls import CallError, Driver
from emulator.mounts import MountTable, NodeKernelMounts

_PREFIX = "csi.storage.k8s.io/"
_TOKENS = f"{_PREFIX}serviceAccount.tokens"
_TOKEN_SECONDS = 3600


class StateAfterFailure(Enum):
    """A volume's state after a failed operation."""

    UNCHANGED = "unchanged"
    NOT_MOUNTED = "not mounted"
    UNCERTAIN = "uncertain"


class VolumeError(Exception):
    """A volume's setup or teardown failed. A setup's message goes into a FailedMount event."""

    def __init__(
        self, message: str, after: StateAfterFailure = StateAfterFailure.UNCHANGED
    ) -> None:
        super().__init__(message)
        self.after = after


@dataclass(frozen=True, slots=True)
class VolumePath:
    """The paths of one volume of one Pod."""

    kubelet_dir: Path
    pod_uid: str
    volume: str

    @property
    def folder(self) -> Path:
        return (
            self.kubelet_dir / "pods" / self.pod_uid / "volumes" / "kubernetes.io~csi" / self.volume
        )

    @property
    def target(self) -> Path:
        return self.folder / "mount"

    @property
    def data(self) -> Path:
        """The file that names the volume's driver and handle."""
        return self.folder / "vol_data.json"

    @property
    def handle(self) -> str:
        """Return the id of an ephemeral volume, always the same for the same Pod and volume."""
        return _hashed(self.pod_uid + self.volume)

    def make(self) -> None:
        """Create the volume's folder and its parents up to the Pod's, with mode 0750."""
        for folder in (*reversed(self.folder.parents[:3]), self.folder):
            folder.mkdir(mode=0o750, exist_ok=True)

    def remove(self) -> None:
        """Remove the volume's folder. Raises OSError if it is not empty."""
        if self.target.exists():
            self.target.rmdir()
        self.data.unlink(missing_ok=True)
        if self.folder.exists():
            self.folder.rmdir()


class Publisher:
    """Publishes and unpublishes inline CSI volumes through the drivers of one node."""

    def __init__(
        self,
        client: Client,
        drivers: Callable[[], Mapping[str, Driver]],
        mounts: MountTable | NodeKernelMounts,
        node_name: str,
    ) -> None:
        self._client = client
        self._drivers = drivers
        self._mounts = mounts
        self._node_name = node_name

    def set_up(self, pod: Json, volume: Json, paths: VolumePath, *, mounted: bool) -> None:
        """Call NodePublishVolume; `mounted` marks a republish. Raises VolumeError."""
        if "csi" not in volume:
            kind = next(key for key in volume if key != "name")
            raise VolumeError(f"the emulator has no {kind} volumes: use csi, secret or configMap")
        source = volume["csi"]
        driver = self._driver(source["driver"], "mounter.SetUpAt")
        spec = self._ephemeral_spec(source["driver"])
        secrets = self._secrets(pod, source)
        request = self._request(pod, source, paths, driver, spec)
        request.secrets.update(secrets)
        self._add_tokens(request, pod, spec)
        try:
            paths.make()
            self._save(paths, driver.name)
        except OSError as error:
            text = f"mounter.SetUpAt failed to create dir {paths.folder}: {error.strerror}"
            raise VolumeError(f"kubernetes.io/csi: {text}") from error
        try:
            driver.publish(request)
        except CallError as error:
            if not error.final:
                raise VolumeError(str(error), StateAfterFailure.UNCERTAIN) from error
            if not mounted and self._mounts.mount_at(paths.target) is None:
                with suppress(OSError):  # a failed cleanup must not hide the driver's error
                    paths.remove()
            raise VolumeError(str(error), StateAfterFailure.NOT_MOUNTED) from error

    def tear_down(self, paths: VolumePath) -> None:
        """Call NodeUnpublishVolume and remove the volume's folder.

        Raises:
            VolumeError: the volume is still there, perhaps mounted.
        """
        try:
            data = json.loads(paths.data.read_bytes())
            driver = self._driver(data["driverName"], "Unmounter.TearDownAt")
            driver.unpublish(data["volumeHandle"], paths.target)
            if self._mounts.mount_at(paths.target) is not None:
                raise VolumeError(f"{paths.target} is still mounted after NodeUnpublishVolume")
            paths.remove()
        except (CallError, OSError, ValueError, KeyError) as error:
            raise VolumeError(
                f"UnmountVolume.TearDown failed for volume {paths.volume!r}: {error}"
            ) from error

    def republishes(self, volume: Json) -> bool:
        """Return whether the volume's CSIDriver sets requiresRepublish."""
        try:
            driver = self._client.get("storage.k8s.io/v1", "CSIDriver", volume["csi"]["driver"])
        except ApiError:
            return False
        return bool(driver["spec"].get("requiresRepublish"))

    def _driver(self, name: str, where: str) -> Driver:
        driver = self._drivers().get(name)
        if driver is None:
            raise VolumeError(
                f"kubernetes.io/csi: {where} failed to get CSI client: driver name {name} "
                "not found in the list of registered CSI drivers"
            )
        return driver

    def _ephemeral_spec(self, name: str) -> Json:
        """Return a CSIDriver's spec. Raises VolumeError unless it allows ephemeral volumes."""
        try:
            spec: Json = self._client.get("storage.k8s.io/v1", "CSIDriver", name)["spec"]
        except ApiError as error:
            if error.code != 404:
                raise VolumeError(str(error)) from error
            why = "no CSIDriver object"
        else:
            modes = spec.get("volumeLifecycleModes") or ["Persistent"]
            if "Ephemeral" in modes:
                return spec
            listed = " ".join(f'"{mode}"' for mode in modes)
            why = f"only supports [{listed}]"
        raise VolumeError(
            "kubernetes.io/csi: mounter.SetupAt failed to check volume lifecycle mode: "
            f'volume mode "Ephemeral" not supported by driver {name} ({why})'
        )

    def _secrets(self, pod: Json, source: Json) -> dict[str, str]:
        reference = source.get("nodePublishSecretRef")
        if not reference:
            return {}
        namespace = pod["metadata"]["namespace"]
        name = reference["name"]
        try:
            data = self._client.get("v1", "Secret", name, namespace=namespace).get("data") or {}
            return {key: base64.b64decode(value).decode() for key, value in data.items()}
        except (ApiError, ValueError) as error:
            raise VolumeError(
                f"fetching NodePublishSecretRef {namespace}/{name} failed: kubernetes.io/csi: "
                f"failed to find the secret {name} in the namespace {namespace} with error: {error}"
            ) from error

    def _request(
        self, pod: Json, source: Json, paths: VolumePath, driver: Driver, spec: Json
    ) -> Any:
        """Build NodePublishVolume; asks for the driver's capabilities twice, as kubelet does."""
        request = plugins_pb2.NodePublishVolumeRequest(
            volume_id=paths.handle,
            target_path=str(paths.target),
            readonly=bool(source.get("readOnly")),
            volume_context=source.get("volumeAttributes") or {},
        )
        mount = request.volume_capability.mount
        mount.SetInParent()
        mount.fs_type = source.get("fsType") or ""
        request.volume_capability.access_mode.mode = (
            plugins_pb2.VolumeCapability.AccessMode.SINGLE_NODE_WRITER
        )
        if spec.get("podInfoOnMount"):
            request.volume_context.update(_pod_context(pod))
        try:
            supports_mount_group = driver.supports_mount_group()
            driver.supports_mount_group()  # SINGLE_NODE_MULTI_WRITER; unused for these volumes
        except CallError as error:
            raise VolumeError(
                "kubernetes.io/csi: mounter.SetUpAt failed to determine if the node service has "
                f"VOLUME_MOUNT_GROUP capability: {error}"
            ) from error
        group = (pod["spec"].get("securityContext") or {}).get("fsGroup")
        if group is not None and supports_mount_group:
            mount.volume_mount_group = str(group)
        elif group is not None and spec.get("fsGroupPolicy") == "File" and not request.readonly:
            raise VolumeError(
                "the emulator does not change the owner of a volume: set fsGroupPolicy None on "
                f"CSIDriver {driver.name}, or take fsGroup out of the Pod"
            )
        return request

    def _add_tokens(self, request: Any, pod: Json, spec: Json) -> None:
        """Add the tokens for the CSIDriver's tokenRequests."""
        wanted = spec.get("tokenRequests") or ()
        if not wanted:
            return
        tokens = {one["audience"]: self._token(pod, one) for one in wanted}
        if spec.get("serviceAccountTokenInSecrets"):
            where = request.secrets
        else:
            where = request.volume_context
        where[_TOKENS] = json.dumps(tokens, separators=(",", ":"))

    def _token(self, pod: Json, wanted: Json) -> Json:
        metadata = pod["metadata"]
        audiences = []
        if wanted["audience"]:
            audiences.append(wanted["audience"])
        body: Json = {
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {
                "audiences": audiences,
                "expirationSeconds": wanted.get("expirationSeconds", _TOKEN_SECONDS),
                "boundObjectRef": {
                    "kind": "Pod", "apiVersion": "v1",
                    "name": metadata["name"], "uid": metadata["uid"],
                },
            },
        }  # fmt: skip
        account = pod["spec"]["serviceAccountName"]
        try:
            accounts = self._client.api.resource("", "v1", "serviceaccounts")
            target = Target(accounts, metadata["namespace"], account, "token")
            response = self._client.post(target, body)
        except ApiError as error:
            raise VolumeError(
                "kubernetes.io/csi: mounter.SetUpAt failed to get service account token "
                f"attributes: {error}"
            ) from error
        status = response["status"]
        return {"token": status["token"], "expirationTimestamp": status["expirationTimestamp"]}

    def _save(self, paths: VolumePath, driver: str) -> None:
        content = {
            "attachmentID": attachment_id(paths.handle, driver, self._node_name),
            "driverName": driver,
            "nodeName": self._node_name,
            "specVolID": paths.volume,
            "volumeHandle": paths.handle,
            "volumeLifecycleMode": "Ephemeral",
        }
        paths.data.write_text(json.dumps(content, separators=(",", ":")) + "\n", encoding="utf-8")


def volumes_on_disk(kubelet_dir: Path) -> list[VolumePath]:
    """Return every CSI volume that is recorded in a node's kubelet directory."""
    found = kubelet_dir.glob("pods/*/volumes/kubernetes.io~csi/*/vol_data.json")
    return [VolumePath(kubelet_dir, path.parts[-5], path.parts[-2]) for path in sorted(found)]


def attachment_id(handle: str, driver: str, node: str) -> str:
    """Return the name that kubelet gives to the attachment of a volume to a node."""
    return _hashed(handle + driver + node)


def _pod_context(pod: Json) -> dict[str, str]:
    metadata = pod["metadata"]
    return {
        f"{_PREFIX}pod.name": metadata["name"],
        f"{_PREFIX}pod.namespace": metadata["namespace"],
        f"{_PREFIX}pod.uid": metadata["uid"],
        f"{_PREFIX}serviceAccount.name": pod["spec"].get("serviceAccountName", "default"),
        f"{_PREFIX}ephemeral": "true",
    }


def _hashed(text: str) -> str:
    return "csi-" + hashlib.sha256(text.encode()).hexdigest()
