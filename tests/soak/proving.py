"""Checks that the soak catches every mutant, by the invariant that it breaks."""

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


def prove(time_is_up: Callable[[], bool], rng: random.Random) -> str:
    """Run the mutants in random order, each in the mode that must catch it, until the time is up.

    Raises:
        AssertionError: one survived all its runs, or violated another invariant.
    """
    caught = 0
    for mutant in rng.sample(list(MUTANTS.values()), len(MUTANTS)):
        violation = ""
        run = _race if mutant.mode == "race" else _run_scenario
        try:
            run(mutant, time_is_up, rng)
        except AssertionError as error:
            violation = str(error)
        if violation or not time_is_up():
            assert mutant.message in violation, f"{mutant.name} was not caught: {violation}"
            caught += 1
        if time_is_up():
            break
    untried = "" if caught == len(MUTANTS) else ", and no time for the others"
    return f"{caught} of {len(MUTANTS)} mutants caught{untried}"


def _run_scenario(mutant: SoakMutant, time_is_up: Callable[[], bool], rng: random.Random) -> None:
    power = PowerCut(rng) if mutant.mode == "power" else None
    with scenario_cluster() as cluster, SoakNode(cluster, power, mutant.name) as node:
        for _ in range(_RUNS[mutant.mode]):
            run_scenario(node, mutant.plans)
            if time_is_up():
                break


def _race(mutant: SoakMutant, time_is_up: Callable[[], bool], rng: random.Random) -> None:
    iterations = itertools.count()
    race(lambda: next(iterations) > _RACE_ITERATIONS or time_is_up(), rng, mutant.name)
