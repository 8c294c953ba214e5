"""The benchmark's testbed: an emulated cluster and hub, with plugins as subprocesses.

Plugins start from the conformance manifest, with the chart's RBAC, kernel mounts and a cache on a
tmpfs. The benchmark calls their CSI sockets and reads their resource usage from the kernel.
"""

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from emulator.folders import remove_folder
from emulator.hubs import LfsRule
from gpustack_delivery.api_types import manifest as manifests
from gpustack_delivery.api_types.patterns import FileSelection
from gpustack_delivery.decisions.node.waiting import CALL_SECONDS
from gpustack_delivery.net.http import Http
from gpustack_delivery.sources.huggingface import HuggingFace
from spec_tests import contract
from spec_tests.contract import ExpectedTree
from spec_tests.nodes import SpecNode
from spec_tests.observe import CsiChannel, PublishCall, fetch
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.targets.manifest import CLOCK, MODEL_MANAGER, ImplementationManifest, load
from spec_tests.targets.processes import Processes
from spec_tests.waiting import eventually, pause
from spec_tests.worlds import WorldOptions
from tests.performance import free_memory
from tests.performance.builds import Build
from tests.performance.contenders import DeliveryRun, HubRepository

MIB: Final = 1 << 20
_MANIFEST: Final = Path(__file__).parents[2] / "conformance" / "gpustack-delivery.toml"
_CACHE_BYTES: Final = 8 << 30
_RETRY_SECONDS: Final = 0.02
_WATCH_SECONDS: Final = 10.0  # until a running plugin has surely seen a new artifact
_STARTING: Final = "UNAVAILABLE"
_CPU_CLOCK_OF_A_PROCESS: Final = 2


@dataclass(frozen=True, slots=True)
class ServedModel:
    """A model as an artifact for the plugin and as a repository for other clients."""

    artifact: Artifact
    source: HubRepository
    secret: Mapping[str, str] = field(default_factory=dict)


