"""The scenario that the soak repeats, and the choice of steps at which the plugin is killed."""

import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from tests.soak.cluster import SoakCluster
from tests.soak.node import SoakNode
from tests.soak.steps import KillPlan

MAX_CHAIN_LENGTH: Final = 4
MODELS: Final = 3
HIGH = 27
LOW = 20
"""Watermarks between which two models fit and a third one needs a collection."""

REQUIRED_STEPS: Final = tuple(
    f"{moment} {step}"
    for step in (
        "write partial/H/N/state/X.part",
        "fsync partial/H/N/state/X.part",
        "replace partial/H/N/state/X.json",
        "rename partial/H/N/state/X.verified",
        "rename partial/H/N/tree/*",
        "fsync partial/H/N/marker.tmp",
        "replace partial/H/N/marker",
        "rename published/H",
        "fsync published",
        "replace ledger/refs/X.json",
        "bind target",
        "unmount target",
        "unlink ledger/refs/X.json",
        "replace ledger/digests/X.json",
        "unlink ledger/digests/X.json",
        "rename trash/H",
        "rename partial/H/N",
    )
    for moment in ("before", "after")
)
"""The kill points that the contract names; `StepExplorer` must reach them all."""

_TRIES: Final = 8
_MAX_KILL_DELAY_SECONDS: Final = 0.6


def scenario_cluster() -> SoakCluster:
    """Return a cluster with three models, and watermarks that leave room for only two."""
    return SoakCluster(models=MODELS, high=HIGH, low=LOW)


def run_scenario(node: SoakNode, plans: Sequence[KillPlan]) -> None:
    """Mount, share, unmount, repair and collect trees, with the planned kills.

    Raises:
        AssertionError: an invariant broke; the message ends with the plans.
    """
    first, second, third = node.models
    try:
        node.reset(plans)
        node.mount(first, "p1")
        node.mount(first, "p2")
        node.unmount("p1")
        node.mount(second, "p3")
        node.unmount("p3")
        node.mount_damaged(second, "p3")
        node.unmount("p2")
        node.allow_collection(first)
        node.mount(third, "p4")
        node.finish()
    except AssertionError as error:
        raise AssertionError(f"{error}, after kills at {plans}") from error


class StepExplorer:
    """Kills the plugin before and after each kind of disk or mount call, during recovery too."""

    def __init__(self, node: SoakNode) -> None:
        self._node = node
        self._chains: dict[str, list[list[KillPlan]]] = {}  # several per step: timing varies
        self._tries: Counter[str] = Counter()
        self.steps: list[str] = []

    def __len__(self) -> int:
        """Return how many distinct kill points have been found."""
        return len(self._chains)

    def explore(self, time_is_up: Callable[[], bool], rng: random.Random) -> None:
        """Kill the plugin at each known disk or mount call, in random order, while time remains.

        Raises:
            AssertionError: an invariant broke, or a step was not found or never hit.
        """
        self._run_once([])
        self.steps = self._node.steps()
        killed_at = self._node.killed_at
        while left := [s for s in self._chains if s not in killed_at and self._tries[s] < _TRIES]:
            for step in rng.sample(sorted(left), len(left)):
                if time_is_up():
                    return
                if step not in killed_at:  # an earlier chain may have hit it
                    known = self._chains[step]
                    self._run_once(known[self._tries[step] % len(known)])
                    self._tries[step] += 1
        self._check_complete()

    def _run_once(self, plans: list[KillPlan]) -> None:
        run_scenario(self._node, plans)
        for kills, steps in enumerate(self._node.steps_by_process()):
            if kills <= len(plans):
                for step in set(steps) - self._node.killed_at:
                    chain = [*plans[:kills], KillPlan(step)]
                    known = self._chains.setdefault(step, [])
                    if chain not in known and len(known) < _TRIES:
                        known.append(chain)

    def _check_complete(self) -> None:
        unknown = [step for step in REQUIRED_STEPS if step not in self._chains]
        assert not unknown, f"no plugin took these steps: {unknown}"
        never = {
            step: known for step, known in self._chains.items() if step not in self._node.killed_at
        }
        assert not never, f"no plugin died at these steps: {never}"


def random_chains(steps: Sequence[str], rng: random.Random) -> Iterator[list[KillPlan]]:
    """Yield endless random lists of plugin kills, each at a disk or mount call or after a delay."""
    counts = Counter(steps)
    names = sorted(counts)
    while True:
        plans = []
        for _ in range(rng.randint(1, MAX_CHAIN_LENGTH)):
            if rng.random() < 0.25:
                plans.append(KillPlan(seconds=rng.uniform(0.01, _MAX_KILL_DELAY_SECONDS)))
            else:
                # Half weighted by frequency, half uniform so that rare steps are hit too.
                step = rng.choice(rng.choice((names, steps)))
                plans.append(KillPlan(step, rng.randint(1, counts[step])))
        yield plans
