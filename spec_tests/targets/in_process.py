"""The in-process target: worker and plugins as threads on the emulator, on a clock that tests move.

Between them runs what runs in production: HTTP and TLS to the API server and its webhooks, gRPC on
unix sockets, HTTP to the hub. What is missing is a process of their own, so a kill is played (see
`_InProcessWorld.kill_plugin`).
"""

from __future__ import annotations

import logging
import math
import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.folders import remove_folder
from spec_tests import oracle
from spec_tests.levels import LEVELS
from spec_tests.observe import LogTail
from spec_tests.scenario import World
from spec_tests.targets import Ended, Implementation, Installation, RunningPlugin
from spec_tests.targets.rights import Rights
from spec_tests.targets.settings import point_at_hub, withdraw
from spec_tests.worlds import HEARTBEAT_SECONDS, Log, WorldOptions


class _InProcessWorld:
    """One cluster with one installation of the implementation."""

    def __init__(self, cluster: Cluster, installation: Installation, log: LogTail) -> None:
        self.cluster: Any = cluster
        self.clock: Any = cluster.clock
        self.log: Log = log
        self.hub: Any = cluster.add_hub()
        self.at_once_seconds = math.inf
        self.plugin_user = ""
        self.worker_user = ""
        self._installation = installation

    @property
    def secrets(self) -> Collection[str]:
        """Return none: these threads say nothing of their tokens."""
        return ()

    def advance(self, seconds: float) -> None:
        """Move the clock and let everything come to rest."""
        self.clock.advance(seconds)
        self.cluster.settle()

    def start_plugin(self, node: Any) -> RunningPlugin:
        """Start the plugin of an emulated node."""
        return self._installation.start_plugin(node)

    def add_node(self, name: str) -> Any:
        """Add a node."""
        return self.cluster.add_node(name)

    def kill_plugin(self, node: Any, plugin: RunningPlugin) -> None:
        """End a plugin as SIGKILL does: what lay on disk at that instant is what there is.

        Threads cannot be killed, so the cache is copied, the plugin is stopped, and the copy takes
        the place of whatever the ending threads still wrote. Kill while the node is at rest: the
        copy is no snapshot.
        """
        root: Path = node.cache_root
        copy = root.with_name(root.name + ".killed")
        shutil.copytree(root, copy, symlinks=True)
        plugin.stop()
        remove_folder(root)
        copy.rename(root)


class InProcess:
    """Builds worlds for one implementation."""

    kind = "in-process"

    def __init__(self, implementation: Implementation) -> None:
        """Judge this implementation."""
        self.implementation = implementation
        self.features = implementation.features
        self.levels = tuple(LEVELS)
        self.rights = Rights()

    @contextmanager
    def world(self, shape: WorldOptions) -> Iterator[World]:
        """Give a world of a shape, and take it down."""
        implementation = self.implementation
        clock = ManualClock()
        with (
            _listening() as log,
            Cluster(
                kubernetes=shape.kubernetes,
                clock=clock,
                kernel_mounts=shape.kernel_mounts,
                translate=implementation.translate,
            ) as cluster,
            ExitStack() as stack,
        ):
            cluster.api.heartbeat_seconds = HEARTBEAT_SECONDS
            peers = {"maxServingStreams": shape.peer_streams, "streamsPerSource": 4}
            values = {
                "worker": {"enabled": shape.worker, "env": _environment(shape.seeds)},
                "modelManager": {"port": shape.peer_port, "peerSync": peers},
            }
            installation = implementation.on(cluster, values)
            stack.callback(installation.close)
            installation.install()
            seat = _InProcessWorld(cluster, installation, log)
            seat.plugin_user = oracle.service_account_user(implementation.plugin_account)
            seat.worker_user = oracle.service_account_user(implementation.worker_account)
            self.rights.watch(cluster, (seat.plugin_user, seat.worker_user))
            if shape.worker:
                point_at_hub(cluster, seat.hub.url)
                withdraw(cluster, shape.unserved)
                try:
                    installation.start_worker()
                except Exception as error:
                    raise Ended(f"the worker does not start: {error}\n{log.text}") from error
            yield World(seat, shape)


def _environment(seeds: Mapping[str, str]) -> list[dict[str, str]]:
    """Return the worker's environment as a Deployment states it."""
    named = {"GPUSTACK_MODEL_ARTIFACT_DELIVERY_MODE": "Node", **seeds}
    return [{"name": name, "value": value} for name, value in named.items()]


@contextmanager
def _listening() -> Iterator[LogTail]:
    """Keep what everybody logs at the level that a process would write."""
    root, tail = logging.getLogger(), LogTail()
    level = root.level
    root.addHandler(tail)
    root.setLevel(logging.INFO)
    try:
        yield tail
    finally:
        root.setLevel(level)
        root.removeHandler(tail)
