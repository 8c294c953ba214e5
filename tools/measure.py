"""`make figures`: runs the whole benchmark once, stores its output, and generates the figures.

    python -m tools.measure [FILE]

With a file, the run is stored there, and the manual is left as it is.

A row that misses its limit is stored like any other, and fails the command only if a release has to
meet that limit. If a measurement breaks, the others go on, but the run is not published. Nor is
a run in which a figure of the README has fewer than three rounds. Every run saves its results so
far in a file of its own under build/. It cannot be resumed, because the published figures come from
one run.

The measurements on the real cluster come first, so that a machine that cannot run one fails early.
The cluster is then removed, because even an idle one takes CPU from the other measurements.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
import re
import shutil
import ssl
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from gpustack_delivery.version import build_version
from tests.clients import BESIDE
from tests.cluster import registry
from tests.cluster.config import CONTROL_PLANE, Config
from tests.gate.inputs import Snapshot, clean_commit
from tests.gate.parts import BY_NAME
from tests.performance import buckets, gil
from tests.performance.contenders import CONTENDERS
from tools import chart, figures

_ROUNDS: Final = chart.MIN_ROUNDS
_ON_A_CLUSTER: Final = figures.TABLES["pods"]
_FOR_A_RELEASE: Final = (
    "far ",
    "network faults",
    "fleet",
    "shared hub",
    "uneven",
    "cloud fleets",
    "large nodes, GIL",
)
"""The beginnings of the names of the measurements whose limits a release has to meet."""
_UNPUBLISHED: Final = figures.DOCS.parent / "build" / time.strftime("figures-%Y%m%d-%H%M%S.json")
_PROGRAMS: Final = frozenset(
    (
        "ip",
        "iptables",
        "tc",
        registry.PROGRAM,
        gil.COMPILER,
        *buckets.PROGRAMS,
        *(name for each in CONTENDERS for name in each.needs),
    )
)
_PATH: Final = os.pathsep.join([str(BESIDE), *os.get_exec_path()])


def main(file: Path | None = None) -> int:
    """Run all benchmarks and store the results; the exit status is that of `publish`."""
    if os.geteuid() or not clean_commit():
        sys.exit("run this as root, in a checkout without changes: the figures name their commit")
    if Config.from_environment().pid("api-server", CONTROL_PLANE):
        sys.exit("this starts and removes a cluster of its own: run `make cluster-down` first")
    missing = sorted(name for name in _PROGRAMS if not shutil.which(name, path=_PATH))
    if missing:
        sys.exit(f"the figures need programs that are not on PATH: install {', '.join(missing)}")
    inputs = Snapshot().hash_of(BY_NAME["figures"])
    run: dict[str, Any] = {"version": build_version(), "machine": _machine()}
    try:
        if _python("tests.cluster", "up").returncode:
            sys.exit("the figures need a real cluster: fix the error above, and run this again")
        _measure(run, _ON_A_CLUSTER)
    finally:
        _python("tests.cluster", "down")
    names = [name for table in figures.TABLES.values() for name in table]
    _measure(run, [name for name in names if name not in _ON_A_CLUSTER])
    run["scale"] = _json("tests.performance.scale")
    changed = Snapshot().hash_of(BY_NAME["figures"]) != inputs
    return publish(run, changed=changed, file=file)


def publish(run: dict[str, Any], *, changed: bool, file: Path | None = None) -> int:
    """Store a benchmark run in `file`, or else in docs/ together with its figures.

    A run that is incomplete, or during which the sources `changed`, is saved only under build/.
    Return 1 in that case or if the run misses a limit that a release must meet, and 0 otherwise.
    """
    obstacles = _shortcomings(run)
    if changed:
        obstacles = ["the files have changed"]
    if obstacles:
        _write(run, _UNPUBLISHED)
        why = " and ".join(obstacles)
        sys.stderr.write(f"not published, because {why}; the results are in {_UNPUBLISHED}\n")
        return 1
    _write(run, file or figures.STORED)
    if not file:
        for page, content in figures.generated().items():
            page.write_text(content, "utf-8")
        sys.stdout.write(
            "Commit the changes under docs/; reference/benchmarks.md marks missed limits.\n"
        )
    missed = []
    for name, found in run["measurements"].items():
        if name.startswith(_FOR_A_RELEASE):
            missed += [row["row"] for row in found["rows"] if not row["ok"]]
    if missed:
        sys.stderr.write(f"a release has to meet the limits of: {'; '.join(missed)}\n")
        return 1
    return 0


def _shortcomings(run: dict[str, Any]) -> list[str]:
    """Return the reasons why a run has too few measurements or rounds to be published."""
    lacking = [name for name, found in run["measurements"].items() if not found["rows"]]
    if not run["scale"]:
        lacking.append("scale")
    if lacking:
        return [f"it lacks {', '.join(lacking)}"]
    reasons = []
    for name in chart.PANELS:
        rounds = chart.rounds(run, name)
        if rounds < _ROUNDS:
            reasons.append(f"the README's figure of `{name}` has {rounds} of {_ROUNDS} rounds")
    return reasons


def _measure(run: dict[str, Any], names: Iterable[str]) -> None:
    """Add measurements to a run, and save each so that it can be read after an interruption."""
    for name in names:
        run.setdefault("measurements", {})[name] = _measurement(name)
        _write(run, _UNPUBLISHED)


def _write(run: dict[str, Any], file: Path) -> None:
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps(run, indent=1) + "\n", "utf-8")


def _measurement(name: str) -> dict[str, Any]:
    found = _json("tests.performance", f"--only={name}", f"--rounds={_ROUNDS}")
    if found is None:
        return {"rows": [], "notRun": ["the benchmark failed"]}
    return {"rows": found["rows"], "notRun": found["notRun"]}


def _json(module: str, *arguments: str) -> dict[str, Any] | None:
    """Return the object that a benchmark prints at its end, None if it did not get there."""
    output = _python(module, "--json", *arguments, stdout=subprocess.PIPE).stdout
    last = output.rstrip().rpartition("\n")[2]
    if not last.startswith("{"):
        return None
    return json.loads(last)


def _python(
    module: str, *arguments: str, stdout: int | None = None
) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PATH": _PATH}
    command = [sys.executable, "-m", module, *arguments]
    return subprocess.run(command, env=environment, stdout=stdout, text=True, check=False)  # noqa: S603 - our own modules


def _machine() -> str:
    named = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text("utf-8"))
    model = named[1] if named else platform.machine()
    gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / (1 << 30)
    return (
        f"{os.cpu_count()} cores of {model} with {gib:.0f} GiB, "
        f"SHA-256 at {_sha256_bytes_per_second() / 1e6:,.0f} MB/s a core, "
        f"Python {platform.python_version()} and {' '.join(ssl.OPENSSL_VERSION.split()[:2])}"
    )


def _sha256_bytes_per_second() -> float:
    """Measure one core's SHA-256 speed, which is up to ten times lower without SHA extensions."""
    content = b"x" * (32 << 20)
    seconds = []
    for _ in range(3):
        began = time.perf_counter()
        hashlib.sha256(content)
        seconds.append(time.perf_counter() - began)
    return len(content) / min(seconds)


if __name__ == "__main__":
    sys.exit(main(*map(Path, sys.argv[1:])))
