"""Conformance levels: each rule belongs to one, and an implementation may claim any of them.

A level lists prefixes of rule identifiers; the longest matching prefix wins.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Level:
    """What a conformance level guarantees, and the prefixes of its rules."""

    promise: str
    rules: tuple[str, ...]
    real_seconds: int = 10
    """The `--real-seconds` with which all its tests run in real time."""


def _numbered(prefix: str, *numbers: int) -> tuple[str, ...]:
    return tuple(f"{prefix}{number:02}" for number in numbers)


LEVELS: Final[Mapping[str, Level]] = {
    "core": Level(
        "only authorized Pods mount, and only complete, verified weights",
        (
            "NS-AUT-",
            *_numbered("NS-MNT-", 3, 4, 5),
            *_numbered("NS-DL-", 1, 2, 3, 4, 10, 16, 19, 20, 21, 22, 23),
            *_numbered("NS-FR-", 2, 3, 4, 7, 8),
            *_numbered("NS-REF-", 3, 4, 7),
            *_numbered("NS-RES-", 7, 13),
            "NS-MET-01",
        ),
        real_seconds=61,
    ),
    "downloads": Level(
        "downloads resume, back off, keep to their limits and use the configured proxy",
        ("NS-DL-", "NS-FR-", "NS-REQ-05", *_numbered("NS-RES-", 22, 23)),
        real_seconds=3601,
    ),
    "capacity": Level(
        "a disk never overflows, and nothing in use is collected",
        (
            *_numbered("NS-DL-", 6, 7, 8, 9),
            "NS-FR-05",
            "NS-GC-",
            *_numbered("NS-REF-", 2, 6),
            *_numbered("NS-RES-", 5, 6, 24, 25),
            "NS-MET-06",
            "NS-REQ-03",
            "OP-CAP-",
        ),
        real_seconds=82800,
    ),
    "reporting": Level(
        "status and metrics say what is on the node, and cost little",
        ("NS-RES-", "NS-MET-", "NS-REF-"),
        real_seconds=7200,
    ),
    "artifacts": Level(
        "a revision becomes one commit and one digest, and stays so", ("AR-",), real_seconds=86400
    ),
    "configuration": Level(
        "every node has its configuration, and status writes are authorized",
        ("NS-OWN-", *_numbered("NS-RES-", 1, 2, 3), "NS-REQ-", "OP-"),
        real_seconds=1920,
    ),
    "consumers": Level(
        "ModelDeployments and Instances get the volume, on nodes that hold the weights",
        ("SC-", "NS-MNT-", *_numbered("NS-REQ-", 2, 4)),
    ),
    "prefetch": Level(
        "weights are on nodes before a Pod asks, within a budget", ("MP-",), real_seconds=5401
    ),
    "peer-sync": Level("nodes hand weights to each other", ("PS-", "NS-DL-05"), real_seconds=595),
    "public-api": Level(
        "the aggregated API serves the resources and live progress",
        ("VW-", "NS-MET-09", "NS-OWN-09", "OP-SET-01"),
    ),
}
"""The levels, in a sensible order to implement them."""


_OF_THE_PLUGIN: Final = {"core", "downloads", "capacity", "reporting", "peer-sync"}


def requires(level: str, what: str) -> bool:
    """Return whether an implementation needs a program or a feature to meet a level."""
    program = "model-manager" if level in _OF_THE_PLUGIN else "worker"
    needed = {program, level}
    if level == "public-api":
        needed.add("progress")
    return what in needed


def not_claimed(level: str) -> str:
    """Return the skip reason for a test whose level the manifest does not claim."""
    return f"the level {level} is not claimed"


def level_of(rule: str) -> str:
    """Return the level of a rule, or "" if it has none."""
    matches = (
        (len(start), name)
        for name, level in LEVELS.items()
        for start in level.rules
        if rule.startswith(start)
    )
    return max(matches, default=(0, ""))[1]