class PluginProcess:
    """One node's plugin process; its cache survives restarts."""

    def __init__(self, world: World, node: SpecNode, emulated: Any) -> None:
        self._backend = world.backend
        self._emulated = emulated
        self._running: Any = None
        self._channel: CsiChannel | None = None
        self.node = node
        node.disk.resize(_CACHE_BYTES)

    @property
    def pid(self) -> int:
        pid: int = self._running.pid
        return pid

    def start(self) -> None:
        """Start the plugin and wait until it is ready."""
        self._running = self._backend.start_plugin(self._emulated)
        ready = f"{self._running.metrics_url}/readyz"
        eventually(lambda: fetch(ready)[0] == 200, "the plugin is ready")
        # Use kubelet's deadline: calls with a short one do not wait for the download.
        self._channel = CsiChannel(self._emulated.csi_socket, CALL_SECONDS)

    def stop(self) -> None:
        self._close_channel()
        self._running.stop()

    def kill(self) -> None:
        """Kill the plugin with SIGKILL."""
        self._close_channel()
        self._running.kill()

    def clear(self) -> None:
        """Empty the cache of a plugin that does not run."""
        for path in self.node.cache_root.iterdir():
            remove_folder(path) if path.is_dir() else path.unlink()

    def call(self, model: ServedModel, pod: str = "pod") -> PublishCall:
        """Return a Pod's NodePublishVolume request, and create its target's parent folder."""
        call = replace(self.node.call(model.artifact, pod=pod), secrets=model.secret)
        call.target.parent.mkdir(parents=True, exist_ok=True)
        os.utime(call.target.parents[3])  # a new Pod, even if an earlier round had its name
        return call

    def begin(self, call: PublishCall) -> float:
        """Start a download, retrying while the plugin starts; return the last call's start time."""
        while True:
            called_at = time.monotonic()
            if self._publish(call) != _STARTING:
                return called_at
            pause(_RETRY_SECONDS)

    def mount(self, call: PublishCall) -> None:
        """Repeat NodePublishVolume until it succeeds, tolerating errors in the first seconds."""
        seen_at = time.monotonic() + _WATCH_SECONDS
        while self._publish(call, may_refuse=time.monotonic() < seen_at) != "OK":
            pause(_RETRY_SECONDS)

    def unmount(self, call: PublishCall) -> None:
        """Unpublish the volume."""
        assert self._channel is not None
        assert self._channel.unpublish(call.volume_id, call.target).ok

    def deliver(
        self, model: ServedModel, then: Callable[[Path], None] = lambda _: None
    ) -> DeliveryRun:
        """Measure a model's download and mount, with a new plugin and an empty cache.

        Args:
            then: called with the target while it is mounted.
        """
        self.start()
        call = self.call(model)
        free_memory.touch(model.source.size_bytes)
        spent, hubs, started = self.cpu_seconds(), time.process_time(), self.begin(call)
        self.mount(call)
        run = DeliveryRun(
            time.monotonic() - started,
            self.cpu_seconds() - spent,
            self.peak_mib(),
            time.process_time() - hubs,
        )
        then(call.target)
        self.unmount(call)
        self.stop()
        self.clear()
        return run

    @property
    def socket(self) -> Path:
        """Return the path of the CSI socket."""
        socket: Path = self._emulated.csi_socket
        return socket

    def started(self) -> float:
        """Return the process's start time on CLOCK_BOOTTIME."""
        fields = Path(f"/proc/{self.pid}/stat").read_text("ascii").rpartition(")")[2].split()
        return int(fields[19]) / os.sysconf("SC_CLK_TCK")

    def cpu_seconds(self) -> float:
        """Return the CPU time of the process, ended threads included."""
        return time.clock_gettime(~self.pid << 3 | _CPU_CLOCK_OF_A_PROCESS)

    def peak_mib(self) -> float:
        """Return the process's peak resident memory."""
        return free_memory.peak_mib(self.pid)

    def _publish(self, call: PublishCall, *, may_refuse: bool = False) -> str:
        """Call NodePublishVolume once, and return the gRPC status code.

        Raises:
            RuntimeError: the status is unexpected for a download.
        """
        assert self._channel is not None
        response = self._channel.publish(call)
        expected = may_refuse or response.code in {"OK", "ABORTED"}
        if not expected and not (response.code == _STARTING and "starting" in response.message):
            raise RuntimeError(f"not delivered: {response.code} {response.message}")
        return response.code

    def _close_channel(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None


class Testbed:
    """One cluster with plugins that are not started yet."""

    def __init__(self, world: World) -> None:
        self.world = world
        emulated = {node.name: node for node in world.backend.cluster.nodes}
        self.plugins = [
            PluginProcess(world, node, emulated[name]) for name, node in world.nodes.items()
        ]

    @property
    def plugin(self) -> PluginProcess:
        return self.plugins[0]

    def limit(self, bytes_per_second: int) -> None:
        """Set the first node's download bandwidth; 0 is unlimited."""
        found = {"bytesPerSecond": bytes_per_second}
        self.world.stand_in.reconfigure(
            self.plugin.node.name, lambda spec: spec["download"].update(found)
        )

    def model(
        self, name: str, folder: Path, files: Mapping[str, tuple[int, str]], *, tls: bool = False
    ) -> ServedModel:
        """Serve a folder and resolve an artifact of it, as the worker would."""
        hub = self.world.backend.cluster.add_hub(tls=True) if tls else self.world.hub
        # aria2 may change its range while it follows a redirect. A refusal would cost it that
        # connection for good, and make it several times slower than its links.
        hub.signs_ranges = False
        rule = LfsRule(patterns=("*.safetensors",), size_bytes=10 * MIB)
        head = hub.add_repository(f"bench/{name}", folder, lfs=rule).resolve("main")
        assert head is not None
        ca_file = None
        if tls:
            ca_file = folder.with_name(f"{name}-ca.pem")
            ca_file.write_text(hub.ca_pem, "ascii")
        source = HubRepository(f"bench/{name}", hub.url, head.id, ca_file, dict(files))
        return self.resolved(name, source)

    def resolved(self, name: str, source: HubRepository) -> ServedModel:
        """Resolve an artifact of a repository. If it is on https, point the first node there."""
        ca_pem = ""
        if source.ca_file is not None:
            ca_pem = source.ca_file.read_text("ascii")
            self._use_hub(source.url, ca_pem)
        spec = {"huggingFace": {"repository": source.repository, "revision": "main"}}
        artifact = self.artifact(name, spec, _digest(source, ca_pem))
        self.world.stand_in.resolve(artifact, source.commit)
        return ServedModel(artifact, source)

    def artifact(self, name: str, source: Mapping[str, Any], digest: str) -> Artifact:
        """Create an artifact, which is not resolved yet."""
        namespace = self.world.namespace("bench")
        body = {"apiVersion": contract.API, "kind": "ModelArtifact", "spec": {"source": source}}
        metadata = {"name": name, "namespace": namespace}
        uid = self.world.api.create({**body, "metadata": metadata})["metadata"]["uid"]
        return Artifact(name, namespace, uid, digest, ExpectedTree(()))

    def _use_hub(self, url: str, ca_pem: str) -> None:
        metadata = {"name": "hub-ca", "namespace": contract.OPERATOR_NAMESPACE}
        trust = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}
        self.world.api.create({**trust, "data": {"ca.crt": ca_pem}})
        spec = {"huggingFaceEndpoint": url, "caBundleConfigMap": "hub-ca"}
        name = self.plugin.node.name
        self.world.stand_in.reconfigure(name, lambda found: found["hub"].update(spec))


