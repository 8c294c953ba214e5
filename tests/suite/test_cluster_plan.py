"""A run on a cluster is planned from the tests' markers."""

import ast
from types import SimpleNamespace

import pytest

from spec_tests.judging import judging
from spec_tests.targets.cluster.node import NEEDS_EMULATOR, NO_NODE_ACCESS
from spec_tests.targets.cluster.plan import PLANNED, PLUGIN, WAITS, WORKER, Lane, Planned, plan
from tests.repository.tree import sources

MARKER_OF_CALL = {"world.pod": "kubelet", "FakePeer": "peers"}


def waits_a_minute(world):
    # The plan must ignore this comment, which mentions world.pod() and judging().
    world.advance(60)


def judges_before_a_long_wait(world):
    with judging("NS-GC-01"):
        world.advance(5)
    world.advance(60)


def planned(function, markers=(), real_seconds=60):
    item = SimpleNamespace(
        function=function, stash={}, get_closest_marker=lambda name: name in markers
    )
    plan([item], real_seconds)
    return item.stash[PLANNED]


@pytest.mark.parametrize(
    ("markers", "expected"),
    [
        ([], Planned(PLUGIN, Lane.ANY, 60, "")),
        (["kubelet"], Planned(PLUGIN, Lane.KUBELET, 60, "")),
        (["peers"], Planned(PLUGIN, Lane.PEERS, 60, "")),
        (["worker", "peers"], Planned(WORKER, Lane.ANY, 60, "")),
        (["worker", "overlaps"], Planned(WAITS, Lane.ANY, 60, "")),
        (["worker", "emulator_only"], Planned(WORKER, Lane.ANY, 0, NEEDS_EMULATOR)),
        (["worker", "installed_disk"], Planned(WORKER, Lane.ANY, 0, NO_NODE_ACCESS)),
    ],
)
def test_markers_decide_where_and_whether_a_test_runs(markers, expected):
    assert planned(waits_a_minute, markers) == expected


def test_a_test_that_waits_too_long_is_left_out():
    assert "--real-seconds 10" in planned(waits_a_minute, real_seconds=10).refusal


def test_a_test_with_judging_blocks_runs_up_to_its_first_long_wait():
    assert planned(judges_before_a_long_wait, real_seconds=10) == Planned(PLUGIN, Lane.ANY, 5, "")


def markers_in(nodes):
    """Return the names of the pytest markers in some syntax trees."""
    names = set()
    for tree in nodes:
        for node in ast.walk(tree):
            if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "pytest.mark":
                names.add(node.attr)
    return names


def plugin_tests():
    """Yield the syntax tree and the markers of each spec test that needs no worker."""
    for source in sources("spec_tests"):
        of_module = []
        for node in source.nodes:
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "pytestmark":
                of_module.append(node.value)
        for node in source.nodes:
            if isinstance(node, ast.FunctionDef) and node.name.startswith("test_"):
                markers = markers_in([*of_module, *node.decorator_list])
                if "worker" not in markers:
                    yield node, markers


def test_plugin_tests_with_pods_or_fake_peers_have_their_markers():
    """Without its marker, such a test would pass on the emulator and fail only on a cluster."""
    checked = set()
    for test, markers in plugin_tests():
        calls = {ast.unparse(node.func) for node in ast.walk(test) if isinstance(node, ast.Call)}
        for call in calls.intersection(MARKER_OF_CALL):
            assert MARKER_OF_CALL[call] in markers, f"{test.name} calls {call}"
            checked.add(call)
    assert checked == set(MARKER_OF_CALL)
