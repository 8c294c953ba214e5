"""The flags and the connection that `upload`, `warm` and `remove` share."""

import argparse
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager

from gpustack_delivery.cli.cluster_flags import kubeconfig_of, open_cluster
from gpustack_delivery.errors import DeliveryError, KubeError
from gpustack_delivery.kube.kubeconfig import select_context
from gpustack_delivery.ports import Kube
from gpustack_delivery.terminal import one_line


def add_dry_run(parser: argparse.ArgumentParser, text: str) -> None:
    """Declare `--dry-run`, also in kubectl's spelling."""
    parser.add_argument("--dry-run", action="store_true", help=text)
    parser.add_argument(
        "--dry-run=client", dest="dry_run", action="store_true", help=argparse.SUPPRESS
    )


@contextmanager
def session(args: argparse.Namespace) -> Iterator[tuple[Kube, str]]:
    """Yield a client and the namespace. A refusal ends the command in the API server's words.

    `args.context` becomes the context's name, so that a `kubectl config use-context` in another
    terminal cannot send the rest of the command to another cluster.
    """
    if kubeconfig := kubeconfig_of(args):
        args.context = select_context(kubeconfig, args.context).content["current-context"]
    kube, namespace = open_cluster(args)
    with closing(kube):
        try:
            yield kube, namespace
        except KubeError as error:
            raise DeliveryError(error.detail or str(error)) from None


def note(text: str) -> None:
    """Print a line on standard error, which leaves standard output to the command's result."""
    sys.stderr.write(f"{one_line(text)}\n")
