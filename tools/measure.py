"""`make figures`: measures pieces of the benchmark, stores them, and generates the figures.

    python -m tools.measure [PIECE]...

Without a name, all pieces are measured for which the machine is large enough. Each measurement is
stored as soon as it ends, with its commit and machine, in place of its earlier result. One that
breaks keeps that earlier result, and the others go on. The exit status is 1 in that case, or if a
limit is missed.
"""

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
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from gpustack_delivery.host.memory import node_memory_bytes
from gpustack_delivery.version import build_version
from tests.clients import BESIDE
from tests.cluster import registry
from tests.cluster.config import CONTROL_PLANE, Config
from tests.performance import buckets, fast_hub, gil
from tests.performance.contenders import CONTENDERS
from tools import figures
from tools.figures import SCALE, TABLES

_ROUNDS: Final = 3
_LARGE_CORES: Final = 16
_LARGE_GB: Final = 120
_TOO_SMALL: Final = (
    f"the figures at full size need {_LARGE_CORES} cores and {_LARGE_GB} GB of memory"
)
_PATH: Final = os.pathsep.join([str(BESIDE), *os.get_exec_path()])


@dataclass(frozen=True, slots=True)
class Piece:
    """Measurements that take at most 100 minutes together, and what they need."""

    measurements: Sequence[str]
    programs: Sequence[str] = ()
    on_a_cluster: bool = False
    on_a_large_machine: bool = False


PIECES: Final = {
    # It comes first, so that a machine that cannot run a cluster fails early.
    "pods": Piece(TABLES["pods"], (registry.PROGRAM,), on_a_cluster=True),
    "full-size": Piece(TABLES["full size"], (fast_hub.COMPILER,), on_a_large_machine=True),
    "xet": Piece(TABLES["xet"], (fast_hub.COMPILER,)),
    "node": Piece(
        TABLES["far"] + TABLES["loopback"],
        ("ip", "tc", *buckets.PROGRAMS, *(name for each in CONTENDERS for name in each.needs)),
    ),
    "fleets": Piece(TABLES["fleets"], ("ip", "iptables", "tc")),
    "large": Piece(
        (*TABLES["large nodes"], *TABLES["large fleets"], SCALE), (gil.COMPILER, "minio", "s5cmd")
    ),
}


def main(names: Sequence[str] = ()) -> int:
    """Measure and store the named pieces, and return the exit status."""
    if unknown := [name for name in names if name not in PIECES]:
        sys.exit(f"there is no piece {unknown[0]!r}: choose from {', '.join(PIECES)}")
    pieces = [PIECES[name] for name in names or PIECES]
    if not _is_large_machine() and any(piece.on_a_large_machine for piece in pieces):
        if names:
            sys.exit(_TOO_SMALL)
        sys.stdout.write(f"Left out: {_TOO_SMALL}.\n")
        pieces = [piece for piece in pieces if not piece.on_a_large_machine]
    commit = _clean_commit()
    if os.geteuid() or not commit:
        sys.exit("run this as root, with no changes outside docs/: the figures name their commit")
    programs = {name for piece in pieces for name in piece.programs}
    if missing := sorted(name for name in programs if not shutil.which(name, path=_PATH)):
        sys.exit(f"the figures need programs that are not on PATH: install {', '.join(missing)}")
    origin = {"version": build_version(), "machine": _machine()}
    failures = []
    for piece in pieces:
        with _cluster() if piece.on_a_cluster else nullcontext():
            for name in piece.measurements:
                found = _measure(name)
                if _clean_commit() != commit:
                    sys.exit(f"`{name}` was not stored, because the checkout has changed meanwhile")
                failures += store(name, found and origin | found)
    sys.stdout.write("Commit the changes under docs/.\n")
    sys.stderr.writelines(f"{failure}\n" for failure in failures)
    return 1 if failures else 0


def store(name: str, result: Mapping[str, Any] | None) -> list[str]:
    """Store a measurement's result and generate the figures; return what is wrong with it."""
    if result is None:
        return [f"`{name}` broke, and keeps its earlier result"]
    stored = json.loads(figures.STORED.read_text("utf-8")) | {name: result}
    known = {each: stored[each] for each in figures.NAMES if each in stored}
    figures.STORED.write_text(json.dumps(known, indent=1) + "\n", "utf-8")
    for page, content in figures.generated().items():
        page.write_text(content, "utf-8")
    return [f"`{name}` missed the limit of: {row}" for row in figures.missed(result)]


@contextmanager
def _cluster() -> Iterator[None]:
    """Run a real cluster, and remove it afterwards, because even an idle one takes CPU."""
    if Config.from_environment().pid("api-server", CONTROL_PLANE):
        sys.exit("this starts and removes a cluster of its own: run `make cluster-down` first")
    try:
        if _python("tests.cluster", "up").returncode:
            sys.exit("the figures need a real cluster: fix the error above, and run this again")
        yield
    finally:
        _python("tests.cluster", "down")


def _clean_commit() -> str:
    """Return the checkout's commit, or "" if it has none or a file outside docs/ differs."""

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(figures.DOCS.parent), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout  # noqa: S603 - fixed words

    return "" if git("status", "--porcelain", "--", ":!docs") else git("rev-parse", "HEAD").strip()


def _measure(name: str) -> dict[str, Any] | None:
    """Run one measurement; return its result, or None if it broke."""
    if name == SCALE:
        return _json("tests.performance.scale")
    found = _json("tests.performance", f"--only={name}", f"--rounds={_ROUNDS}")
    if found is None or not found["rows"]:
        return None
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


def _is_large_machine() -> bool:
    return (os.process_cpu_count() or 1) >= _LARGE_CORES and node_memory_bytes() >= _LARGE_GB * 1e9


def _machine() -> str:
    cpu = Path("/proc/cpuinfo").read_text("utf-8")
    named = re.search(r"model name\s*: (.+)", cpu)
    model = named[1] if named else platform.machine()
    sha = "with" if re.search(r"\b(sha_ni|sha2)\b", cpu) else "without"
    gib = node_memory_bytes() / (1 << 30)
    return (
        f"{os.cpu_count()} cores of {model} with {gib:.0f} GiB, "
        f"SHA-256 at {_sha256_bytes_per_second() / 1e6:,.0f} MB/s a core {sha} SHA extensions, "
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
    sys.exit(main(sys.argv[1:]))
