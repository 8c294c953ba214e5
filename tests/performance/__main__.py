"""Benchmarks the node plugin against bounds, an earlier release and other download clients.

    python -m tests.performance [--only WORD]... [--rounds N] [--previous [COMMIT]] [--json]
    python -m tests.performance --release

Each round runs both sides of a comparison, and the result is the median of the rounds' ratios. The
exit status is 1 if a limit is missed, or if another tool stays several times slower than usual. The
plugin uses kernel mounts, so this needs root.

With --release, a time fails only if every round is over a quarter slower than the previous release.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Final

from rich import box
from rich.console import Console
from rich.table import Table

from emulator.mounts import enter_private_namespace
from gpustack_delivery.terminal import Parser, whole_number
from tests.cluster.config import ClusterUnavailable
from tests.cluster.releases import LATEST_COMMIT
from tests.performance import (
    buckets,
    downloads,
    far,
    fleet,
    hashes,
    hits,
    large_fleets,
    large_nodes,
    network_faults,
    pods,
    reading,
    real_models,
    resuming,
    revisions,
    shared_hub,
    starting,
    uneven,
    xet,
)
from tests.performance.bench import Bench, Disturbed
from tests.performance.builds import ROOT, Build
from tests.performance.rows import MeasuredRow
from tests.performance.scenarios import SCENARIOS
from tests.performance.verdicts import Measurement, decide, for_a_release

_WIDTH: Final = 160  # a table that wraps cannot be copied into a page
MEASUREMENTS: Mapping[str, Measurement] = {
    "pods": pods.waiting,  # first: the others leave the host's network namespace
    "early pull": pods.pulling_early,
    **{case.name: partial(xet.delivery, case) for case in xet.CASES},
    **{hub.name: partial(far.delivery, hub) for hub in far.HUBS},
    "far disk": far.slow_disk,
    **{scenario.name: partial(downloads.delivery, scenario) for scenario in SCENARIOS},
    "memory": downloads.memory,
    "memory by shape": downloads.memory_by_shape,
    "trickle": far.beside_a_trickle,
    "hash": hashes.throughput,
    "hits": hits.latency,
    "resume": resuming.after_kill,
    "first read": reading.first_read,
    "fleet": fleet.concurrent,
    "fleet shapes": fleet.shapes,
    "uneven": uneven.troubles_and_zones,
    "network faults": network_faults.sample,
    "shared hub": shared_hub.cold_start,
    "many nodes": real_models.many_nodes,
    "slow node": large_fleets.slow_node,
    "cloud fleets": large_fleets.cloud_fleets,
    "lookups": large_fleets.lookups,
    "bucket": buckets.from_minio,
    "large nodes, hub": large_nodes.from_a_bucket,
    "large nodes, chain": large_nodes.along_a_chain,
    "large nodes, one file": large_nodes.one_file,
    "large nodes, GIL": large_nodes.interpreter,
    "revision": revisions.second,
    "start": starting.to_ready,
}
FOR_A_RELEASE: Final = (
    "far shards",
    "far file",
    "xet, 4 shards",
    "one file of 1 GiB, https",
    "5000 files of 4 KiB, http",
    "memory by shape",
    "hits",
    "resume",
    "fleet",
)
"""The measurements that a release must pass. Each gets one round, and more while it is in doubt."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the chosen measurements and return the exit status."""
    options, chosen = _options(arguments)
    console = Console(stderr=options.json)
    console.width = max(console.width, _WIDTH)
    try:
        enter_private_namespace()
    except PermissionError:
        console.print("the bench mounts models as the plugin does: run it as root")
        return 2
    found: list[MeasuredRow] = []
    ok = True
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # run cleanup on SIGTERM
    in_memory = _tmpfs if options.directory is None else nullcontext
    with (
        tempfile.TemporaryDirectory(prefix="bench-", dir=options.directory) as directory,
        in_memory(directory),
        ThreadPoolExecutor(1) as host_network,
    ):
        host_network.submit(lambda: None)  # start its thread, which stays in this network namespace
        tempfile.tempdir = directory  # also for the emulated cluster's files
        bench = Bench(
            Path(directory),
            options.rounds,
            options.scale,
            console.print,
            host_network,
            Build.of(ROOT),
        )
        previous = _previous(options.previous, bench.folder / "previous")
        for measure in chosen:
            try:
                results = decide(measure, bench, previous)
            except Disturbed as error:
                bench.not_run(str(error))
                ok, results = False, []
            _show(results, console)
            found += results
    ok = ok and not any(result.missed for result in found)
    load, cores = os.getloadavg()[0], os.cpu_count() or 1
    console.print(f"load {load:.1f} on {cores} cores: results on a busy machine are unreliable")
    if options.json:
        rows = [result.to_wire() for result in found]
        sys.stdout.write(json.dumps({"ok": ok, "rows": rows, "notRun": bench.omitted}) + "\n")
    return 0 if ok else 1


