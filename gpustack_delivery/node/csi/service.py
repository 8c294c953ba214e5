"""The CSI Identity and Node services, which translate between gRPC and the plugin's own types.

A request is converted once and passed to `mounting`. Requests are never logged, because besides the
secrets, the volume context may carry a service account token. gRPC itself answers UNIMPLEMENTED for
the methods that are not defined here.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc

from gpustack_delivery.api_types.resources import DRIVER_NAME
from gpustack_delivery.csi_wire import csi_pb2
from gpustack_delivery.decisions.authorization import AccessType, MountRequest
from gpustack_delivery.decisions.pods.volumes import read_attributes
from gpustack_delivery.errors import (
    DeliveryError,
    MalformedError,
    NotReadyError,
    PendingError,
    RefusedError,
)
from gpustack_delivery.host.keyed_locks import Waiting
from gpustack_delivery.node.csi.mounting import Caller, Mounter, resolve_target
from gpustack_delivery.node.csi.socket_server import SocketServer
from gpustack_delivery.redaction import describe_defect
from gpustack_delivery.version import build_version

_CODES: Final[dict[type[DeliveryError], grpc.StatusCode]] = {
    MalformedError: grpc.StatusCode.INVALID_ARGUMENT,
    RefusedError: grpc.StatusCode.PERMISSION_DENIED,
    PendingError: grpc.StatusCode.ABORTED,
    NotReadyError: grpc.StatusCode.UNAVAILABLE,
}
_ACCESS: Final = {"mount": AccessType.MOUNT, "block": AccessType.BLOCK, None: AccessType.UNSET}
_log = logging.getLogger(__name__)


class DriverSocket(SocketServer):
    """The CSI driver's gRPC server.

    Args:
        path: where kubelet finds it.
        node_name: returned by NodeGetInfo.
        mounter: handles mount calls.
        interceptors: gRPC server interceptors, which see every call.
    """

    def __init__(
        self, path: Path, node_name: str, mounter: Mounter, interceptors: Sequence[Any] = ()
    ) -> None:
        services = csi_pb2.DESCRIPTOR.services_by_name
        node = _Node(node_name, mounter, self.extra_thread)
        served = {services["Identity"]: _Identity(), services["Node"]: node}
        super().__init__(path, served, interceptors)


class _Identity:
    """The CSI Identity service."""

    def GetPluginInfo(self, request: Any, context: Any) -> Any:  # noqa: N802 - the RPC name
        """Return the driver's name and version."""
        return csi_pb2.GetPluginInfoResponse(name=DRIVER_NAME, vendor_version=build_version())

    def GetPluginCapabilities(self, request: Any, context: Any) -> Any:  # noqa: N802 - the RPC name
        """Return no capabilities: there is no controller service."""
        return csi_pb2.GetPluginCapabilitiesResponse()

    def Probe(self, request: Any, context: Any) -> Any:  # noqa: N802 - the RPC name
        """Report the plugin as healthy."""
        return csi_pb2.ProbeResponse()


class _Node:
    """The CSI Node service."""

    def __init__(self, node_name: str, mounter: Mounter, extra_thread: Waiting) -> None:
        self._node_name = node_name
        self._mounter = mounter
        self._extra_thread = extra_thread

    def NodeGetInfo(self, request: Any, context: Any) -> Any:  # noqa: N802 - the RPC name
        """Return the node's name."""
        return csi_pb2.NodeGetInfoResponse(node_id=self._node_name)

    def NodeGetCapabilities(self, request: Any, context: Any) -> Any:  # noqa: N802 - the RPC name
        """Return no capabilities: no staging, statistics or expansion."""
        return csi_pb2.NodeGetCapabilitiesResponse()

    def NodePublishVolume(self, request: Any, context: Any) -> Any:  # noqa: N802 - the RPC name
        """Mount the volume, or fail with the reason or the download's progress."""
        caller = Caller(context.time_remaining(), context.is_active, self._extra_thread)
        # As the worker reads a Secret: a file from Windows may begin with a byte order mark.
        secret = {key: text.encode().decode("utf-8-sig") for key, text in request.secrets.items()}
        _abort_on_error(context, lambda: self._mounter.publish(_read(request), secret, caller))
        return csi_pb2.NodePublishVolumeResponse()

    def NodeUnpublishVolume(self, request: Any, context: Any) -> Any:  # noqa: N802 - the RPC name
        """Unmount the volume."""
        unpublish = partial(
            self._mounter.unpublish, request.volume_id, request.target_path, self._extra_thread
        )
        _abort_on_error(context, unpublish)
        return csi_pb2.NodeUnpublishVolumeResponse()


def _abort_on_error(context: Any, call: Callable[[], None]) -> None:
    """Run a call; if it raises, end the RPC with the error's gRPC code and message.

    `_CODES` maps a refusal to PermissionDenied, a running download to Aborted and a backoff to
    Unavailable. The text of an unexpected exception may hold a secret, so it is never sent.

    Rules: NS-AUT-12, NS-DL-01, NS-DL-26, NS-FR-08.
    """
    try:
        call()
    except DeliveryError as error:
        code = _status_code(error)
        if code is grpc.StatusCode.INTERNAL:
            _log.error("call failed: %s detail=%s", error, error.detail)
        message = str(error)
    except Exception as error:  # noqa: BLE001 - gRPC would send its text to the caller
        _log.error("call failed with an internal error: %s", describe_defect(error))
        message = "an internal error; the plugin's log names it"
        code = grpc.StatusCode.INTERNAL
    else:
        return
    # Most kubelet versions use the message as a format string for their event.
    context.abort(code, message.replace("%", "\N{FULLWIDTH PERCENT SIGN}"))


def _status_code(error: DeliveryError) -> grpc.StatusCode:
    for kind, code in _CODES.items():
        if isinstance(error, kind):
            return code
    return grpc.StatusCode.INTERNAL


def _read(request: Any) -> MountRequest:
    """Translate a NodePublishVolumeRequest, without its secrets.

    The namespace comes from the key that kubelet sets, which overrides a tenant's own attribute.

    Rule: NS-AUT-09.
    """
    context = request.volume_context
    attributes = read_attributes(context)
    access = AccessType.NO_CAPABILITY
    if request.HasField("volume_capability"):
        access = _ACCESS[request.volume_capability.WhichOneof("access_type")]
    return MountRequest(
        volume_id=request.volume_id,
        target=request.target_path,
        resolved_target=resolve_target(request.target_path),
        access=access,
        ephemeral=context.get("csi.storage.k8s.io/ephemeral", "") == "true",
        pod_namespace=context.get("csi.storage.k8s.io/pod.namespace", ""),
        artifact=attributes.artifact,
        artifact_uid=attributes.uid,
        manifest_digest=attributes.digest,
        pod_name=context.get("csi.storage.k8s.io/pod.name", ""),
        pod_uid=context.get("csi.storage.k8s.io/pod.uid", ""),
        layout=attributes.layout,
        by_name=attributes.by_name,
        attribute_problem=attributes.problem,
        ignored_attributes=attributes.ignored,
    )
