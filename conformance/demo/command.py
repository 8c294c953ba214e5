"""Runs the `demo` command.

The exit status is 0 if all checks pass, 1 if one fails or the model cannot be had, 2 for wrong
input, and 130 after Ctrl-C.
"""

import argparse
import json
import logging
import os
import sys
from contextlib import ExitStack
from io import TextIOWrapper
from pathlib import Path
from tempfile import TemporaryDirectory

from rich.console import Console

from conformance.demo import DEFAULT_ALLOW, DEFAULT_REPOSITORY
from conformance.demo.cluster import NODES, DemoCluster
from conformance.demo.disk import choose_folder
from conformance.demo.model import (
    EMULATED_REPOSITORY,
    Model,
    RemoteHub,
    Selection,
    open_folder,
    open_repository,
)
from conformance.demo.process import interruptible, read_proxies
from conformance.demo.screen import Screen
from conformance.demo.steps import run_steps
from conformance.demo.weights import generate_model
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.errors import SourceError, as_host_error


def run(args: argparse.Namespace) -> int:
    """Run the demo; return 0 if all its checks pass."""
    if isinstance(sys.stdout, TextIOWrapper):
        # A terminal that cannot encode the marks and bars gets question marks.
        sys.stdout.reconfigure(errors="replace")
    screen = Screen(Console(highlight=False))
    try:
        with interruptible(), ExitStack() as exits:
            log = logging.getLogger("gpustack_delivery")
            exits.callback(log.setLevel, log.level)
            log.setLevel(logging.CRITICAL)  # its lines would break up the progress display
            model = _choose_model(args, screen, exits)
            parent = choose_folder(len(NODES) * model.manifest.size_bytes)
            return _deliver(args, exits.enter_context(DemoCluster(parent)), model, screen)
    except KeyboardInterrupt:
        sys.stderr.write("gpustack-delivery demo: interrupted; what it had stored is removed\n")
        raise


def _choose_model(args: argparse.Namespace, screen: Screen, exits: ExitStack) -> Model:
    patterns = Patterns(tuple(args.allow), tuple(args.ignore))
    if args.model_dir:
        return open_folder(Path(args.model_dir), patterns)
    if args.generated:
        return _generated_model(patterns, exits)
    if not args.repository:
        patterns = Patterns(patterns.allow or DEFAULT_ALLOW, patterns.ignore)
    selection = Selection.parse(args.repository or DEFAULT_REPOSITORY, patterns)
    hub = RemoteHub.of_environment(os.environ)
    # The worker and the plugins are threads of this process, and read its environment.
    os.environ.update(read_proxies(os.environ))
    try:
        with screen.waiting(f"asking {hub.endpoint} for {selection}"):
            return open_repository(selection, hub)
    except SourceError as error:
        if error.answered:
            raise
        # No fallback for a named repository: a script would not notice the substitution.
        if args.repository:
            advice = "check HTTPS_PROXY, SSL_CERT_FILE and HF_ENDPOINT, or try --generated"
            raise SourceError(error.reason, f"{error}: {advice}") from None
        screen.warn(f"{error}: going on with a generated model on an emulated hub")
    return _generated_model(Patterns(), exits)


def _generated_model(patterns: Patterns, exits: ExitStack) -> Model:
    with as_host_error("the generated model cannot be written below TMPDIR"):
        folder = Path(exits.enter_context(TemporaryDirectory(prefix="demo-model-")))
        generate_model(folder)
    return open_folder(folder, patterns)


def _deliver(args: argparse.Namespace, demo: DemoCluster, model: Model, screen: Screen) -> int:
    outcome = run_steps(demo, model, screen)
    try:
        if args.stay:
            _print_usage(demo, model, screen)
        if args.json:
            sys.stdout.write(json.dumps(outcome.to_wire()) + "\n")
        sys.stdout.flush()
        if args.stay:
            demo.stay()
    except KeyboardInterrupt:
        if not args.stay:
            raise
    return 0 if outcome.ok else 1


def _print_usage(demo: DemoCluster, model: Model, screen: Screen) -> None:
    """Print how to use the cluster that `--stay` keeps."""
    screen.heading("The cluster stays until Ctrl-C; in another terminal")
    screen.say(f"export KUBECONFIG={demo.cluster.kubeconfig()}")
    screen.say("kubectl get mart,nms,pods -A")
    if isinstance(model.origin, Path):
        screen.say(f"{EMULATED_REPOSITORY} is what its Hugging Face and its ModelScope have")
    screen.say("READY and DOWNLOADING of `kubectl get mart` may be half a minute old")
