"""Calls to plugins over unix sockets: gRPC with kubelet's deadlines and kubelet's error texts.

A deadline runs on the emulator's clock: the caller cancels the call when it expires,
as a real kubelet does. Each call has a connection of its own, so nothing outlives a
plugin that goes away.
"""

import os
import re
import socket
import threading
from pathlib import Path
from typing import Any

import grpc

from emulator.clock import wait_until
from emulator.contracts import Clock
from emulator.idle import yield_cpu
from emulator.k8s_wire import plugins_pb2
from emulator.kubelet.transit import Transit
from emulator.plugin_calls import CSI_NODE, REGISTRATION, method

CALL_SECONDS = 120.0
_UNCERTAIN_CODES = {"Canceled", "DeadlineExceeded", "Unavailable", "ResourceExhausted", "Aborted"}
_OPTIONS = (("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0))
_LISTEN_ATTEMPTS = 300


class CallError(Exception):
    """A failed call, with kubelet's error text."""

    def __init__(self, code: str, description: str) -> None:
        """`code` is Go's name for the gRPC status code, such as PermissionDenied."""
        super().__init__(f"rpc error: code = {code} desc = {description}")
        self.code = code

    @property
    def final(self) -> bool:
        """Return whether the gRPC code shows that the plugin is no longer working on the call."""
        return self.code not in _UNCERTAIN_CODES


class CallCancelled(Exception):
    """kubelet was stopped during a call."""


class Deadlines:
    """The timeouts of kubelet's gRPC calls that a test has shortened. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._shortened: dict[str, tuple[float, int]] = {}  # method to seconds and times

    def shorten(self, method: str, seconds: float, times: int) -> None:
        """Set the timeout of the next `times` calls of a method."""
        with self._lock:
            self._shortened[method] = (seconds, times)

    def of(self, method: str, usual_seconds: float) -> float:
        """Return the timeout for a call of a gRPC method, using up one shortened call if any."""
        with self._lock:
            seconds, times = self._shortened.get(method, (usual_seconds, 0))
            if not times:
                return usual_seconds
            self._shortened[method] = (seconds, times - 1)
            return seconds


class PluginCalls:
    """Makes the gRPC calls of one kubelet."""

    def __init__(self, clock: Clock, deadlines: Deadlines, transit: Transit) -> None:
        self.transit = transit
        self._clock = clock
        self._deadlines = deadlines
        self._changed = threading.Condition()
        self._closed = False

    def close(self) -> None:
        """Cancel pending calls and refuse new ones."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def call(self, plugin: Path, path: str, request: Any, seconds: float) -> Any:
        """Call a method such as /csi.v1.Node/NodeGetInfo. Raises CallError or CallCancelled."""
        seconds = self._deadlines.of(path.rpartition("/")[2], seconds)
        with (
            self.transit.calling(plugin) as metadata,
            grpc.insecure_channel(f"unix:{plugin}", options=_OPTIONS) as channel,
        ):
            future = method(channel, path).future(request, timeout=seconds, metadata=metadata)
            future.add_done_callback(self._wake)
            self._await(future, seconds)
            try:
                return future.result()
            except grpc.RpcError as error:
                raise _to_call_error(error, plugin) from None

    def _wake(self, _: grpc.Future) -> None:
        with self._changed:
            self._changed.notify_all()

    def _await(self, future: grpc.Future, seconds: float) -> None:
        with self._changed:
            wait_until(self._clock, self._changed, lambda: self._closed or future.done(), seconds)
            cancelled = self._closed
        if cancelled:
            future.cancel()
            raise CallCancelled
        if not future.done():
            future.cancel()
            raise CallError("DeadlineExceeded", "context deadline exceeded")


class Driver:
    """kubelet's gRPC client for the Node service of one CSI driver."""

    def __init__(self, calls: PluginCalls, name: str, path: Path) -> None:
        self.name = name
        self.socket = path
        self._calls = calls

    def node_info(self) -> Any:
        return self._call("NodeGetInfo", plugins_pb2.Empty())

    def supports_mount_group(self) -> bool:
        response = self._call("NodeGetCapabilities", plugins_pb2.Empty())
        kind = plugins_pb2.NodeGetCapabilitiesResponse.Capability.RPC.VOLUME_MOUNT_GROUP
        return any(capability.rpc.type == kind for capability in response.capabilities)

    def publish(self, request: Any) -> None:
        self._call("NodePublishVolume", request)

    def unpublish(self, volume_id: str, target: Path) -> None:
        self._call(
            "NodeUnpublishVolume",
            plugins_pb2.NodeUnpublishVolumeRequest(volume_id=volume_id, target_path=str(target)),
        )

    def _call(self, name: str, request: Any) -> Any:
        return self._calls.call(self.socket, CSI_NODE + name, request, CALL_SECONDS)


class RegistrationClient:
    """kubelet's gRPC client for the registration service of one socket in plugins_registry."""

    def __init__(self, calls: PluginCalls, path: Path) -> None:
        self.socket = path
        self._calls = calls

    def info(self) -> Any:
        with self._calls.transit.underway():  # its pauses are in real time
            _await_listener(self.socket)
        return self._call("GetInfo", plugins_pb2.Empty(), 1.0)

    def notify(self, error: str = "") -> None:
        """Tell the plugin that it is registered, or why it is not."""
        status = plugins_pb2.RegistrationStatus(plugin_registered=not error, error=error)
        self._call("NotifyRegistrationStatus", status, 5.0)

    def _call(self, name: str, request: Any, seconds: float) -> Any:
        return self._calls.call(self.socket, REGISTRATION + name, request, seconds)


def _await_listener(path: Path) -> None:
    """Wait briefly for a socket to accept connections, since a plugin binds before it listens."""
    for _ in range(_LISTEN_ATTEMPTS):
        with socket.socket(socket.AF_UNIX) as probe:
            try:
                probe.connect(os.fspath(path))
            except ConnectionRefusedError:
                yield_cpu()
            except OSError:
                return
            else:
                return


def _to_call_error(error: grpc.RpcError, path: Path) -> CallError:
    """Reword a gRPC error as Go's library would."""
    code = "".join(word.capitalize() for word in error.code().name.split("_"))
    description = error.details() or ""
    if code == "Cancelled":
        code = "Canceled"
    if code == "DeadlineExceeded" and description == "Deadline Exceeded":
        description = "context deadline exceeded"
    if code == "Unavailable" and description.startswith("failed to connect to all addresses"):
        why = re.search(r"connect: ([^()]+?) \(\d+\)", description)
        cause = "connection refused"
        if why:
            cause = why[1].lower()
        dialing = f"transport: Error while dialing: dial unix {path}: connect: {cause}"
        description = f'connection error: desc = "{dialing}"'
    if code == "Unavailable" and description in {
        "Socket closed",
        "recvmsg:Connection reset by peer",
    }:
        description = "error reading from server: EOF"
    return CallError(code, description)
