"""A short version of `make soak`: a few kills, a few power cuts and a short race."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.soak.__main__ import MODES, Budget, run_modes
from tests.soak.cluster import SoakCluster
from tests.soak.commands import histories
from tests.soak.node import SoakNode
from tests.soak.power import PowerCut, _record_all
from tests.soak.races import race
from tests.soak.scenario import run_scenario, scenario_cluster
from tests.soak.steps import KillPlan

FILE = "partial/H/N/state/X.part"
PLANS = [
    KillPlan(f"after write {FILE}", 9),
    KillPlan("after fsync partial/H/N/state/X.tmp"),
    KillPlan("before rename published/H"),
    KillPlan("after rename published/H"),
    KillPlan("before bind target"),
    KillPlan("after bind target", 2),
    KillPlan("after unmount target"),
    KillPlan("before unlink ledger/refs/X.json"),
    KillPlan("after replace ledger/digests/X.json", 3),
    KillPlan("after rename trash/H"),
]


@pytest.fixture
def cluster() -> Iterator[SoakCluster]:
    """Yield the soak test's emulated API server and hub, with the test models."""
    with scenario_cluster() as cluster:
        yield cluster


@pytest.mark.needs("kernel-mounts")
def test_killed_processes_lose_nothing_and_leave_nothing(cluster: SoakCluster) -> None:
    with SoakNode(cluster) as node:
        run_scenario(node, PLANS[:5])
        run_scenario(node, PLANS[5:])
        assert node.killed_at == {plan.step for plan in PLANS}


@pytest.mark.needs("kernel-mounts")
def test_power_cuts_mount_no_wrong_byte(cluster: SoakCluster) -> None:
    """A tree that was mounted survives the cut, and unsynced data is never mounted."""
    with SoakNode(cluster, PowerCut(random.Random(1))) as node:  # noqa: S311 - repeatable
        run_scenario(node, [PLANS[1], PLANS[0], PLANS[2], PLANS[3], PLANS[4]])
        assert node.kills == 5


def test_a_power_cut_keeps_every_synced_name_of_a_file(tmp_path: Path) -> None:
    """The simulated power cut keeps hard links, which a repaired tree shares with the old one."""
    cache = tmp_path / "cache"
    journal = tmp_path / "journal"
    for folder in (cache, journal):
        folder.mkdir()
    (cache / "a").write_bytes(b"weights")
    (cache / "b").hardlink_to(cache / "a")
    _record_all(cache, journal)
    PowerCut(random.Random(1))(cache, journal)  # noqa: S311 - repeatable
    assert [path.read_bytes() for path in cache.iterdir()] == [b"weights"] * 2


@pytest.mark.needs("kernel-mounts")
def test_concurrent_pods_and_kills_keep_the_invariants() -> None:
    """A few iterations of the `race` mode of `make soak` pass."""
    turns = iter(range(12))
    summary = race(lambda: next(turns, None) is None, random.Random(1))  # noqa: S311 - repeatable
    assert " kills" in summary


@pytest.mark.needs("kernel-mounts")
@pytest.mark.parametrize("seed", [1, 2])
def test_commands_lose_no_intact_copy(seed: int) -> None:
    assert " commands" in histories(lambda: True, random.Random(seed))  # noqa: S311 - repeatable


def test_a_failed_mode_does_not_keep_the_next_from_running(monkeypatch, capsys) -> None:
    monkeypatch.setitem(MODES, "race", lambda *_: 1 / 0)
    assert run_modes(dict.fromkeys(("race", "calls"), Budget(-1, full=False)), seed=7) == 1
    race_line, calls_line = capsys.readouterr().out.splitlines()
    assert race_line.startswith("race   FAILED: division by zero")
    assert race_line.endswith("--seed 7)")
    assert calls_line.startswith("calls  0 of ")
