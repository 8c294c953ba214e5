"""The tables of all checks. `GATE` and `RELEASE_CHECKS` can block a release, and `PERIODIC` cannot.

The budgets are for two shared cores. A fast host stays within the gate's, and a slow one uses them
up. Together they fill its limit, so a new part has to displace one.
"""

from dataclasses import dataclass, replace
from typing import Final

GATE_MINUTES: Final = 120
"""The limit for `make gate` in a fresh clone."""
SETUP_MINUTES: Final = 5
"""The share of that limit for `make setup`."""


@dataclass(frozen=True, slots=True)
class Part:
    """One check: a `make` command, its budget, and what it asks of the machine.

    Args:
        minutes: its budget, or 0 if it has none.
        make: the arguments of its `make` command, if they are more than its name. `{output}` is a
            folder for conformance reports, which are stored if it is a release check.
        needs: what it cannot start without: a name of `spec_tests.needs`, or a program on PATH.
        not_hosted: why a runner of GitHub cannot do it; "" if it can.
        level: a level that its report, `{output}/report.json`, has to show as met.
    """

    name: str
    minutes: int = 0
    make: str = ""
    needs: tuple[str, ...] = ()
    not_hosted: str = ""
    level: str | None = None


def _on_kind(name: str, minutes: int, arguments: str) -> Part:
    """Return a check that runs the chosen conformance tests on a new kind cluster."""
    return Part(
        name,
        minutes,
        f'kind-anew CLUSTER_NAME=gate PYTEST_ARGS="{arguments}"',
        needs=("docker", "kind", "helm", "kubectl"),
        not_hosted="28 tests at once take about 12 GB of memory",
    )


def _share_of_kind(name: str, minutes: int, tests: str) -> Part:
    """Return a check whose report becomes a share of the stored report of the suite on kind."""
    return _on_kind(name, minutes, f"{tests} --report {{output}}/{name}")


def _benchmark(name: str, minutes: int, make: str, *programs: str) -> Part:
    """Return a check that takes times, and so first removes the cluster that a failure has left."""
    return Part(
        name,
        minutes,
        f"kind-down {make} CLUSTER_NAME=gate",
        needs=(*_MOUNTS, *programs),
        not_hosted="a benchmark needs a machine that nobody else uses",
    )


_MOUNTS: Final = ("kernel-mounts",)
_LINKS: Final = ("ip", "tc")
_BUCKETS: Final = ("minio", "s5cmd")
_OTHER_TOOLS: Final = ("aria2c", "curl", "openssl", "rclone", "tee")
_GO: Final = (*_MOUNTS, "go", "ptrace")

TEST: Final = ("check", "quick", "spec", "user")
"""The targets of `make test`."""

GATE: Final = (
    Part("check", 1),
    Part("workflows", 1, needs=("actionlint", "shellcheck")),
    Part("quick", 3),
    Part("spec", 8),
    Part("user", 1),
    Part("huggingface", 1, needs=("huggingface.co",)),
    Part("slow", 25, needs=_MOUNTS),
    Part("cluster-newest", 9, needs=_MOUNTS),
    Part("cluster-oldest", 4, needs=_MOUNTS),
    Part("upgrade-cluster", 6, "cluster-life PYTEST_ARGS='-k an_upgrade_and_a_rollback'", _MOUNTS),
    Part("upgrades", 1, needs=_MOUNTS),
    Part("conformance", 13, needs=_MOUNTS),
    _benchmark("bench-release", 20, "bench-release", *_LINKS, "go"),
    replace(_on_kind("kind-core", 22, "--level core --report {output}"), level="core"),
)
"""What every release runs, in this order."""

KIND: Final = (
    _share_of_kind("kind-plugin", 65, "--part plugin"),
    _share_of_kind("kind-waits", 25, "--part worker -m overlaps"),
    _share_of_kind("kind-prefetch", 55, "--part worker -m 'not overlaps' -k prefetch"),
    _share_of_kind("kind-worker", 90, "--part worker -m 'not overlaps' -k 'not prefetch'"),
)
"""The checks that together run the whole suite on kind."""

RELEASE_CHECKS: Final = (
    Part("cluster-life", 60, needs=_MOUNTS),
    Part("mutants", 70),
    Part("soak-full", 70, needs=_MOUNTS),
    Part("report", 15, "conformance PYTEST_ARGS=--spec-report={output}/gpustack-delivery", _MOUNTS),
    Part("go-reports", 15, "go-reports REPORTS={output}", _GO),
    *KIND,
)
"""What is too long for the gate, and has to pass once between two releases."""

PERIODIC: Final = (
    Part("coverage", 70, needs=_MOUNTS),
    Part("walk", 5),
    # `slow` runs the smaller fleets.
    Part("network", 10, """network PYTEST_ARGS="-k '33-nodes or 200-nodes'" """),
    Part("engines", 10, needs=(*_MOUNTS, "huggingface.co")),
    Part("cluster-recipes", 10, needs=(*_MOUNTS, "rclone", "minio", "azurite", "curl")),
    Part("tutorial", 10, needs=("root", "huggingface.co")),
    Part(
        "cgroup-v2",
        15,
        needs=(*_MOUNTS, "apt-get"),
        not_hosted="it builds its guest on Debian; the runners' own clusters have cgroup v2",
    ),
    Part("promises", 20, needs=_MOUNTS),
    Part("go-edits", 45, needs=_GO),
    _benchmark("figures-xet", 12, "figures PIECE=xet", "go"),
    _benchmark("figures-node", 45, "figures PIECE=node", *_LINKS, *_BUCKETS, *_OTHER_TOOLS),
    _benchmark("figures-fleets", 75, "figures PIECE=fleets", *_LINKS, "iptables"),
    _benchmark("figures-large", 45, "figures PIECE=large", *_BUCKETS, "cc"),
    _benchmark("figures-pods", 30, "cluster-down figures PIECE=pods", "docker-registry", "runc"),
)
"""What runs on a schedule. No result is stored, and no release waits for one."""
