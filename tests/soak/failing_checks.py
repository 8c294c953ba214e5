"""Fails each system call of the cache's integrity checks and collection. No tree may be lost.

The cache has a tree mounted in the Hugging Face cache layout, a pinned tree, and an unused tree of
an earlier release. One operation meets the failure. Afterwards every tree must still be published,
unchanged and mountable, and none may have been reported as damaged. All work runs on the caller's
thread.
"""

from collections import Counter
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from math import inf
from pathlib import Path, PurePosixPath
from types import SimpleNamespace
from unittest.mock import Mock

from gpustack_delivery.api_types.node_store import Watermarks
from gpustack_delivery.decisions.authorization import KubeletDirectory
from gpustack_delivery.errors import DeliveryError
from gpustack_delivery.node.collector import Collector
from gpustack_delivery.node.scrubber import Scrubber
from gpustack_delivery.ports import Mount
from gpustack_delivery.store.checks.inspection import Inspection
from gpustack_delivery.store.markers import write_marker
from gpustack_delivery.store.node_cache import CacheHealth, NodeCache
from gpustack_delivery.store.views import HubCacheView
from tests.soak.failing_disk import FailingDisk, Injection, attempt_in, empty_cache
from tests.unit.fakes import FakeDisk, FakeMounts, ManualClock
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import COMMIT, read_files
from tests.unit.store.ingesting import noise

TREES = {
    name: {"d/weights": noise(5000, seed), "name": name.encode()}
    for seed, name in enumerate(("mounted", "pinned", "old"))
}
DIGESTS = {name: manifest_of(files).digest for name, files in TREES.items()}
_KUBELET = PurePosixPath("/kubelet")


class _Clock(ManualClock):
    """A clock on which a wait takes no real time."""

    def wait(self, condition, seconds):
        self._now += max(seconds, 0.001)  # less would be lost in rounding


class Node:
    """The parts of a plugin that look after a cache, without their threads."""

    def __init__(self, path, mounts):
        self.clock = _Clock()
        self.mounts = mounts
        self.disk = FakeDisk()
        self.damaged = []
        kubelet = KubeletDirectory(_KUBELET, _KUBELET)
        self.cache = NodeCache(path, kubelet, self.disk, self.clock, self.damaged.append)
        self.health = CacheHealth(self.cache, mounts, self.clock, None, lambda _: None)


def start_up(node):
    node.health.start()
    collection(node)


def inspection(node):
    inspected = Inspection(node.cache.trees, node.clock).run(())
    node.damaged += [one for one in node.mounts.table() if node.cache.shows_damage(one, inspected)]


def background_check(node):
    scrubber = Scrubber(
        node.cache,
        node.clock,
        bytes_per_second=10**9,
        niceness=0,
        changed=lambda: None,
        usable=lambda: True,
    )
    scrubber._check_due(before=(True, inf))


def mount(node):
    for digest in DIGESTS.values():
        with node.cache.trees.hold(digest):
            pass


def collection(node, *, full=False):
    spec = SimpleNamespace(pinned={DIGESTS["pinned"]}, kept=())
    node.disk.used_bytes = 0
    if full:
        spec.pinned.add(DIGESTS["old"])
        node.disk.used_bytes = node.disk.total_bytes
    configuration = SimpleNamespace(problem=None, spec=spec, watermarks=Mock())
    configuration.watermarks.return_value.watermarks = Watermarks(80, 70)
    parts = {"clock": node.clock, "disk": node.disk, "mounts": node.mounts}
    Collector(node.cache, configuration, Mock(), **parts).collect()


def collection_of_a_full_disk(node):
    collection(node, full=True)


CHECKS = (start_up, inspection, background_check, mount, collection, collection_of_a_full_disk)


@contextmanager
def _node():
    with empty_cache() as cache:
        for files in TREES.values():
            with attempt_in(cache, manifest_of(files)) as ingest:
                for entry in ingest.missing():
                    with ingest.range(entry, 0, entry.size_bytes) as piece:
                        piece.view[:] = files[entry.path]
                        piece.filled = entry.size_bytes
        trees = cache.trees
        digest = DIGESTS["mounted"]
        old = replace(trees.marker(DIGESTS["old"]), writer=1, sealed_ns=0)
        write_marker(trees.directory(old.digest), old, FakeDisk())
        source = SimpleNamespace(model_name="m", revision="")
        tree = trees.directory(digest) / "tree"
        view = HubCacheView.of(tree, trees.manifest(digest), source, COMMIT)
        view.build(cache.workers, lambda *_: nullcontext())
        cache.root.close()
        mounts = FakeMounts()
        mounts.mounts = [Mount(Path("/kubelet/mount"), str(view.path), "8:1", read_only=True)]
        node = Node(cache.root.path, mounts)
        try:
            yield node
        finally:
            node.cache.root.close()


def run(check, injection: Injection) -> Counter[str]:
    """Run a cache check with a failing system call, and assert that no model is lost.

    Return how often the check made each system call.
    """
    disk = FailingDisk(injection)
    with _node() as node:
        if check is not start_up:
            node.health.start()
        with disk.installed(), suppress(DeliveryError):
            check(node)
        node.health.check()
        collection(node)
        for name, digest in DIGESTS.items():
            with node.cache.trees.hold(digest) as tree:
                kept = tree is not None and read_files(tree) == TREES[name]
                assert kept, f"the {name} tree is lost: {check.__name__} {injection}"
        assert not node.damaged, f"an intact tree is called damaged: {check.__name__} {injection}"
    return disk.counts