def _previous(commit: str | None, folder: Path) -> Build | None:
    if commit is None:
        return None
    try:
        return Build.of_commit(commit, folder)
    except ClusterUnavailable as error:
        sys.exit(str(error))


@contextmanager
def _tmpfs(folder: str) -> Iterator[None]:
    """Mount a tmpfs of half the machine's memory at a folder."""
    options = ("-t", "tmpfs", "-o", "size=50%,mode=0755")
    subprocess.run(["mount", *options, "bench", folder], check=True)  # noqa: S603, S607 - on PATH
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)  # noqa: S603, S607 - on PATH


def _options(arguments: Sequence[str] | None) -> tuple[argparse.Namespace, list[Measurement]]:
    """Return the options, and the chosen measurements."""
    parser = Parser(prog="python -m tests.performance", description="benchmark model delivery")
    parser.add_argument("--json", action="store_true", help="print one JSON object at the end")
    rounds = whole_number(1, 1000)
    parser.add_argument("--rounds", type=rounds, default=5, help="at least 3 for a verdict")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", action="append", help="a measurement's name or a part of it")
    choice.add_argument("--release", action="store_true", help="check what a release must pass")
    parser.add_argument(
        "--previous",
        nargs="?",
        const=LATEST_COMMIT,
        metavar="COMMIT",
        help="compare with the previous release or this commit, and not with other tools",
    )
    parser.add_argument("--scale", type=_fraction, default=1.0, help="shrink large files by this")
    parser.add_argument("--directory", type=_folder, help="put files here, not in memory")
    options = parser.parse_args(arguments)
    if options.release:
        options.previous = options.previous or LATEST_COMMIT
        options.rounds = 1
        return options, [for_a_release(MEASUREMENTS[name]) for name in FOR_A_RELEASE]
    chosen = set()
    for word in options.only or [""]:
        matches = (
            [word] if word in MEASUREMENTS else [name for name in MEASUREMENTS if word in name]
        )
        if not matches:
            parser.error(f"--only {word!r} is in no measurement's name: {'; '.join(MEASUREMENTS)}")
        chosen.update(matches)
    return options, [measure for name, measure in MEASUREMENTS.items() if name in chosen]


def _fraction(text: str) -> float:
    with suppress(ValueError):
        if 0 < float(text) <= 1:
            return float(text)
    raise argparse.ArgumentTypeError(f"must be a number above 0 and at most 1: {text!r}")


def _folder(text: str) -> Path:
    if not os.path.isdir(text):  # noqa: PTH112 - never raises
        raise argparse.ArgumentTypeError(f"must be a folder that exists: {text!r}")
    return Path(text)


def _show(found: Sequence[MeasuredRow], console: Console) -> None:
    table = Table(box=box.MARKDOWN)
    for column in ("what", "ours", "theirs", "peer", "ratio", "limit"):
        textual = column in {"what", "peer"}
        table.add_column(column, justify="left" if textual else "right")
    for result in found:
        row = result.row
        theirs = "" if result.theirs is None else f"{result.theirs:.2f}"
        ratio = "" if result.theirs is None else f"{result.checked_value:.3f}"
        limit = "" if row.at_most is None else f"<= {row.at_most:g}"
        limit = limit if row.at_least is None else f">= {row.at_least:g}"
        ours = f"{result.ours:.2f} {row.unit}"
        style = "red" if result.missed else None
        table.add_row(row.name, ours, theirs, row.peer, ratio, limit, style=style)
    console.print(table)


if __name__ == "__main__":
    sys.exit(main())
