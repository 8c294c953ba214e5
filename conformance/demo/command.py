"""Runs the `demo` command.

The exit status is 0 if all checks pass, 1 if one fails, and 2 for an unusable model folder.
"""

from __future__ import annotations

import argparse
import json
import logging
import sys
from io import TextIOWrapper
from pathlib import Path

from rich.console import Console

from conformance.demo.cluster import DemoCluster
from conformance.demo.model import open_folder, packaged_model
from conformance.demo.screen import Screen
from conformance.demo.steps import REPOSITORY, run_steps
from gpustack_delivery.adapters.shutdown import interruptible


def run(args: argparse.Namespace) -> int:
    """Run the demo; return 0 if all its checks pass."""
    folder = open_folder(Path(args.model_dir) if args.model_dir else packaged_model())
    # Log lines would break up the progress display.
    logging.getLogger("gpustack_delivery").setLevel(logging.CRITICAL)
    if isinstance(sys.stdout, TextIOWrapper):
        # A terminal that cannot encode the marks and bars gets question marks.
        sys.stdout.reconfigure(errors="replace")
    console = Console(highlight=False)
    with interruptible(), DemoCluster() as demo:
        screen = Screen(console)
        outcome = run_steps(demo, folder, screen)
        try:
            if args.stay:
                _print_usage(demo, screen)
            if args.json:
                console.file.write(json.dumps(outcome.to_wire()) + "\n")
            console.file.flush()
            if args.stay:
                demo.stay()
        except KeyboardInterrupt:
            if not args.stay:
                raise
    return 0 if outcome.ok else 1


def _print_usage(demo: DemoCluster, screen: Screen) -> None:
    """Print how to use the cluster that `--stay` keeps."""
    screen.heading("The cluster stays until Ctrl-C; in another terminal")
    screen.say(f"export KUBECONFIG={demo.cluster.kubeconfig()}")
    screen.say("kubectl get mart,nms,pods -A")
    screen.say(f"{REPOSITORY} is what its Hugging Face and its ModelScope have")
    screen.say("READY and DOWNLOADING of `kubectl get mart` may be half a minute old")
