"""Nodes that share the download from the hub, through their real servers and schedulers."""

import pytest
from msgspec.structs import replace

from gpustack_delivery.decisions.chain import shares
from gpustack_delivery.decisions.chain.order import rank
from gpustack_delivery.errors import AttemptError, FailureReason
from gpustack_delivery.peers import served_downloads
from gpustack_delivery.peers.served_downloads import ServedDownload
from tests.unit.download.harness import MemoryStream, pattern
from tests.unit.peers.harness import PIECE, hub_of, hub_total, manifest_of

pytestmark = pytest.mark.slow

SHARDS = {f"shard-{number}": pattern(10 * PIECE, number) for number in range(16)}
MANIFEST = manifest_of(SHARDS)
ALONE_SECONDS = 40


@pytest.fixture
def chain(cluster, monkeypatch):
    """Return four nodes with slow hub connections, in the order in which they pass the model on."""
    monkeypatch.setattr(shares, "SMALLEST_SHARE_BYTES", PIECE)
    monkeypatch.setattr(shares, "_LONGEST_LEAD_BYTES", 5 * PIECE)
    nodes = sorted(cluster.nodes(4), key=lambda node: rank(MANIFEST.digest, node.name))
    for node in nodes:
        hub_of(node).bytes_per_second = MANIFEST.size_bytes / ALONE_SECONDS / hub_of(node).streams
    return nodes


def start(nodes):
    for node in nodes:
        node.start(SHARDS)


def test_each_of_four_nodes_downloads_a_quarter(cluster, chain):
    start(chain)
    cluster.finish(*chain, within_seconds=ALONE_SECONDS / 2)
    assert [node.from_hub for node in chain] == [MANIFEST.size_bytes / 4] * 4


def test_a_root_with_many_slow_streams_downloads_alone(cluster, chain, monkeypatch):
    read = MemoryStream.read_into  # It would wait for a whole piece, which a socket does not.
    monkeypatch.setattr(MemoryStream, "read_into", lambda s, view: read(s, view[: PIECE // 64]))
    nodes = chain[:2]
    for node in nodes:
        node.scheduler.change(concurrency=64, bytes_per_second=0)
        hub_of(node).streams, hub_of(node).bytes_per_second = 64, PIECE / 20
    start(nodes)
    cluster.clock.advance(9)
    assert [len(hub_of(node).open_now) for node in nodes] == [64, 0]


def test_the_share_of_a_dead_helper_is_resumed(cluster, chain):
    start(chain)
    cluster.clock.advance(6)
    chain[-1].stop()
    cluster.finish(*chain[:-1], within_seconds=ALONE_SECONDS / 2)
    assert hub_total(chain) <= 1.1 * MANIFEST.size_bytes


def test_a_helper_with_hub_errors_loses_only_its_share(cluster, chain):
    def fail(_):
        raise AttemptError(FailureReason.SOURCE_UNAVAILABLE)

    hub_of(chain[-1]).open = fail
    start(chain)
    cluster.finish(*chain, within_seconds=0.75 * ALONE_SECONDS)
    assert hub_total(chain) <= 1.1 * MANIFEST.size_bytes


def test_helpers_do_not_hide_that_the_hub_refuses_the_root(cluster, chain):
    def refuse(_):
        raise AttemptError(FailureReason.ACCESS_DENIED)

    for node in chain:
        hub_of(node).open = refuse
    start(chain)
    cluster.wait(chain[0], within_seconds=8)
    assert chain[0].fault.reason is FailureReason.ACCESS_DENIED


def test_a_helper_that_had_hub_errors_can_still_replace_its_root(cluster, chain):
    def fail(_):
        raise AttemptError(FailureReason.SOURCE_UNAVAILABLE)

    root, helper = chain[:2]
    hub_of(helper).open = fail
    hub_of(helper).bytes_per_second = 0
    start([root, helper])
    cluster.clock.advance(5)
    del hub_of(helper).open
    root.stop()
    cluster.finish(helper)


def test_older_plugins_get_no_share(cluster, chain, monkeypatch):
    progress = ServedDownload._progress
    monkeypatch.setattr(ServedDownload, "_progress", lambda s: replace(progress(s), can_help=False))
    start(chain)
    cluster.clock.advance(5)
    assert [node.from_hub > 0 for node in chain] == [True, False, False, False]


@pytest.mark.parametrize("pace_seconds", [0.5, 5])
def test_long_reports_slow_the_polls_of_a_root_and_its_helpers(
    cluster, chain, monkeypatch, pace_seconds
):
    """Peers poll each other's progress less often if the report lists many files.

    They still split the download from the hub among themselves.
    """
    monkeypatch.setattr(served_downloads, "_FILES_PER_SECOND", len(SHARDS) / pace_seconds)
    reports = []
    progress = ServedDownload._progress
    monkeypatch.setattr(ServedDownload, "_progress", lambda s: reports.append(s) or progress(s))
    start(chain)
    cluster.clock.advance(4)
    reports.clear()
    cluster.clock.advance(4)
    assert len(reports) / len(chain) / 4 <= 3
    cluster.finish(*chain, within_seconds=ALONE_SECONDS)
    assert all(node.from_hub for node in chain)
    assert hub_total(chain) <= 1.1 * MANIFEST.size_bytes


def test_the_shares_are_the_same_in_every_release():
    assert shares.split([1, 50, 50, 70, 50, 20, 1]) == [2, 1, 2, 0, 3, 1, 3]
