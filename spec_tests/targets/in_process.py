"""The in-process target: worker and plugins as threads on the emulator, on a manual clock.

They use real HTTP, TLS and gRPC. Only SIGKILL is simulated: see `_InProcessBackend.kill_plugin`.
"""

import logging
import math
import shutil
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.folders import remove_folder
from spec_tests import contract, hub_names
from spec_tests.levels import LEVELS
from spec_tests.observe import LogTail
from spec_tests.scenario import World
from spec_tests.targets import Implementation, Installation, ProgramExited, RunningPlugin, resolving
from spec_tests.targets.loopback import HOST
from spec_tests.targets.rights import Rights
from spec_tests.targets.settings import point_at_hub, withdraw
from spec_tests.worlds import HEARTBEAT_SECONDS, Log, WorldOptions, system_authority


class _InProcessBackend:
    """One cluster with one installation of the implementation."""

    def __init__(self, cluster: Cluster, installation: Installation, log: LogTail) -> None:
        self.cluster: Any = cluster
        self.clock: Any = cluster.clock
        self.log: Log = log
        self.hub: Any = cluster.add_hub()
        self.temporary_folders: tuple[Path, ...] = ()
        self.max_advance_seconds = math.inf
        self.plugin_user = ""
        self.worker_user = ""
        self._installation = installation

    @property
    def secrets(self) -> Collection[str]:
        """Return no tokens: an in-process implementation does not expose its own."""
        return ()

    def advance(self, seconds: float) -> None:
        """Advance the clock and wait until the cluster is idle."""
        self.clock.advance(seconds)
        self.cluster.settle()

    def start_worker(self) -> None:
        """Start the worker. Raises ProgramExited."""
        try:
            self._installation.start_worker()
        except Exception as error:
            raise ProgramExited(f"the worker does not start: {error}\n{self.log.text}") from error

    def stop_worker(self) -> None:
        """Stop the worker."""
        self._installation.stop_worker()

    def start_plugin(self, node: Any) -> RunningPlugin:
        """Start the plugin of an emulated node."""
        return self._installation.start_plugin(node)

    def renew_peer_token(self, node: str) -> None:
        """Give a node's plugin a new peer token."""
        self._installation.project_peer_token(node)

    def add_node(self, name: str) -> Any:
        """Add a node."""
        return self.cluster.add_node(name)

    def kill_plugin(self, node: Any, plugin: RunningPlugin) -> None:
        """Simulate SIGKILL: copy the cache, stop the plugin, and restore the copy.

        The copy is not atomic, so the node must be idle.
        """
        root: Path = node.cache_root
        copy = root.with_name(root.name + ".killed")
        copy_cache(root, copy)
        plugin.stop()
        remove_folder(root)
        copy.rename(root)


class InProcess:
    """The target that runs an implementation as threads on an emulated cluster."""

    kind = "in-process"

    def __init__(self, implementation: Implementation) -> None:
        self.implementation = implementation
        self.features = implementation.features
        self.levels = tuple(LEVELS)
        self.rights = Rights()

    @contextmanager
    def world(self, options: WorldOptions) -> Iterator[World]:
        """Build a world and tear it down afterwards."""
        implementation = self.implementation
        clock = ManualClock()
        with (
            _capture_log() as log,
            _trust_system_authority(),
            resolving.in_this_process(hub_names.addresses(HOST)),
            Cluster(
                kubernetes=options.kubernetes,
                clock=clock,
                kernel_mounts=options.kernel_mounts,
                translate=implementation.translate,
            ) as cluster,
            ExitStack() as stack,
        ):
            cluster.api.heartbeat_seconds = HEARTBEAT_SECONDS
            peers = {"maxServingStreams": options.peer_streams, "streamsPerSource": 4}
            # The tests expect the contract's defaults, so the chart seeds no concurrency.
            seeds = {"env": _environment(options.seeds), "downloadConcurrency": 0}
            values = {
                "worker": {"enabled": options.worker, **seeds},
                "modelManager": {"port": options.peer_port, "peerSync": peers},
            }
            installation = implementation.on(cluster, values)
            stack.callback(installation.close)
            installation.peer_token_seconds = options.peer_token_seconds
            installation.install()
            backend = _InProcessBackend(cluster, installation, log)
            if not options.plain_hub:
                hub_names.place(backend.hub, named=True)
            backend.plugin_user = contract.service_account_user(implementation.plugin_account)
            backend.worker_user = contract.service_account_user(implementation.worker_account)
            self.rights.watch(cluster, (backend.plugin_user, backend.worker_user))
            if options.worker:
                point_at_hub(cluster, backend.hub.url)
                withdraw(cluster, options.unserved)
                backend.start_worker()
            yield World(backend, options)


def _environment(seeds: Mapping[str, str]) -> list[dict[str, str]]:
    """Return the worker's environment as a Deployment states it."""
    named = {"GPUSTACK_MODEL_ARTIFACT_DELIVERY_MODE": "Node", **seeds}
    return [{"name": name, "value": value} for name, value in named.items()]


@contextmanager
def _trust_system_authority() -> Iterator[None]:
    """Put the suite's authority in place of the system's, as the target `processes` does."""
    with tempfile.NamedTemporaryFile("w") as bundle, pytest.MonkeyPatch.context() as patch:
        bundle.write(system_authority().certificate_pem)
        bundle.flush()
        patch.setenv("SSL_CERT_FILE", bundle.name)
        yield


@contextmanager
def _capture_log() -> Iterator[LogTail]:
    """Capture all log records from INFO up."""
    root = logging.getLogger()
    tail = LogTail()
    level = root.level
    root.addHandler(tail)
    root.setLevel(logging.INFO)
    try:
        yield tail
    finally:
        root.setLevel(level)
        root.removeHandler(tail)


def copy_cache(root: Path, copy: Path) -> None:
    """Copy a folder; files that are hard links to each other are so in the copy too."""
    copies: dict[int, str] = {}  # of files with several names, by inode

    def copy_file(source: str, target: str) -> None:
        with suppress(FileNotFoundError):  # a temporary file, renamed since its folder was listed
            info = Path(source).stat()
            if Path(source).is_socket():  # it has no content, and its plugin makes a new one
                return
            if info.st_ino in copies:
                Path(target).hardlink_to(copies[info.st_ino])
                return
            shutil.copy2(source, target)
            if info.st_nlink > 1:
                copies[info.st_ino] = target

    shutil.copytree(root, copy, symlinks=True, copy_function=copy_file)
