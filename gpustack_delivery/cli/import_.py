"""`gpustack-delivery import`: copies the trees of an export into a node's cache.

It prints one line per tree, and a second one if the tree is gone by the end. Exit status 0 means
that every tree of the export is intact and in the cache, and 1 that at least one is not. How to
grant a model to a namespace is printed on standard error.

`upload` runs it as `import --upload DIGEST`; see `store.media.uploading`.
"""

import argparse
import sys
from pathlib import Path

import yaml

from gpustack_delivery.api_types.grant import GrantSpec
from gpustack_delivery.cli.locations import add_cache_root
from gpustack_delivery.errors import HostError
from gpustack_delivery.host.linux import KernelDisk, SystemClock
from gpustack_delivery.store.media.importing import Importer
from gpustack_delivery.store.media.reading import read_medium
from gpustack_delivery.store.media.uploading import serve_upload
from gpustack_delivery.store.owner.client import OwnerClient
from gpustack_delivery.store.selecting import published_digests
from gpustack_delivery.store.workers import Workers
from gpustack_delivery.terminal import non_empty, say

EXAMPLES = """  gpustack-delivery import /media/usb
  kubectl exec -i -n gpustack-system daemonset/gpustack-delivery-model-manager -c main -- \\
      gpustack-delivery import - < models.tar
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add_cache_root(parser)
    add("source", type=non_empty, metavar="SOURCE", help="a folder, an archive, or - for stdin")
    add("--upload", action="store_true", help=argparse.SUPPRESS)  # only `upload` passes it


def run(args: argparse.Namespace) -> int:
    """Import the intact trees, and print the result for each tree.

    Raises:
        ConfigurationError: there is no cache or no export, or the archive ends too early.
        HostError: the cache or the export cannot be used.
    """
    path = Path(args.cache_root)
    disk = KernelDisk()
    published_digests(path)  # raises unless it is a cache of this layout
    owner = OwnerClient(path)
    importer = Importer(owner.root, Workers(disk, SystemClock()), owner.ask)
    if args.upload:
        return serve_upload(importer, args.source, sys.stdin.fileno(), say)
    problems: list[str | None] = []
    imported: list[str] = []

    def report(digest: str, problem: str | None) -> None:
        problems.append(problem)
        if not problem:
            imported.append(digest)
        if problem:
            say(f"{digest}: not imported, {problem}")
        elif digest in importer.repairs:
            say(f"{digest}: imported, replacing a damaged copy")
        else:
            say(f"{digest}: imported")

    try:
        with read_medium(args.source) as medium:
            importer.run(medium, report)
    except OSError as error:
        message = f"the import of {args.source} has failed: {error.strerror or error}"
        raise HostError(message) from error
    if imported:
        sys.stderr.write(_how_to_grant(imported[0]))
    return 1 if any(problems) else 0


def _how_to_grant(digest: str) -> str:
    grant = yaml.safe_dump(GrantSpec("NAMESPACE", digest).to_object(), sort_keys=False)
    return (
        "An import opens a model to no namespace. For each model, and each namespace that is to "
        "mount it by its expectedDigest, apply a ModelGrant like this one with kubectl:\n\n" + grant
    )
