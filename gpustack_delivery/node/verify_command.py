"""`gpustack-delivery verify`: hashes published trees again and names every file that is wrong.

One line per defect on standard output and a summary at the end; nothing is changed. Exit status 0
means that every tree is intact, 1 that one is not, 2 that there was nothing to look at.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Final

from gpustack_delivery.adapters.hashing import Hashing
from gpustack_delivery.decisions.reporting import amount
from gpustack_delivery.node.locations import add_cache_root
from gpustack_delivery.node.verifying import Shared, TreeReport, examine, select_digests
from gpustack_delivery.terminal import Progress, add_output_argument, say, write_data
from gpustack_delivery.vocabulary.resources import Json

EXAMPLES: Final = """\
  gpustack-delivery verify                 # all trees of this node's cache
  gpustack-delivery verify sha256:4f1c… -o json
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add_cache_root(parser)
    add_output_argument(parser)
    parser.add_argument(
        "digest", nargs="*", metavar="DIGEST", help="sha256:… of a tree (default: all of them)"
    )


def run(args: argparse.Namespace) -> int:
    """Examine the trees asked for and print what is found.

    Raises:
        ConfigurationFault: the cache cannot be read, or a digest is malformed or is not published.
    """
    root = Path(args.cache_root)
    hashing = Hashing()
    findings, shared = [], Shared()
    for digest in select_digests(root, args.digest):
        with Progress(f"hashing {digest[:15]}…") as progress:
            finding = examine(root, digest, hashing, shared, progress.show)
        if finding is not None:  # or it was collected while it was read
            findings.append(finding)
            if not args.output:
                _print(finding)
    damaged = sum(bool(finding.damages) for finding in findings)
    if args.output:
        write_data([_to_wire(finding) for finding in findings], args.output)
        return 1 if damaged else 0
    files, size = sum(f.file_count for f in findings), sum(f.size_bytes for f in findings)
    sums = f"{_counted(len(findings), 'tree')}, {_counted(files, 'file')}, {amount(size)}"
    say(f"{sums}: {damaged} damaged")
    return 1 if damaged else 0


def _to_wire(finding: TreeReport) -> Json:
    return {
        "digest": finding.digest,
        "fileCount": finding.file_count,
        "sizeBytes": finding.size_bytes,
        "damages": [{"path": damage.path, "what": damage.what} for damage in finding.damages],
    }


def _print(finding: TreeReport) -> None:
    for damage in finding.damages:
        # repr(), because a name may contain terminal escape sequences.
        place = f"{damage.path!r}: " if damage.path else ""
        say(f"{finding.digest}: {place}{damage.what}")


def _counted(number: int, thing: str) -> str:
    return f"{number} {thing}{'' if number == 1 else 's'}"
