"""The parts of `make test` and `make gate`. Each is a target of the Makefile."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Part:
    """A target, and what it cannot start without, by the names of `spec_tests.needs`."""

    target: str
    needs: tuple[str, ...] = ()


TEST: Final = (Part("check"), Part("quick"), Part("spec"), Part("user"))
GATE: Final = (
    *TEST,
    Part("slow"),
    Part("cluster-newest"),
    Part("cluster-oldest"),
    Part("lowest"),
    Part("newest"),
    Part("huggingface"),
    Part("mutants"),
    Part("soak-full", ("kernel-mounts",)),
    Part("upgrades", ("kernel-mounts", "git")),
    Part("promises", ("kernel-mounts",)),
    Part("go-example", ("kernel-mounts", "go", "ptrace")),
    Part("cluster-life"),
    Part("bench-far", ("kernel-mounts", "aria2c")),
)
