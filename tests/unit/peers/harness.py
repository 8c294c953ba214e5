"""Nodes with real servers, schedulers and stores, on one manual clock and a hub in memory."""

import ssl
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from emulator.clock import ManualClock
from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.api_types.node_store import ZONE_LABEL, ByteSource
from gpustack_delivery.api_types.resources import NODE_MODEL_STORES, PODS, Json
from gpustack_delivery.decisions.chain.order import rank
from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.download.scheduler import Scheduler
from gpustack_delivery.download.source import Body, Wanted
from gpustack_delivery.errors import AttemptError
from gpustack_delivery.httpd.certificates import self_signed, server_context
from gpustack_delivery.net.pinning import fingerprint_of, pinned
from gpustack_delivery.peers.client import PeerSource
from gpustack_delivery.peers.options import PeerOptions
from gpustack_delivery.peers.sync import PeerSync
from gpustack_delivery.store.ingest import Ingest
from gpustack_delivery.store.layout import CacheRoot
from gpustack_delivery.store.trees import Trees
from gpustack_delivery.store.workers import Workers
from spec_tests.targets.loopback import free_port
from tests.unit.download.harness import MemorySource, entry, pattern
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import FakeDisk
from tests.unit.origin import Handler, Origin

PIECE: Final = 16 << 10
NAMESPACE: Final = "ns"
NOBODYS: Final = "0" * 64
"""The fingerprint of a certificate that no server has."""
_FAKES_PAIR: Final = self_signed(["localhost"])
FAKES: Final = fingerprint_of(ssl.PEM_cert_to_DER_cert(_FAKES_PAIR.certificate_pem))
"""The fingerprint of every `fake_peer`."""
FILES: Final = {"a.bin": pattern(40 * PIECE + 5, 1), "b/c.bin": pattern(9 * PIECE, 2), "d": b"d"}


def manifest_of(files: dict[str, bytes]) -> Manifest:
    """Return the manifest of files given by path and content."""
    return Manifest.of(entry(path, content) for path, content in files.items())


MANIFEST: Final = manifest_of(FILES)
SIZE: Final = MANIFEST.size_bytes
SMALL_FILES: Final = SIZE - len(FILES["a.bin"])
HALF: Final = 20 * PIECE
NAMES: Final = sorted((f"node-{n}" for n in range(4)), key=lambda n: rank(MANIFEST.digest, n))
"""Four node names, in the order in which they form the chain for the model `FILES`."""


def put_plugin(kube: EmulatedKube, node: str, port: int, address: str = "127.0.0.1") -> None:
    """Create a ready plugin Pod on a node."""
    labels = {"app.kubernetes.io/component": "model-manager"}
    metadata = {"name": f"plugin-{node}", "namespace": NAMESPACE, "labels": labels}
    container = {"ports": [{"name": "peer-sync", "containerPort": port}]}
    spec = {"nodeName": node, "containers": [container]}
    status = {"podIP": address, "conditions": [{"type": "Ready", "status": "True"}]}
    kube.put(PODS, {"metadata": metadata, "spec": spec, "status": status})


def put_status(kube: EmulatedKube, node: str, *models: Json, zone="", fingerprint=NOBODYS) -> None:
    """Write a node's NodeModelStore, with its zone label, models and certificate."""
    metadata = {"name": node, "labels": {ZONE_LABEL: zone} if zone else {}}
    status = {"models": list(models), "peerFingerprint": fingerprint}
    kube.put(NODE_MODEL_STORES, {"metadata": metadata, "status": status})


@contextmanager
def fake_peer(handler: Handler) -> Iterator[tuple[Origin, str]]:
    """Yield a scripted HTTPS server, and its pinned URL."""
    with Origin(handler, server_context(_FAKES_PAIR)) as origin:
        yield origin, pinned(origin.url, FAKES)


