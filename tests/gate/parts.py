"""The table of every check that a release needs, in the order in which the gate runs them.

`python -m tests.gate.parts` prints the jobs of the release's workflow, and needs no package.
"""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass
from typing import Final

_MANUAL: Final = ("!docs/*", "!*.md")
_FLOORS: Final = "!tests/code_coverage/expected.toml"
# The few parts that read these files name them, so that a repair of one does not repeat all parts.
_READ_BY_FEW: Final = (
    "!.github/*",
    "!action.yml",
    "!conformance/go/*",
    "!*/test_*.py",
    "!tests/engines/*",
    "!tests/mutants/*",
    "!tests/performance/*",
    "!tests/soak/*",
    "!tests/tutorial/*",
    "!tools/*",
    _FLOORS,
)
EVERYTHING: Final = ("*",)
ALL_BUT_THE_MANUAL: Final = ("*", *_MANUAL)
_NO_PLUGIN_OR_WORKER: Final = tuple(
    f"!gpustack_delivery/{package}/*"
    for package in ("decisions", "download", "node", "peers", "sources", "store", "worker")
)


def code(*changes: str) -> tuple[str, ...]:
    """Return the input patterns of a check that depends on the code, amended by `changes`.

    A file is an input unless it is excluded, as the manual and test files are, so that a new kind
    of file makes every check run.
    """
    return ("*", *_READ_BY_FEW, *changes, *_MANUAL)


@dataclass(frozen=True, slots=True)
class Part:
    """One check of `make gate`: a `make` command, the files it depends on, and its scheduling.

    Args:
        inputs: the files on which its result depends. The last pattern that matches a file
            decides, and one that begins with `!` leaves the file out.
        make: the arguments of its `make` command, if they are more than its name. `{output}`
            is a folder for what a later part reads.
        follows: the pages whose blocks of code it runs. Those are inputs, and their prose is not.
        after: the parts whose output it reads.
        needs: what it cannot start without: a name of `spec_tests.needs`, a program on PATH, or
            `commit`, which is a checkout without changes.
        not_hosted: why a runner of GitHub cannot do it; "" if it can.
        background: whether the gate runs the following parts meanwhile. This is for a long part
            that mostly waits.
        alone: whether the gate first waits for the parts in the background.
        writes: whether it changes its own inputs, so that its result is kept for the new ones.
    """

    name: str
    inputs: tuple[str, ...] = EVERYTHING
    make: str = ""
    follows: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()
    not_hosted: str = ""
    background: bool = False
    alone: bool = False
    writes: bool = False


def _on_kind(name: str, tests: str) -> Part:
    """Return a check that runs the chosen conformance tests on a fresh kind cluster."""
    return Part(
        f"kind-{name}",
        code("spec_tests/*"),
        make=f'kind-anew CLUSTER_NAME=gate PYTEST_ARGS="{tests} --report {{output}}"',
        needs=("docker", "kind", "helm", "kubectl", "commit"),
        not_hosted="28 tests at once take about 12 GB of memory",
        alone=True,
    )


KIND: Final = (
    _on_kind("plugin", "--part plugin"),
    _on_kind("waits", "--part worker -m overlaps"),
    # These tests run one at a time, for over an hour. With two parts, a failure repeats fewer.
    _on_kind("prefetch", "--part worker -m 'not overlaps' -k prefetch"),
    _on_kind("worker", "--part worker -m 'not overlaps' -k 'not prefetch'"),
)
_CLUSTER_TESTS: Final = code("tests/cluster/*", "spec_tests/*")
_CLUSTER_PAGES: Final = ("docs/short-lived-logins.md",)
_GO_EXAMPLE: Final = code("conformance/go/*", "spec_tests/*", *_NO_PLUGIN_OR_WORKER)
_MEASURED: Final = "COVERAGE_PARTS=.gate/%/output"

LOWEST_FOLDERS: Final = ("host", "net", "sources", "kube")
"""The folders of tests/unit that `make lowest` runs."""

TEST: Final = ("check", "quick", "spec", "user")
"""The targets of `make test`."""

