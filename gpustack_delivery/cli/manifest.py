"""`gpustack-delivery manifest`: computes the manifest of a folder or a repository revision.

It prints the manifest's digest, its number of files and its size. An administrator uses it to write
an `expectedDigest` without trusting the hub, or to compare a folder with an artifact's digest.
"""

import argparse
from pathlib import Path
from typing import Final

from gpustack_delivery.cli.revisions import (
    add_source_arguments,
    hub_kind,
    is_folder,
    list_revision,
    patterns_of,
    print_manifest,
    select,
    warn,
    warn_of_weights,
)
from gpustack_delivery.host.paths import exists
from gpustack_delivery.sources.checksums import SUMS
from gpustack_delivery.sources.folder_checks import doubts
from gpustack_delivery.sources.folders import list_folder, read_folder
from gpustack_delivery.terminal import add_output_argument, non_empty, progress_bar

EXAMPLES: Final = """\
  gpustack-delivery manifest Qwen/Qwen2.5-0.5B-Instruct@main  # a revision on the hub
  gpustack-delivery manifest ./model --ignore '*.md'          # a local directory
  gpustack-delivery manifest -q ./model                       # the digest alone
  gpustack-delivery manifest s3://models/ranker/v3 --endpoint lake=https://s3.example
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add(
        "source",
        type=non_empty,
        metavar="DIR | REPOSITORY[@REVISION]",
        help="a folder, a hub's repository (what follows the first @ is the revision), "
        "s3://BUCKET/PREFIX, the URL of a folder in Azure Blob Storage, or oci://REGISTRY/PATH:TAG",
    )
    add_source_arguments(parser)
    add("--lines", action="store_true", help="print the canonical manifest first")
    add("-q", "--quiet", action="store_true", help="print the digest alone")
    add_output_argument(parser)


def run(args: argparse.Namespace) -> int:
    """Print the manifest's digest, file count and size."""
    if is_folder(args):
        folder = Path(args.source)
        kind = hub_kind(args)
        patterns = patterns_of(args)
        with progress_bar("hashing") as show_progress:
            entries = tuple(read_folder(folder, patterns, kind, on_progress=show_progress))
        manifest = select(args, entries, list_folder(folder, kind, patterns))
        warn_of_weights(args, entries, lambda entry: (folder / entry.path).read_bytes())
        for doubt in doubts(folder, [entry.path for entry in entries], kind):
            warn(doubt)
        if exists(folder / SUMS):
            warn("this is the digest at a hub: for a bucket or a registry, pass its URL instead")
    else:
        revision = list_revision(args, folders=True)
        manifest = select(args, revision.entries, revision.paths)
    print_manifest(manifest, args, lines=args.lines)
    return 0
