"""A `World` for the tests that are marked `OVERLAPS`, which share the worker while they wait.

Each has its own names (`aliases`), its own hubs (`hub_router`), and its own real nodes if it needs
plugins. The Settings and the worker are common to all, so that no such test may change them.
"""

from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn

from emulator.disk import EmulatedUsage
from emulator.hubs import ModelScopeHub, ModelScopeQuirks
from spec_tests import contract
from spec_tests.targets import Unsupported
from spec_tests.targets.cluster.hub_router import MODEL_SCOPE_SETTING, register
from spec_tests.targets.cluster.node import ClusterNode, NodePath
from spec_tests.targets.cluster.world import ClusterWorld
from spec_tests.targets.disks import SIZE_BYTES, ForeignDisk
from spec_tests.worlds import WorldOptions

SHARED_SETTINGS: Final = {"model-artifact-revalidate-interval": "5m"}
"""The Settings that all overlapping tests run with, apart from the hubs' addresses."""


class OverlappingWorld(ClusterWorld):
    """The world of a test that shares the installed worker with tests in other processes.

    `lane` is the name of its own process, and `folder` is common to all processes of the run.
    """

    _fake_plugin_address = ""
    """Fake plugin Pods get no IP, or the real plugins of other tests would use them as peers."""

    def __init__(self, backend: Any, options: WorldOptions, lane: str, folder: Path) -> None:
        self._lane = lane
        self._folder = folder
        register(folder, contract.HUB_ENDPOINT_SETTING, lane, backend.hub.url)
        super().__init__(backend, options)

    def set_setting(self, name: str, value: str | None) -> None:
        """Accept a Setting without storing it, because other tests share the worker.

        The ModelScope endpoint is registered with the hub router. Any other value that differs from
        `SHARED_SETTINGS` raises RuntimeError.
        """
        if name == MODEL_SCOPE_SETTING and value:
            register(self._folder, name, self._lane, value)
        elif SHARED_SETTINGS.get(name) != value:
            raise RuntimeError(f"a test that changes the Setting {name} must not have OVERLAPS")

    def worker_stopped(self) -> NoReturn:
        raise RuntimeError("a test that stops the worker must not have OVERLAPS")

    def _add_model_scope(self, quirks: ModelScopeQuirks | None = None) -> ModelScopeHub:
        hub = ModelScopeHub(host=self.address, content_host=self.address, quirks=quirks)
        return self._hubs.enter_context(hub)

    def _real_nodes(self, count: int) -> list[str]:
        return [self._take_node() for _ in range(count)]

    def _take_node(self) -> str:
        """Reserve a node that no other overlapping test has used, and return its name.

        It is never released, because the test may leave its disk full.
        """
        for name in self.backend.node_names():
            try:
                (self._folder / f"taken-{name}").touch(exist_ok=False)
            except FileExistsError:
                continue
            return str(name)
        raise Unsupported("the test needs a node to itself, and the cluster has too few nodes")

    def _node(self, name: str) -> ClusterNode:
        if not self.options.plugins:
            return super()._node(name)
        disk = _LentDisk(self.backend, name)
        return ClusterNode(self, name, disk=disk, cache_root=disk.cache_root)


class _LentDisk(ForeignDisk):
    """The tmpfs that holds an installed plugin's cache while the worker's tests run."""

    def __init__(self, backend: Any, node: str) -> None:
        self._access = partial(backend.access, node)  # starts a privileged Pod at its first call
        self._root: str = backend.installed.lent_disk
        self.cache_root = NodePath(self._root, "cache")

    def usage(self, path: Path) -> EmulatedUsage:
        """Return the usage of the tmpfs."""
        return EmulatedUsage(*self._access().call("usage", self._root))

    def allocate(self, size_bytes: int) -> None:
        """Resize the file that fills the tmpfs."""
        self._access().call("allocate", f"{self._root}/ballast", size_bytes)

    def place(self, root: Path, device: str, total_bytes: int = SIZE_BYTES) -> None:
        """Resize the tmpfs, which is already a separate filesystem."""
        self._access().call("mount", self._root, total_bytes)
