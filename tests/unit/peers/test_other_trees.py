"""A new revision reuses the unchanged files of an earlier revision on another node."""

import pytest

from gpustack_delivery.errors import AttemptError, FailureReason
from tests.unit.download.harness import MemorySource, pattern
from tests.unit.peers.harness import FILES, MANIFEST, SIZE, Cluster, hub_of, through

CHANGED = pattern(5000, 3)
NEXT = {"moved/a.bin": FILES["a.bin"], "b/c.bin": FILES["b/c.bin"], "d": CHANGED}
NEXT_SIZE = sum(map(len, NEXT.values()))


def test_unchanged_files_come_from_the_node_with_the_earlier_revision(cluster: Cluster) -> None:
    """Renamed files are reused too, and by every node that downloads the new revision."""
    holder, *cold = cluster.nodes(3)
    holder.hold()
    for node in cold:
        node.start(NEXT)
    cluster.finish(*cold)
    assert sum(node.from_hub for node in cold) == len(CHANGED)


def test_no_file_is_reused_if_the_hub_refuses_the_credential(cluster: Cluster) -> None:
    """Files of a peer's other model are reused only if the hub lets the node read a sample.

    A listing with a file's digest is no proof of access.
    """
    holder, cold = cluster.nodes(2)
    holder.hold()
    cluster.sample_fault = AttemptError(FailureReason.ACCESS_DENIED)
    cold.start(NEXT)
    cluster.wait(cold)
    assert cold.from_peers == 0


def test_no_file_is_reused_if_the_hub_has_only_its_digest(cluster: Cluster) -> None:
    """A hub that lists the digest of a peer's file but has other bytes does not get it reused.

    The hub's copy is fetched instead, and fails with IntegrityMismatch.
    """
    holder, cold = cluster.nodes(2)
    holder.hold()
    hub_of(cold).files = {path: bytes(len(content)) for path, content in NEXT.items()}
    cold.start(NEXT)
    cluster.wait(cold)
    assert cold.fault
    assert cold.fault.reason == FailureReason.INTEGRITY_MISMATCH
    assert cold.from_peers == 0


@pytest.mark.parametrize("trouble", ["rotten", "frozen", "slow"])
def test_a_file_comes_from_the_hub_if_its_peer_is_corrupt_frozen_or_slow(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    cluster.piece_bytes = 2048
    holder, cold = cluster.nodes(2)
    holder.hold()
    link = MemorySource(cluster.clock, NEXT)
    if trouble == "rotten":
        link.files = {path: content[::-1] for path, content in NEXT.items()}
    elif trouble == "frozen":
        link.silent_from = 0
    else:
        link.bytes_per_second = SIZE / 300 / 4
    through(monkeypatch, holder, link.open)
    cold.start(NEXT)
    cluster.finish(cold, within_seconds=100)
    assert NEXT_SIZE / 2 < cold.from_hub <= NEXT_SIZE * (2 if trouble == "rotten" else 1)
    assert set(holder.suspected) == ({MANIFEST.digest} if trouble == "rotten" else set())
