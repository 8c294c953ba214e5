"""`gpustack-delivery export`: copies published trees to a folder, a tar archive or a pipe."""

import argparse
import sys
from pathlib import Path

from gpustack_delivery.cli.locations import add_cache_root
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.errors import ConfigurationError, HostError
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.store.media.exporting import TreeRemovedError, export_tree
from gpustack_delivery.store.media.format import write_medium
from gpustack_delivery.store.selecting import select_digests
from gpustack_delivery.terminal import non_empty

EXAMPLES = """  gpustack-delivery export /media/usb sha256:4f1c…
  kubectl exec -n gpustack-system daemonset/gpustack-delivery-model-manager -c main -- \\
      gpustack-delivery export - > models.tar.new && mv models.tar.new models.tar
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add_cache_root(parser)
    add("target", type=non_empty, metavar="TARGET", help="a folder, NAME.tar, or - for stdout")
    every = "a model's sha256:… digest (default: all)"
    add("digest", nargs="*", default=[], metavar="DIGEST", help=every)


def run(args: argparse.Namespace) -> int:
    """Export the trees, and print a line for each on standard error.

    Raises:
        ConfigurationError: there is no such cache or no such tree.
        HostError: a tree is damaged, or the export cannot be written.
    """
    root = Path(args.cache_root)
    digests = select_digests(root, args.digest)
    if not digests:
        raise ConfigurationError(f"nothing is published in {root}")
    hashing = Hashing()
    try:
        with write_medium(args.target) as medium:
            for digest in digests:
                try:
                    manifest = export_tree(root, digest, medium, hashing)
                    sys.stderr.write(f"exported {digest}, {format_size(manifest.size_bytes)}\n")
                except TreeRemovedError as error:
                    if args.digest:
                        raise
                    sys.stderr.write(f"skipped: {error}\n")
    except BrokenPipeError:
        raise
    except OSError as error:
        raise HostError(
            f"the export to {args.target} has failed: {error.strerror or error}"
        ) from error
    return 0
