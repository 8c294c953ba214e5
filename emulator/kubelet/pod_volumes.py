"""The volumes of one Pod.

CSI volumes are published by their drivers. The types in `_ALWAYS_READY` are ready at once, since no
container reads them; any other type fails with an event. Volumes that no container mounts are
skipped.
"""

import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

from emulator.contracts import Clock, Json
from emulator.kubelet.publishing import Publisher, VolumePath
from emulator.kubelet.volumes import Volume, VolumeState

_ALWAYS_READY = {"configMap", "downwardAPI", "emptyDir", "hostPath", "projected", "secret"}


class PodVolumes:
    """Sets up and tears down a Pod's volumes, and calls `changed` after each try."""

    def __init__(
        self,
        publisher: Publisher,
        clock: Clock,
        kubelet_dir: Path,
        uid: str,
    ) -> None:
        """Adopt the volumes that an earlier kubelet left on disk, as possibly mounted."""
        self.changed: Callable[[], None] = lambda: None
        self._publisher = publisher
        self._clock = clock
        self._kubelet_dir = kubelet_dir
        self._uid = uid
        self._volumes: dict[str, Volume] = {}
        left = kubelet_dir / "pods" / uid / "volumes" / "kubernetes.io~csi"
        for data in sorted(left.glob("*/vol_data.json")):
            self._volume(data.parent.name, VolumeState.UNCERTAIN)

    @property
    def published(self) -> bool:
        return all(volume.state is VolumeState.PUBLISHED for volume in self._volumes.values())

    @property
    def absent(self) -> bool:
        """Return whether all volumes are certainly torn down."""
        return all(volume.absent for volume in self._volumes.values())

    def publish(self, pod: Json, failed: Callable[[str, str], None]) -> None:
        """Start setting up the volumes that the Pod's containers mount.

        `failed` is called with the volume's name and the error after each failed try.
        """
        spec = pod["spec"]
        containers = [*spec["containers"], *(spec.get("initContainers") or ())]
        used = set()
        for container in containers:
            for mount in container.get("volumeMounts") or ():
                used.add(mount["name"])
        for volume in spec.get("volumes") or ():
            name = volume["name"]
            if name in used and not _ALWAYS_READY & volume.keys():
                found = self._volumes.get(name) or self._volume(name, VolumeState.ABSENT)
                found.want(pod, volume, partial(failed, name))

    def release(self) -> None:
        for volume in self._volumes.values():
            volume.release()

    def clean_up_orphan(self) -> None:
        """Tear down an orphaned Pod's volumes, then remove its folder."""

        def remove_if_absent() -> None:
            if self.absent:
                self.remove_folder()

        self.changed = remove_if_absent
        self.release()

    def stop(self) -> None:
        """Stop the threads and leave the volumes in place."""
        for volume in self._volumes.values():
            volume.stop()

    def remove_folder(self) -> None:
        """Remove the Pod's folder. Its volumes must have been torn down."""
        shutil.rmtree(self._kubelet_dir / "pods" / self._uid, ignore_errors=True)

    def _notify(self) -> None:
        self.changed()

    def _volume(self, name: str, state: VolumeState) -> Volume:
        paths = VolumePath(self._kubelet_dir, self._uid, name)
        volume = Volume(self._publisher, paths, self._clock, self._notify, state=state)
        self._volumes[name] = volume
        return volume
