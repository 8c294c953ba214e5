"""Which peers a cold node reads from or waits for."""

from __future__ import annotations

from itertools import pairwise

from gpustack_delivery.decisions.peering import (
    SLOWEST_BYTES_PER_SECOND,
    STALL_TIMEOUT_SECONDS,
    DownloadState,
    Peer,
    PeerStates,
    choose_downloading,
    holders,
    nearest_before,
    node_to_wait_for,
    peers,
    stall_timeout_seconds,
)
from gpustack_delivery.vocabulary.node_store import ModelEntry, ModelState
from gpustack_delivery.vocabulary.plugin_pods import PluginPod

DIGEST = "sha256:" + "ab" * 32
NODES = tuple(f"node-{number}" for number in range(40))


def peer_states(**entries: ModelEntry) -> PeerStates:
    """Return peer states in which every node serves."""
    named = {name.replace("_", "-"): entry for name, entry in entries.items()}
    return PeerStates({name: Peer(name, f"https://{name}") for name in named}, named)


def entry(state: ModelState, size: int = 0) -> ModelEntry:
    """Return an entry of the digest."""
    return ModelEntry(DIGEST, state, size_bytes=size)


WAITING = entry(ModelState.DOWNLOADING)
RUNNING = entry(ModelState.DOWNLOADING, 10)
READY = entry(ModelState.READY, 10)
FAILED = entry(ModelState.FAILED)


def test_only_ready_pods_with_an_address_and_the_port_are_peers() -> None:
    """A node is not its own peer."""
    pods = [
        PluginPod("good", "10.0.0.1", 32445, ready=True),
        PluginPod("six", "fd00::1", 32445, ready=True),
        PluginPod("own", "10.0.0.2", 32445, ready=True),
        PluginPod("young", "", 32445, ready=True),
        PluginPod("old", "10.0.0.3", 0, ready=True),
        PluginPod("sick", "10.0.0.4", 32445, ready=False),
        PluginPod("", "10.0.0.5", 32445, ready=True),
    ]
    found = {name: peer.url for name, peer in peers("own", pods).items()}
    assert found == {"good": "https://10.0.0.1:32445", "six": "https://[fd00::1]:32445"}