def _digest(source: HubRepository, ca_pem: str) -> str:
    http = Http(ca_pem=ca_pem, environment={})
    try:
        hub = HuggingFace(source.url, http)
        entries = hub.list_tree(source.repository, source.commit, None, FileSelection())
        return manifests.Manifest.of(entries).digest
    finally:
        http.close()


@contextmanager
def start_testbed(
    build: Build | None = None,
    *,
    nodes: int = 1,
    peer_port: int = 0,
    networks: Path | None = None,
    prefix: Sequence[str] = (),
) -> Iterator[Testbed]:
    """Yield an emulated cluster and hub with unstarted plugins; needs permission to mount.

    Args:
        build: the plugins' code and values, or None for the manifest's.
        networks: the folder of the network namespaces from `links`, if used.
        prefix: a wrapper command that is put before the plugin's.
    """
    names = tuple(f"node-{number}" for number in range(nodes))
    options = WorldOptions(nodes=names, plugins=False, peer_port=peer_port, plain_hub=True)
    inside = () if networks is None else ("nsenter", f"--net={networks}/{{node}}")
    chosen = () if build is None else build.prefix
    manifest = _in_real_time(load(_MANIFEST), (*inside, *chosen, *prefix))
    processes = Processes(manifest, 0.0, shared_network=True)  # `links` makes the networks.
    with closing(processes), processes.world(options) as world:
        if build is not None:
            for name in names:
                world.stand_in.reconfigure(
                    name, lambda spec: spec["download"].update(concurrency=build.streams)
                )
        yield Testbed(world)


def _in_real_time(
    manifest: ImplementationManifest, inside: Sequence[str]
) -> ImplementationManifest:
    """Return a manifest whose plugin follows the machine's clock, as on a real node.

    Args:
        inside: a prefix for the plugin's command.
    """
    args = manifest.commands[MODEL_MANAGER]
    plugin = (
        *inside,
        str(Path(sys.executable).with_name("gpustack-delivery")),
        *args[args.index(MODEL_MANAGER) :],
    )
    features = tuple(feature for feature in manifest.features if feature != CLOCK)
    return replace(manifest, commands={MODEL_MANAGER: plugin}, features=features)
