"""`make bench-scale`: one worker, thousands of nodes.

    python -m tests.performance.scale [--nodes 5000] [--against 500] [--alone] [--json]

The worker runs as a subprocess against an emulated cluster. The same scenario runs at two cluster
sizes, measuring API requests, CPU, memory and reconcile times. Then `doctor` and `models` are
measured, and their answers are checked. The exit status is 1 if a limit is missed or an answer is
wrong. `--alone` skips the smaller cluster and the growth limits.
"""

import json
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

from rich.console import Console
from rich.table import Table

from gpustack_delivery.terminal import Parser, whole_number
from tests.performance.scale.commands import COMMANDS, measure_commands
from tests.performance.scale.process import Cost, WorkerProcess
from tests.performance.scale.workload import ARTIFACTS, NAMESPACES, POOLS, PREFETCHES, ScaledCluster

CHANGES: Final = 50
SETTING: Final = "a Setting"
HOUR: Final = "a steady hour"
TOUCHED: Final = f"a change of {CHANGES} nodes"
# Counts of nodes are written at most every thirty seconds.
SETTLE_SECONDS: Final = 60.0
HOUR_STEPS: Final = 6
STEP_SECONDS: Final = 600.0
QUANTILE: Final = 0.99

PEAK_MIB: Final = 400.0
GROWTH: Final = 11.0
SETTING_CPU_GROWTH: Final = 14.0
"""A Setting takes two requests for each node, and each costs up to a fifth more among many."""
NODE_GROWTH: Final = 3.0


@dataclass(frozen=True, slots=True)
class ScaleResult:
    """The results for one cluster size."""

    nodes: int
    costs: dict[str, Cost]
    peak_mib: float
    pass_seconds: dict[str, float]


@dataclass(frozen=True, slots=True)
class Limit:
    """A measured value and its upper limit."""

    name: str
    measured: float
    at_most: float

    @property
    def met(self) -> bool:
        """Return whether the value is within the limit."""
        return self.measured <= self.at_most


def run_scenario(nodes: int, console: Console) -> ScaleResult:
    """Measure the worker, and then the commands, on a cluster of `nodes` nodes."""
    costs: dict[str, Cost] = {}

    def record(name: str, cost: Cost) -> None:
        costs[name] = cost
        found = f"{cost.seconds:6.1f} s, {cost.total:6} requests, {cost.cpu_seconds:6.2f} s CPU"
        console.print(f"{nodes:5} nodes: {name:31} {found}")

    with ScaledCluster(nodes) as workload:
        result = _measure_worker(workload, costs, record)
        for name, cost in measure_commands(workload):
            record(name, cost)
    return result


def _measure_worker(
    workload: ScaledCluster, costs: dict[str, Cost], record: Callable[[str, Cost], None]
) -> ScaleResult:
    """Measure the worker through setup, prefetches, changes and an idle hour."""
    nodes = workload.nodes
    with WorkerProcess(workload.cluster, workload.hub.url) as worker:

        def measure(name: str, act: Any, reached: Any) -> None:
            record(name, worker.measure(act, reached, name))

        measure("configuring a new cluster", workload.configure, workload.configured)
        measure("one status from each node", workload.report, lambda: True)
        measure("warming all prefetches", workload.warm, workload.warmed)

        def settle() -> None:
            worker.advance(SETTLE_SECONDS)
            worker.wait_idle()

        # Flush rate-limited status writes, so that they do not count towards a later phase.
        measure("status writes after warming", settle, lambda: True)
        step = nodes // CHANGES

        def touch() -> None:
            for number in range(CHANGES):
                workload.touch(number * step)

        measure(SETTING, *workload.setting(3))
        settings = [costs[SETTING]]
        for value in (4, 5):
            measure(f"{SETTING}, again", *workload.setting(value))
            settings.append(costs.pop(f"{SETTING}, again"))
        # Take the median, because a single run on a small cluster is too noisy.
        costs[SETTING] = sorted(settings, key=lambda cost: cost.cpu_seconds)[1]
        measure(TOUCHED, touch, lambda: True)
        pass_seconds = worker.pass_seconds(QUANTILE)

        measure("status writes after that change", settle, lambda: True)

        def hour() -> None:
            workload.cluster.fake_nodes.heartbeat()
            for _ in range(HOUR_STEPS):
                worker.advance(STEP_SECONDS)
                worker.wait_idle()

        measure(HOUR, hour, lambda: True)
        return ScaleResult(nodes, costs, worker.peak_mib(), pass_seconds)


