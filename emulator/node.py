"""An emulated node: folders, disk, mounts and kubelet.

Its unix sockets are in its folder, so a name that makes their paths exceed 107 bytes is rejected.
"""

import errno
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from emulator.client import Client
from emulator.contracts import Json
from emulator.disk import DEFAULT_SIZE_BYTES, EmulatedDisk
from emulator.errors import ApiError
from emulator.kubelet.agent import Kubelet, Machine
from emulator.kubelet.calls import Deadlines
from emulator.kubelet.configz import configuration
from emulator.kubelet.node_objects import NodeDescription
from emulator.kubelet.pods import Runtime
from emulator.kubelet.publishing import VolumePath
from emulator.kubelet.transit import Transit
from emulator.mounts import MountTable, NodeKernelMounts

DRIVER = "model.csi.gpustack.ai"
"""The driver whose socket `Node.csi_socket` names; any other registers just as well."""

LONGEST_SOCKET_PATH_BYTES = 107
ALLOCATABLE = {"cpu": "64", "memory": "256Gi", "ephemeral-storage": "900Gi", "pods": "110"}


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """The optional settings of a new node.

    Args:
        allocatable: resources in addition to cpu, memory and Pods.
        disk_bytes: the size of its filesystem.
        configuration: fields of kubelet's configuration, as `configz` shows them.
    """

    allocatable: Mapping[str, str] = field(default_factory=dict)
    disk_bytes: int = DEFAULT_SIZE_BYTES
    configuration: Mapping[str, Any] = field(default_factory=dict)


class PodMount:
    """A container's view of a mounted CSI volume."""

    def __init__(self, folder: Path, *, read_only: bool) -> None:
        self._folder = folder
        self._read_only = read_only

    @property
    def folder(self) -> Path:
        """Return where this process finds the volume's files, for readers that need a real path."""
        return self._folder

    def read(self, path: str) -> bytes:
        """Return a file's content. Raises OSError as a container would see it."""
        return self._inside(path).read_bytes()

    def files(self) -> list[str]:
        """Return the paths of all files, sorted."""
        found = (path for path in self._folder.rglob("*") if not path.is_dir())
        return sorted(path.relative_to(self._folder).as_posix() for path in found)

    def write(self, path: str, content: bytes) -> None:
        """Write a file, or fail as on a read-only filesystem."""
        if self._read_only:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)
        self._inside(path).write_bytes(content)

    def _inside(self, path: str) -> Path:
        found = self._folder / path
        if not found.resolve().is_relative_to(self._folder.resolve()):
            raise OSError(errno.ENOENT, "leads out of the volume", path)
        return found