class Node:
    """A node that runs the plugin's download code and serves its peers.

    Attributes:
        hub: the node's in-memory hub, or None if the model can come only from peers.
        reports: whether the node writes its NodeModelStore status.
        fingerprint: the certificate that it names there.
        received: the number of bytes received from each kind of source, including discarded ones.
    """

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.name, self.port = name, free_port()
        self.received = Counter[ByteSource]()
        self.fault: AttemptError | None = None
        self.reports = True
        self.zone = ""
        self.hub: MemorySource | None = MemorySource(cluster.clock, FILES, name="")
        self.manifest = MANIFEST
        self._cluster, clock, disk = cluster, cluster.clock, FakeDisk()
        self._root = CacheRoot(cluster.folder / name, disk)
        self._root.open()
        self.trees = Trees(self._root, disk, clock)
        self.scheduler = Scheduler(clock, piece_bytes=cluster.piece_bytes)
        self._workers = Workers(disk, clock, piece_bytes=cluster.piece_bytes)
        options = PeerOptions(port=self.port, authentication="none", host="127.0.0.1")
        self.suspected: list[str] = []
        self.sync = PeerSync(
            options.in_simulated_time(),
            node_name=name,
            namespace=NAMESPACE,
            key_file=cluster.folder / f"{name}-key.json",
            trees=self.trees,
            kube=cluster.kube,
            clock=clock,
            suspect=self.suspected.append,
        )
        self._cancellation = Cancellation()
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self.sync.start()
        self.fingerprint = self.sync.fingerprint
        put_plugin(cluster.kube, name, self.port)
        put_status(cluster.kube, name, fingerprint=self.fingerprint)

    @property
    def url(self) -> str:
        """Return the pinned URL of the node's peer server."""
        return pinned(f"https://127.0.0.1:{self.port}", self.sync.fingerprint)

    @property
    def from_hub(self) -> int:
        """Return how many bytes this node has received from the hub."""
        return self.received[ByteSource.HUB]

    @property
    def from_peers(self) -> int:
        """Return how many bytes this node has received from peers."""
        return self.received[ByteSource.PEER]

    @property
    def ended(self) -> bool:
        """Return whether the node's download attempt has ended."""
        return self._thread is not None and not self._thread.is_alive()

    def start(self, files: dict[str, bytes] = FILES) -> None:
        """Start downloading these files on a background thread."""
        self.manifest = manifest_of(files)
        if self.hub and self.hub.files is FILES:
            self.hub.files = files
        self.report("Downloading")
        self._thread = threading.Thread(target=self._run, name=self.name, daemon=True)
        self._thread.start()

    def hold(self, files: dict[str, bytes] = FILES) -> None:
        """Publish a tree on the node without downloading it."""
        self.manifest = manifest_of(files)
        with self._ingest() as ingest:
            for path, content in files.items():
                for at in range(0, len(content), ingest.piece_bytes):
                    part = content[at : at + ingest.piece_bytes]
                    with ingest.range(self.manifest.by_path[path], at, len(part)) as piece:
                        piece.view[: len(part)], piece.filled = part, len(part)
            self._cluster.clock.advance(0)
            self._publish(ingest)

    def report(self, state: str) -> None:
        """Write the node's NodeModelStore status."""
        if self.reports:
            manifest = self.manifest
            model = {"digest": manifest.digest, "state": state, "sizeBytes": manifest.size_bytes}
            put_status(
                self._cluster.kube, self.name, model, zone=self.zone, fingerprint=self.fingerprint
            )

    def file(self, path: str) -> Path:
        """Return the path of a file in the node's published tree."""
        directory = self.trees.directory(self.manifest.digest)
        assert directory is not None, self.fault
        return directory / "tree" / path

    def stop(self) -> None:
        """Stop the node's download and peer server, but leave its NodeModelStore as it is."""
        self._cancellation.cancel()
        if self._thread:
            self._thread.join()
        self.sync.stop()
        self._root.close()

    def _ingest(self) -> Ingest:
        return Ingest(self._root.path / "partial" / "attempt", self.manifest, self._workers)

    def _run(self) -> None:
        try:
            with (
                self.sync.join(self.manifest.digest, self._cancellation) as steering,
                self._ingest() as ingest,
                steering.served.serving(ingest),
            ):
                listener: Any = _Listener(self)
                with self.scheduler.fill(
                    ingest, self.hub, listener, self._cancellation
                ) as transfer:
                    steering.steer(transfer, self._sample if self.hub else None)
                    transfer.finish()
                self._publish(ingest)
        except AttemptError as fault:
            self.fault = fault

    def _publish(self, ingest: Ingest) -> None:
        self.trees.publish(ingest.seal(published_at=0))
        self.report("Ready")

    def _sample(self, sampled: ManifestEntry, start: int, end: int) -> bytes:
        assert self.hub
        if self._cluster.sample_fault:
            raise self._cluster.sample_fault
        return self.hub.files[sampled.path][start:end]