def test_a_pod_is_read_from_what_kubelet_writes() -> None:
    """Ready until it is being deleted."""
    port = {"name": "peer-sync", "containerPort": 7}
    body = {
        "metadata": {"name": "plugin"},
        "spec": {
            "nodeName": "n",
            "containers": [{"ports": [{"containerPort": 1}]}, {"ports": [port]}],
        },
        "status": {"podIP": "10.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
    }
    assert PluginPod.from_wire(body) == PluginPod("n", "10.0.0.1", 7, ready=True)
    leaving = {**body, "metadata": {"name": "plugin", "deletionTimestamp": "2026-01-01T00:00:00Z"}}
    assert not PluginPod.from_wire(leaving).ready
    assert PluginPod.from_wire({"metadata": {}}) == PluginPod("", "", 0, ready=False)


def test_holders_have_the_complete_tree() -> None:
    """Neither a download nor a failure nor a node that does not serve."""
    found = peer_states(a=READY, b=RUNNING, c=FAILED, d=READY)
    found = PeerStates({n: p for n, p in found.peers.items() if n != "d"}, found.entries)
    assert [peer.node for peer in holders("own", found)] == ["a"]


def test_cold_nodes_spread_over_the_holders() -> None:
    """Every holder is some node's first choice, and a node's order never changes."""
    found = peer_states(a=READY, b=READY, c=READY)
    firsts = {holders(node, found)[0].node for node in NODES}
    assert firsts == {"a", "b", "c"}
    assert holders("node-1", found) == holders("node-1", peer_states(c=READY, b=READY, a=READY))


def test_only_one_of_concurrent_nodes_uses_the_hub() -> None:
    """Each sees the others waiting, and all of them name the same one."""
    for number in range(2, len(NODES)):
        names = NODES[:number]
        at_hub = [
            own
            for own in names
            if not node_to_wait_for(
                DIGEST,
                own,
                peer_states(**{n.replace("-", "_"): WAITING for n in names if n != own}),
                has_listing=False,
                stuck=(),
            )
        ]
        assert len(at_hub) == 1


def test_a_download_that_runs_is_waited_for_whatever_its_rank() -> None:
    """A late node does not download from the hub while another one does."""
    for other in NODES:
        found = peer_states(**{other.replace("-", "_"): RUNNING, "late": WAITING})
        assert node_to_wait_for(DIGEST, "own", found, has_listing=False, stuck=()) == other


def test_nodes_that_lost_their_peer_half_way_agree_too() -> None:
    """Two downloads that have both begun do not wait for each other."""
    named = node_to_wait_for(DIGEST, "one", peer_states(two=RUNNING), has_listing=True, stuck=())
    other = node_to_wait_for(DIGEST, "two", peer_states(one=RUNNING), has_listing=True, stuck=())
    assert sorted([named, other]) in (["", "one"], ["", "two"])


def test_nobody_waits_for_the_stuck_the_failed_or_the_unreachable() -> None:
    """Then this node downloads from the hub itself."""
    assert (
        node_to_wait_for(DIGEST, "own", peer_states(a=RUNNING), has_listing=False, stuck={"a"})
        == ""
    )
    assert node_to_wait_for(DIGEST, "own", peer_states(a=FAILED), has_listing=False, stuck=()) == ""
    alone = PeerStates({}, {"a": RUNNING})
    assert node_to_wait_for(DIGEST, "own", alone, has_listing=False, stuck=()) == ""


def test_the_stall_timeout_covers_one_progress_step() -> None:
    """The stall timeout grows with the size, to cover one progress step."""
    for size in (0, 1, 10**9, 10**11, 10**12):
        step_seconds = size * 0.05 / SLOWEST_BYTES_PER_SECOND
        patience = stall_timeout_seconds(entry(ModelState.DOWNLOADING, size))
        assert patience == max(STALL_TIMEOUT_SECONDS, step_seconds)
    assert patience > 3 * 3600


def test_nodes_that_begin_together_form_a_chain() -> None:
    """One node reads from the hub and each other from a peer; all compute the same chain."""
    fresh = dict.fromkeys(NODES, DownloadState(0))
    sources = {
        node: choose_downloading(
            DIGEST, node, 0, {name: state for name, state in fresh.items() if name != node}
        )
        for node in NODES
    }
    assert sorted(sources.values()) == ["", *sorted(set(sources.values()) - {""})]
    for node, source in sources.items():
        nearest = nearest_before(DIGEST, node, [name for name in NODES if name != node], 8)
        assert len(nearest) == 8
        assert not source or nearest[0] == source


def test_a_late_node_picks_the_peer_with_fewest_readers() -> None:
    """Whatever its place in the hash order, and never from one that has less than itself."""
    for late in NODES:
        others = {name: DownloadState(10, requests=4) for name in NODES if name != late}
        idle = next(iter(others))
        others[idle] = DownloadState(5)
        assert choose_downloading(DIGEST, late, 0, others) == idle
        assert choose_downloading(DIGEST, late, 7, others) != idle
        assert choose_downloading(DIGEST, late, 11, others) == ""


def test_no_two_nodes_read_from_each_other() -> None:
    """Neither directly nor through a third."""
    others = {"b": DownloadState(9, source="c"), "c": DownloadState(9, source="a")}
    assert choose_downloading(DIGEST, "a", 5, others) == ""
    assert choose_downloading(DIGEST, "d", 5, others) != ""


def test_nodes_that_come_late_together_extend_the_chain() -> None:
    """Wherever the first two are in the digest's order, no node gets a second reader."""
    for first, second in pairwise(NODES):
        states = dict.fromkeys(NODES, DownloadState(0))
        states |= {first: DownloadState(9), second: DownloadState(9, source=first)}
        sources = [
            choose_downloading(DIGEST, late, 0, {n: s for n, s in states.items() if n != late})
            for late in set(NODES) - {first, second}
        ]
        assert len({"", first, *sources}) == len(NODES)
