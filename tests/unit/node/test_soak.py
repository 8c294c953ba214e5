"""A short version of `make soak`: a few kills, a few power cuts and a short race."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from tests.soak.lives import live, node
from tests.soak.power import PowerCut
from tests.soak.races import race
from tests.soak.scene import NodeUnderAttack
from tests.soak.steps import KillPlan
from tests.soak.world import SoakCluster

FILE = "partial/H/N/tree/*"
PLANS = [
    KillPlan(f"after pwrite {FILE}", 9),
    KillPlan("after fsync partial/H/N/state/X.tmp", 2),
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
    """Yield an API, a hub and the test models."""
    with node() as cluster:
        yield cluster


@pytest.mark.needs("kernel-mounts")
def test_killed_processes_lose_nothing_and_leave_nothing(cluster: SoakCluster) -> None:
    """Ten kills, each at a step where something is half done, in two chains."""
    with NodeUnderAttack(cluster) as target:
        live(target, cluster.models, PLANS[:5])
        live(target, cluster.models, PLANS[5:])
        assert target.deaths == len(PLANS)


@pytest.mark.needs("kernel-mounts")
def test_power_cuts_mount_no_wrong_byte(cluster: SoakCluster) -> None:
    """What was mounted once is there after the cut; what was not synced is never taken for it."""
    with NodeUnderAttack(cluster, PowerCut(random.Random(1))) as target:  # noqa: S311 - repeatable
        live(target, cluster.models, [PLANS[1], PLANS[0], PLANS[2], PLANS[3], PLANS[4]])
        assert target.deaths == 5


@pytest.mark.needs("kernel-mounts")
def test_a_race_of_pods_and_deaths_breaks_nothing() -> None:
    """For a few turns of each Pod."""
    turns = iter(range(12))
    survived = race(lambda: next(turns, None) is None, random.Random(1))  # noqa: S311 - repeatable
    assert " kills" in survived