def size_limits(large: ScaleResult) -> list[Limit]:
    """Return the idle writes and the peak memory, with limits."""
    costs = large.costs
    return [
        Limit("writes in a steady hour", costs[HOUR].writes, 0),
        Limit("peak memory, MiB", large.peak_mib, PEAK_MIB),
    ]


def growth_limits(large: ScaleResult, small: ScaleResult) -> list[Limit]:
    """Return how the work grows from the small cluster to the large one, with the limits."""
    scale = large.nodes / small.nodes

    def growth(name: str) -> float:
        return large.costs[name].cpu_seconds / max(small.costs[name].cpu_seconds, 0.01)

    requests = large.costs[SETTING].total / small.costs[SETTING].total
    times = f"{scale:.0f} times the nodes"
    return [
        Limit(f"requests of a Setting, {times}", requests, GROWTH * scale / 10),
        Limit(f"CPU of a Setting, {times}", growth(SETTING), SETTING_CPU_GROWTH * scale / 10),
        Limit(f"CPU of a change of {CHANGES} nodes, {times}", growth(TOUCHED), NODE_GROWTH),
        *(Limit(f"CPU of {one}, {times}", growth(one), GROWTH * scale / 10) for one in COMMANDS),
    ]


def show(large: ScaleResult, small: ScaleResult, console: Console) -> None:
    """Print the worker's time, requests, CPU and memory on the large and the small cluster."""
    title = (
        f"{large.nodes} nodes compared with {small.nodes}: {ARTIFACTS} artifacts, "
        f"{PREFETCHES} prefetches, {POOLS} pools, {NAMESPACES} namespaces"
    )
    table = Table(title=title, title_justify="left")
    for column in ("what", "seconds", "requests", "writes", "CPU s", f"CPU s / {small.nodes}"):
        table.add_column(column, justify="left" if column == "what" else "right")
    for name, cost in large.costs.items():
        growth = cost.cpu_seconds / max(small.costs[name].cpu_seconds, 0.01)
        seconds, cpu = f"{cost.seconds:.1f}", f"{cost.cpu_seconds:.2f}"
        requests = f"{cost.total} ({small.costs[name].total})"
        table.add_row(name, seconds, requests, str(cost.writes), cpu, f"{growth:.1f}")
    console.print(table)
    console.print(f"peak memory: {large.peak_mib:.0f} MiB ({small.peak_mib:.0f})")
    for controller, longest in sorted(large.pass_seconds.items()):
        fewer = small.pass_seconds.get(controller, 0.0)
        console.print(f"p99 reconcile time of {controller}: at most {longest} s ({fewer} s)")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the scenario, print the results and return the exit status."""
    parser = Parser(prog="python -m tests.performance.scale", description="many nodes")
    parser.add_argument("--nodes", type=whole_number(1, 100_000), default=5000)
    parser.add_argument(
        "--against", type=whole_number(1, 100_000), default=500, help="the smaller cluster"
    )
    parser.add_argument("--alone", action="store_true", help="leave the smaller cluster out")
    parser.add_argument("--json", action="store_true", help="print one JSON object at the end")
    options = parser.parse_args(arguments)
    if options.nodes < POOLS or not (options.alone or POOLS <= options.against < options.nodes):
        parser.error(f"--against must be at least {POOLS}, and less than --nodes")
    console = Console(stderr=options.json)
    small = None if options.alone else run_scenario(options.against, console)
    large = run_scenario(options.nodes, console)
    limits = size_limits(large)
    if small is not None:
        show(large, small, console)
        limits += growth_limits(large, small)
    for limit in limits:
        word = "held" if limit.met else "[red]missed[/red]"
        console.print(f"{word}: {limit.name}: {limit.measured:.1f}, at most {limit.at_most:.0f}")
    console.print(f"load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    met = all(limit.met for limit in limits)
    if options.json:
        report = {"ok": met, "limits": [asdict(limit) for limit in limits]}
        sys.stdout.write(
            json.dumps(report | {"clusters": [asdict(each) for each in (small, large) if each]})
            + "\n"
        )
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