class Node:
    """A node of a cluster; `cluster.Cluster.add_node` makes one."""

    def __init__(
        self,
        client: Client,
        description: NodeDescription,
        folder: Path,
        disk: EmulatedDisk,
        mounts: MountTable | NodeKernelMounts,
    ) -> None:
        """Create the node's folders. Raises ValueError if its socket paths would be too long."""
        self.name = description.name
        self.address = description.address
        self.kubelet_dir = folder / "kubelet"
        self.cache_root = folder / "cache"
        self.disk = disk
        self.mounts = mounts
        self.configuration: dict[str, Any] = {}
        self.transit = Transit()
        self._client = client
        self._description = description
        self._runtime = Runtime()
        self._deadlines = Deadlines()
        self._kubelet: Kubelet | None = None
        self.removed = False
        _check_length(self.kubelet_dir / "plugins_registry" / f"{DRIVER}-reg.sock")
        _check_length(self.csi_socket)
        self.cache_root.mkdir(parents=True)
        self.csi_socket.parent.mkdir(parents=True, mode=0o750)

    @property
    def csi_socket(self) -> Path:
        """Return the path of the socket on which the node plugin serves CSI."""
        return self.kubelet_dir / "plugins" / DRIVER / "csi.sock"

    @property
    def plugins_registry(self) -> Path:
        return self.kubelet_dir / "plugins_registry"

    @property
    def drivers(self) -> frozenset[str]:
        """Return the names of the CSI drivers that kubelet has registered now."""
        if self._kubelet is not None:
            return self._kubelet.drivers
        return frozenset()

    def configz(self) -> Json | None:
        """Return what the configz endpoint shows; None while no kubelet runs."""
        if self._kubelet is None:
            return None
        return configuration(self.configuration)

    def start_kubelet(self) -> None:
        """Start kubelet unless it is running; this also brings back a removed node."""
        self.removed = False
        if self._kubelet is None:
            machine = Machine(
                kubelet_dir=self.kubelet_dir,
                mounts=self.mounts,
                runtime=self._runtime,
                pod_network=self.address.rpartition(".")[0],
                minor=int(self._description.version.split(".")[1]),
                deadlines=self._deadlines,
                transit=self.transit,
            )
            self._kubelet = Kubelet(
                self._client, self._client.api.clock, self._description, machine
            )
            self._kubelet.start()

    def stop_kubelet(self) -> None:
        """End kubelet as a crash would: Pods keep running, mounts stay, nobody renews the Lease."""
        if self._kubelet is not None:
            self._kubelet.stop()
            self._kubelet = None

    def restart_kubelet(self) -> None:
        """End kubelet and start it again."""
        self.stop_kubelet()
        self.start_kubelet()

    def flicker_drivers(self) -> None:
        """Let every CSI driver leave CSINode for a moment: it is registered again at once."""
        if self._kubelet is not None:
            self._kubelet.flicker()

    def shorten_deadline(self, method: str, seconds: float, *, times: int = 1) -> None:
        """Let kubelet give up the next calls of a CSI method after so many seconds.

        The plugin keeps working on the call. kubelet marks the mount as uncertain: it retries,
        and unpublishes when the Pod is deleted.

        Args:
            method: as CSI names it, such as NodePublishVolume.
            seconds: the timeout on the cluster's clock, instead of kubelet's 120.
        """
        self._deadlines.shorten(method, seconds, times)

    def remove(self) -> None:
        """Stop kubelet and delete the Node object."""
        self.stop_kubelet()
        self.removed = True
        administrator = Client(self._client.api)
        try:
            administrator.delete("v1", "Node", self.name)
        except ApiError as error:
            if error.code != 404:
                raise

    def unmount_all(self) -> None:
        """Unmount everything, including stacked mounts."""
        for mount in reversed(self.mounts.table()):
            self.mounts.unmount(mount.target)

    def target(self, pod: Json, volume: str = "") -> Path:
        """Return where a Pod's CSI volume is mounted; its only one unless named.

        Raises:
            LookupError: the Pod has no such volume, or several when none is named.
        """
        names = [v["name"] for v in pod["spec"].get("volumes") or () if "csi" in v]
        wanted = [name for name in names if volume in {"", name}]
        if len(wanted) != 1:
            raise LookupError(f"name one CSI volume of Pod {pod['metadata']['name']}: {names}")
        return VolumePath(self.kubelet_dir, pod["metadata"]["uid"], wanted[0]).target

    def pod_mount(self, pod: Json, volume: str = "") -> PodMount:
        """Return what a Pod's containers see at a CSI volume.

        Raises:
            LookupError: nothing is mounted there.
        """
        return self._mount_at(self.target(pod, volume))

    def read_file(self, target: Path, path: str) -> bytes:
        """Return a file's content as seen through the mount at a target.

        Raises:
            LookupError: nothing is mounted there.
        """
        return self._mount_at(target).read(path)

    def _mount_at(self, target: Path) -> PodMount:
        mount = self.mounts.mount_at(target)
        if mount is None:
            raise LookupError(f"nothing is mounted at {target}")
        if isinstance(self.mounts, NodeKernelMounts):
            return PodMount(target, read_only=mount.read_only)
        return PodMount(Path(mount.root), read_only=mount.read_only)


def _check_length(socket: Path) -> None:
    length = len(os.fsencode(socket))
    if length > LONGEST_SOCKET_PATH_BYTES:
        raise ValueError(
            f"the socket path {socket} has {length} bytes, and {LONGEST_SOCKET_PATH_BYTES} are "
            "possible: give the node a shorter name, or set TMPDIR to a shorter folder"
        )
