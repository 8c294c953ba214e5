"""`make soak`: failing system calls, kills, power cuts and races for a bounded time, as root.

    python -m tests.soak [--seconds N] [--full] [--seed N] [--only MODE]

calls   each system call of the store fails at each position, and the tree is read back
prove   each mutant must violate the invariant that its fault breaks
crash   the plugin is killed at every named step, including those of recovery, and then repeatedly
        at random steps and times
power   random kills, each with a power cut that keeps, drops or tears unsynced data
race    concurrent Pods, kills, collections and cancellations
admin   `import`, `verify` and `gc` among mounts, damage, collections and kills of either process

Two processes share the modes. Each mode ends when its share of --seconds is over and its current
run has finished, and prints how much it did. The calls, the mutants and the named steps are lists,
of which the seed chooses what fits in that time; --full runs them to their ends instead.

All modes run even if one fails. The exit status is then 1, with the seed and the kill plans.
"""

import multiprocessing
import os
import random
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from typing import Final

from gpustack_delivery.terminal import Parser, whole_number
from spec_tests.needs import missing
from tests.progress import STEPS
from tests.soak.commands import histories
from tests.soak.failing_calls import fail_every_call
from tests.soak.node import SoakNode
from tests.soak.power import PowerCut
from tests.soak.proving import prove
from tests.soak.races import race
from tests.soak.scenario import StepExplorer, random_chains, run_scenario, scenario_cluster

Deadline = Callable[[], bool]
LANES: Final = (
    {"calls": 0.3, "prove": 0.4, "race": 0.3},
    {"crash": 0.55, "power": 0.3, "admin": 0.15},
)
"""The modes of each process, with their shares of its time."""
_CLEANUP_SECONDS: Final = 5
_INTERRUPTED: Final = threading.Event()


@dataclass(frozen=True, slots=True)
class Budget:
    """The time limit of one soak mode. If `full`, a fixed list of cases always runs to its end."""

    seconds: float
    full: bool

    def for_random_runs(self, share: float = 1) -> Deadline:
        """Return a function that says whether `share` of the budget has passed since this call."""
        end = time.monotonic() + self.seconds * share
        return lambda: time.monotonic() > end

    def for_a_list(self, share: float = 1) -> Deadline:
        """Return a time-is-up check for a fixed list of cases; it is always false if `full`."""
        if self.full:
            return lambda: False
        return self.for_random_runs(share)


def crash(budget: Budget, rng: random.Random) -> str:
    """Kill the plugin around each kind of disk or mount call, then at random; return a summary."""
    with scenario_cluster() as cluster, SoakNode(cluster) as node:
        explorer = StepExplorer(node)
        explorer.explore(budget.for_a_list(0.5), rng)
        named = f"{node.kills} kills at {len(node.killed_at)} of {len(explorer)} named steps"
        before = node.kills
        time_is_up = budget.for_random_runs(0.5)
        for plans in random_chains(explorer.steps, rng):
            if time_is_up():
                break
            run_scenario(node, plans)
        return f"{named}, {node.kills - before} at random"


def power(time_is_up: Deadline, rng: random.Random) -> str:
    """Simulate power cuts at random points until the time is up, and return a summary."""
    with scenario_cluster() as cluster, SoakNode(cluster, PowerCut(rng)) as node:
        run_scenario(node, [])
        steps = node.steps()
        download_steps = [step for step in steps if "partial/H/N" in step]
        for chains in cycle([random_chains(download_steps, rng), random_chains(steps, rng)]):
            run_scenario(node, next(chains))
            if time_is_up():
                break
        return f"{node.kills} power cuts at {len(node.killed_at)} named steps"


MODES: Final[Mapping[str, Callable[[Budget, random.Random], str]]] = {
    "calls": lambda budget, rng: fail_every_call(budget.for_a_list(), rng),
    "prove": lambda budget, rng: prove(budget.for_a_list(), rng),
    "crash": crash,
    "power": lambda budget, rng: power(budget.for_random_runs(), rng),
    "admin": lambda budget, rng: histories(budget.for_random_runs(), rng),
    "race": lambda budget, rng: race(budget.for_random_runs(), rng),
}


def run_modes(budgets: Mapping[str, Budget], seed: int) -> int:
    """Run some modes in turn and print a summary of each; return 1 if any of them failed."""
    status = 0
    for name, budget in budgets.items():
        if _INTERRUPTED.is_set():  # a failed clean-up has hidden the KeyboardInterrupt
            return 130
        began = time.monotonic()
        try:
            with STEPS.step(name):
                summary = MODES[name](budget, random.Random(seed))  # noqa: S311 - repeatable
        except Exception as error:  # noqa: BLE001 - the other modes still run
            traceback.print_exc()
            status = 1
            summary = f"FAILED: {str(error).partition(os.linesep)[0]}"
        sys.stdout.write(f"{name:6} {summary} ({time.monotonic() - began:.0f} s, --seed {seed})\n")
        sys.stdout.flush()
    return status


def _interrupt(_number: int, _frame: object) -> None:
    """Raise KeyboardInterrupt at the first signal only; make's repeat of it would abort cleanup."""
    if not _INTERRUPTED.is_set():
        _INTERRUPTED.set()
        raise KeyboardInterrupt


def main(argv: Sequence[str] | None = None) -> int:
    """Run the modes; return 1 if one failed, and 2 if this machine cannot run them."""
    parser = Parser(prog="python -m tests.soak", description="Soak-test the node plugin.")
    default = os.environ.get("SOAK_SECONDS", "300")
    parser.add_argument("--seconds", type=whole_number(1, 86400), default=default, metavar="N")
    parser.add_argument("--full", action="store_true", help="all calls, mutants and named steps")
    parser.add_argument("--seed", type=whole_number(0, 2**32 - 1), default=1)
    parser.add_argument("--only", choices=sorted(MODES))
    args = parser.parse_args(argv)
    if missing(("kernel-mounts",)):
        sys.stderr.write("soak: needs root and the right to unshare the mount namespace\n")
        return 2

    def run_lane(shares: Mapping[str, float]) -> None:
        budgets = {name: Budget(args.seconds * share, args.full) for name, share in shares.items()}
        sys.exit(run_modes(budgets, args.seed))

    fork = multiprocessing.get_context("fork").Process
    lanes = [{args.only: 1.0}] if args.only else LANES
    processes = [fork(target=run_lane, args=(lane,)) for lane in lanes]
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _interrupt)  # the processes inherit this, so their modes clean up
    for process in processes:
        process.start()
    try:
        for process in processes:
            process.join()
    except KeyboardInterrupt:
        for process in processes:
            process.join(_CLEANUP_SECONDS)  # Ctrl-C has reached it too, but SIGTERM has not
            process.terminate()
        return 130
    return int(any(process.exitcode for process in processes))


if __name__ == "__main__":
    sys.exit(main())