GATE: Final = (
    Part("check", ALL_BUT_THE_MANUAL),
    Part(
        "workflows",
        (".github/*", ".ci/*", "action.yml", "Makefile"),
        needs=("actionlint", "shellcheck"),
    ),
    # These three run under coverage, so that nothing runs a second time to be measured.
    Part("quick", ALL_BUT_THE_MANUAL, f"coverage-quick {_MEASURED} ONLY='not manual'"),
    Part("spec", code("spec_tests/*"), f"coverage-spec {_MEASURED}"),
    Part("slow", (*ALL_BUT_THE_MANUAL, _FLOORS), f"coverage-slow {_MEASURED} ONLY='not manual'"),
    Part(
        "coverage",
        ALL_BUT_THE_MANUAL,
        f"coverage-report {_MEASURED}",
        after=("quick", "spec", "slow"),
        needs=("kernel-mounts",),
    ),
    Part("user", code()),
    Part("cluster-newest", _CLUSTER_TESTS, follows=_CLUSTER_PAGES),
    Part("cluster-oldest", _CLUSTER_TESTS, follows=_CLUSTER_PAGES),
    Part(
        "cgroup-v2",
        code(),
        needs=("kernel-mounts", "apt-get"),
        not_hosted="it builds its guest on Debian; the runners' own clusters have cgroup v2",
    ),
    Part(
        "tutorial",
        code("tests/tutorial/*"),
        follows=("docs/tutorial.md",),
        needs=("root", "huggingface.co"),
    ),
    # It comes after the other clusters, since only one can run at a time.
    Part(
        "cluster-life",
        _CLUSTER_TESTS,
        follows=(*_CLUSTER_PAGES, "docs/gitops.md", "docs/installing.md", "CHANGELOG.md"),
        background=True,
    ),
    Part("go-edits", _GO_EXAMPLE, needs=("kernel-mounts", "go", "ptrace"), background=True),
    Part("lowest", code(*(f"tests/unit/{name}/*" for name in LOWEST_FOLDERS))),
    Part("newest", ALL_BUT_THE_MANUAL),
    Part("huggingface", code("tests/unit/demo/*")),
    Part("engines", code("tests/engines/*"), needs=("kernel-mounts", "huggingface.co")),
    Part("mutants", code("tests/mutants/*", "spec_tests/*")),
    Part("soak-full", code("tests/soak/*", "!*/test_*.py"), needs=("kernel-mounts",)),
    Part("walk", code()),
    Part("upgrades", code("tests/soak/*", "tests/performance/*"), needs=("kernel-mounts", "git")),
    Part("promises", code("spec_tests/*", *_NO_PLUGIN_OR_WORKER), needs=("kernel-mounts",)),
    # `slow` has run the smaller fleets.
    Part(
        "network",
        code("tests/network/*"),
        """network PYTEST_ARGS="-k '33-nodes or 200-nodes'" """,
    ),
    Part(
        "conformance",
        code("spec_tests/*"),
        "conformance PYTEST_ARGS=--spec-report={output}",
        needs=("kernel-mounts", "commit"),
    ),
    Part(
        "go-reports",
        _GO_EXAMPLE,
        "go-reports REPORTS={output}",
        needs=("kernel-mounts", "go", "ptrace", "commit"),
    ),
    Part(
        "figures",
        code("tests/performance/*", "tools/*"),
        "cluster-down kind-down figures CLUSTER_NAME=gate FIGURES={output}/performance.json",
        needs=("kernel-mounts", "iptables", "aria2c", "commit"),
        not_hosted="a benchmark needs a machine that nobody else uses",
        alone=True,
    ),
    *KIND,
    Part(
        "store-results",
        after=("conformance", "go-reports", "figures", *(part.name for part in KIND)),
        not_hosted="it reads the figures and kind's reports",
        alone=True,
        writes=True,
    ),
    # It comes last, because it also checks the pages that `store-results` has made.
    Part("manual"),
)
BY_NAME: Final = {part.name: part for part in GATE}
GROUPS: Final = {"go-example": ("go-reports", "go-edits")}
"""Names that stand for several parts, as the targets of the same names do."""


def with_prerequisites(names: list[str]) -> list[Part]:
    """Return the named checks and those whose output they read, in running order."""
    wanted = {member for name in names for member in GROUPS.get(name, (name,))}
    for part in reversed(GATE):
        if part.name in wanted:
            wanted.update(part.after)
    return [part for part in GATE if part.name in wanted]


def is_read_later(part: Part) -> bool:
    """Return whether another release check reads this one's output folder."""
    return any(part.name in other.after for other in GATE)


def hosted_jobs() -> list[str]:
    """Return the checks for GitHub's job matrix, except those that run as a prerequisite."""
    hosted = [part for part in GATE if not part.not_hosted]
    included = {name for part in hosted for name in part.after}
    return [part.name for part in hosted if part.name not in included]


if __name__ == "__main__":
    sys.stdout.write(json.dumps(hosted_jobs()) + "\n")