class _Listener:
    def __init__(self, node: Node) -> None:
        self._node = node

    def received(self, source: ByteSource, size_bytes: int) -> None:
        with self._node._lock:
            self._node.received[source] += size_bytes

    def discarded(self, *_: object) -> None:
        pass

    def delayed(self, *_: object) -> None:
        pass


class Cluster(ExitStack):
    """A context manager that holds the nodes of one test and stops them on exit."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.clock = ManualClock()
        self.kube = EmulatedKube()
        self.piece_bytes = PIECE
        self.sample_fault: AttemptError | None = None

    def nodes(self, count: int) -> list[Node]:
        """Return new nodes, in the order in which they pass a download on to each other."""
        return [self.node(name) for name in NAMES[:count]]

    def node(self, name: str) -> Node:
        """Return a new node."""
        node = Node(self, name)
        self.callback(node.stop)
        return node

    def finish(self, *nodes: Node, within_seconds: float = 30) -> None:
        """Let time pass until these nodes have their trees, and compare every byte."""
        self.wait(*nodes, within_seconds=within_seconds)
        for node in nodes:
            assert manifest_of({p: node.file(p).read_bytes() for p in node.manifest.by_path}) == (
                node.manifest
            )

    def wait(self, *nodes: Node, within_seconds: float = 30) -> None:
        """Let time pass until the attempts of these nodes are over."""
        deadline = self.clock.monotonic() + within_seconds
        while not all(node.ended for node in nodes):
            assert self.clock.monotonic() < deadline, [n.name for n in nodes if not n.ended]
            self.clock.advance(1)


def hub_of(node: Node) -> MemorySource:
    """Return a node's own in-memory hub, which must exist."""
    assert node.hub
    return node.hub


def pause_hub(nodes: list[Node]) -> None:
    """Make these nodes' hubs stall halfway through `a.bin`, the model's largest file."""
    for node in nodes:
        hub_of(node).prefixes["a.bin"] = HALF


def resume_hub(nodes: list[Node]) -> None:
    """Let these nodes' hubs send whole files again, after `pause_hub`."""
    for node in nodes:
        hub_of(node).prefixes.clear()


def start_half(cluster: Cluster, nodes: list[Node]) -> None:
    """Start the nodes' downloads, and run them until the hub stalls halfway through `a.bin`."""
    pause_hub(nodes)
    for node in nodes:
        node.start()
    cluster.clock.advance(4)


def hub_total(nodes: list[Node]) -> int:
    """Return how many bytes these nodes together have received from the hub."""
    return sum(node.from_hub for node in nodes)


def through(monkeypatch: pytest.MonkeyPatch, node: Node, instead: Callable[[Wanted], Body]) -> None:
    """Make `instead` answer all byte-range requests that peers send to `node`."""
    real = PeerSource.open
    monkeypatch.setattr(
        PeerSource,
        "open",
        lambda s, wanted: instead(wanted) if s.node == node.name else real(s, wanted),
    )
