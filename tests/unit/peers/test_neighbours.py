"""Tests how many nodes a search asks for their progress at a time, and their failures."""

from unittest.mock import Mock

import pytest

from emulator.clock import ManualClock
from gpustack_delivery.decisions.chain.order import rank
from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.net.transport import TooSlowError
from gpustack_delivery.peers.client import PeerRefusalError
from gpustack_delivery.peers.messages import PeerProgress, Roster
from gpustack_delivery.peers.neighbours import Neighbours
from gpustack_delivery.peers.reports import Reports
from tests.unit.peers.harness import MANIFEST

CHAIN = sorted((f"node-{n}" for n in range(41)), key=lambda name: rank(MANIFEST.digest, name))


def neighbours_at(position, clock):
    directory = Mock(own_node=CHAIN[position], api_failures=0)
    directory.in_cooldown.return_value = False
    directory.look_up.return_value = Roster(
        urls={node: node for node in CHAIN}, downloading=dict.fromkeys(CHAIN, 0)
    )
    neighbours = Neighbours(directory, Mock(), clock, MANIFEST.digest, Cancellation())
    neighbours.look_up()
    return neighbours


@pytest.mark.parametrize(
    ("position", "batches"),
    [(0, [1, 1, 2, 4, 32]), (20, [1, 1, 2, 4, 8, 8, 16]), (40, [1, 1, 2, 4, 8, 8, 8, 8])],
)
def test_a_search_that_has_passed_all_preceding_nodes_asks_the_rest_together(
    monkeypatch, position, batches
):
    """Each batch with a dead node takes a second, in which a chain without a root stands still."""
    ask = Mock(side_effect=lambda nodes, *_: dict.fromkeys(nodes, PeerProgress(0)))
    monkeypatch.setattr(Reports, "ask", ask)
    neighbours = neighbours_at(position, ManualClock())
    assert all(neighbours.see(node, Mock(manifest=MANIFEST)) for node in neighbours.others)
    assert [len(call.args[0]) for call in ask.call_args_list] == batches


@pytest.mark.parametrize(("cause", "age"), [(TooSlowError("late"), 40), (OSError(), 0)])
def test_only_a_timeout_recedes_into_the_past(monkeypatch, cause, age):
    error = UnreachableError("the peer has failed")
    error.__cause__ = cause
    monkeypatch.setattr(Reports, "ask", lambda _, nodes, *__: dict.fromkeys(nodes, error))
    clock = ManualClock()
    neighbours = neighbours_at(1, clock)
    later = clock.monotonic() + 40
    assert neighbours.last_failed_at(later) is None
    neighbours.see(CHAIN[0], Mock(manifest=MANIFEST))
    assert neighbours.last_failed_at(later) == later - age


@pytest.mark.parametrize("answer", [PeerProgress(0), PeerRefusalError(404), PeerRefusalError(410)])
def test_any_answer_ends_a_failure(monkeypatch, answer):
    """A restarted plugin has no download. It must not excuse an origin fallback for ever."""
    outcomes = iter([UnreachableError("the peer has failed"), answer])
    monkeypatch.setattr(Reports, "ask", lambda _, nodes, *__: dict.fromkeys(nodes, next(outcomes)))
    clock = ManualClock()
    neighbours = neighbours_at(1, clock)
    neighbours.see(CHAIN[0], Mock(manifest=MANIFEST))
    assert neighbours.failing == {CHAIN[0]}
    clock.advance(10)
    neighbours.see(CHAIN[0], Mock(manifest=MANIFEST))
    assert not neighbours.failing
