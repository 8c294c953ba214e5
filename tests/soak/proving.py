"""Checks that the soak catches every mutant, by the invariant that it breaks."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from typing import Final

from tests.soak.mutants import MUTANTS, SoakMutant
from tests.soak.node import SoakNode
from tests.soak.power import PowerCut
from tests.soak.races import race
from tests.soak.scenario import run_scenario, scenario_cluster

_RUNS: Final = {"crash": 12, "power": 120}
"""The most runs per mutant. Threads decide what is on the disk at a kill, and a power cut loses a
given unsynced name only once in twelve."""

_RACE_ITERATIONS: Final = 400


def prove(_: Callable[[], bool], rng: random.Random) -> str:
    """Run each mutant in the mode that must catch it.

    Raises:
        AssertionError: one survived, or violated another invariant.
    """
    for mutant in MUTANTS.values():
        caught = ""
        try:
            (_race if mutant.mode == "race" else _run_scenario)(mutant, rng)
        except AssertionError as error:
            caught = str(error)
        assert mutant.message in caught, f"the mutant {mutant.name} was not caught: {caught}"
    return f"{len(MUTANTS)} of {len(MUTANTS)} mutants caught"


def _run_scenario(mutant: SoakMutant, rng: random.Random) -> None:
    power = PowerCut(rng) if mutant.mode == "power" else None
    with scenario_cluster() as cluster, SoakNode(cluster, power, mutant.name) as node:
        for _ in range(_RUNS[mutant.mode]):
            run_scenario(node, mutant.plans)


def _race(mutant: SoakMutant, rng: random.Random) -> None:
    iterations = itertools.count()
    race(lambda: next(iterations) > _RACE_ITERATIONS, rng, mutant.name)
