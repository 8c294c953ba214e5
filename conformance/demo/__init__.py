"""The `demo` command: delivers a real model to Pods on the embedded cluster.

`command` is imported late, so that `--help` works without the extra `demo`.
"""

from __future__ import annotations

import argparse
from typing import Final

from gpustack_delivery.commands import import_command
from gpustack_delivery.terminal import non_empty

EXAMPLES: Final = """\
  gpustack-delivery demo                         # all-MiniLM-L6-v2, 87 MB
  gpustack-delivery demo --model-dir ~/my-model  # any folder, such as a Hugging Face snapshot
  gpustack-delivery demo --stay                  # and leave the cluster to kubectl
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    parser.add_argument(
        "--model-dir",
        type=non_empty,
        metavar="DIR",
        help="the folder to serve as the model's repository, such as a Hugging Face snapshot; "
        "by default the packaged all-MiniLM-L6-v2",
    )
    parser.add_argument(
        "--json", action="store_true", help="end with one JSON object that holds the outcome"
    )
    parser.add_argument(
        "--stay", action="store_true", help="keep the cluster for kubectl, until Ctrl-C"
    )


def run(args: argparse.Namespace) -> int:
    """Run the demo; return 0 if all its checks pass."""
    return import_command("conformance.demo.command").run(args)
