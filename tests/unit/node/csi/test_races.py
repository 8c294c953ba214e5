"""Concurrent mounts, unmounts and collections keep these invariants:

- A target has one mount, whose tree is complete for as long as it is mounted.
- After the last unmount no reference remains, and a restart empties the trash.
"""

import random
import threading
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.unit.node.harness import NodeHarness

MODELS = 3
PODS = 4
STEPS = 12


def run_pod(node: NodeHarness, pod: str, digests: list[str], rng: random.Random) -> None:
    """Mount, read and unmount random models."""
    for _ in range(STEPS):
        number = rng.randrange(MODELS)
        digest = digests[number]
        name = f"m{number}"
        for _ in range(200):
            code, message = node.publish(digest, pod, name=name)
            if code == "OK":
                assert len(node.mounts.at(node.target(pod))) == 1
                assert (node.tree(digest) / "weights").read_bytes() == name.encode() * 2048
                break
            assert code in ("ABORTED", "UNAVAILABLE"), message
        assert node.unpublish(pod) == ("OK", "")


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_no_interleaving_breaks_an_invariant(node: NodeHarness, seed: int) -> None:
    """Mounted trees stay complete while the collector keeps trying to remove every tree."""
    node.disk.total_bytes = 100_000
    node.disk.used_bytes = 50_000
    node.disk.devices = {node.cache: "8:2"}
    node.mounts.device = "8:2"
    node.configure(watermarks={"highPercent": 90, "lowPercent": 1})
    digests = [
        node.add_artifact(
            f"m{n}", repository=f"org/m{n}", files={"weights": f"m{n}".encode() * 2048}
        )
        for n in range(MODELS)
    ]
    # A slow disk widens every window between a check and its use.
    node.disk.fail_sync = lambda path: threading.Event().wait(0.002) and False
    node.start()
    rng = random.Random(seed)  # noqa: S311 - no secret
    with ThreadPoolExecutor(PODS) as pool:
        pods = [pool.submit(run_pod, node, f"u{n}", digests, rng) for n in range(PODS)]
        while wait(pods, timeout=0.001).not_done:
            node.disk.used_bytes = rng.choice([50_000, 95_000])
            node.clock.advance(rng.choice([1, 30, 700]))
            node.collect()
    for pod in pods:
        pod.result()
    assert not node.mounts.mounts
    assert node.plugin._cache.references.digests() == frozenset()
    node.restart()
    assert not node.reference_files()
    assert not list((node.cache / "trash").iterdir())


def test_mounts_and_unmounts_sync_their_references_concurrently(node: NodeHarness) -> None:
    """Two calls can fsync their mount records at once, since an fsync is slow during a download."""
    digest = node.start_with_mount()
    syncing = threading.Barrier(2)

    def wait_for_the_other(path):
        if path.name == "refs":
            syncing.wait(10)

    node.disk.fail_sync = wait_for_the_other
    with ThreadPoolExecutor(2) as pool:
        for call in (lambda pod: node.publish(digest, pod), node.unpublish):
            assert list(pool.map(call, ["u2", "u3"])) == [("OK", "")] * 2
