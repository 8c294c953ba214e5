"""`gpustack-delivery checksums`: prints the SHA256SUMS that a bucket's folder needs.

It prints nothing until every file is hashed, so a failure leaves no half-written list.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Final

from gpustack_delivery.cli.source_urls import UrlSource, read_ca_file, read_source_url
from gpustack_delivery.decisions.addresses import unserved_fault
from gpustack_delivery.errors import ConfigurationFault, HostFault, as_host_fault
from gpustack_delivery.net.http import Http
from gpustack_delivery.net.slow_servers import SlowServers
from gpustack_delivery.sources.checksums import CHECKSUM_FILES, write_checksums
from gpustack_delivery.sources.folder_checks import check_folder
from gpustack_delivery.sources.folders import list_folder, read_pointer
from gpustack_delivery.sources.s3 import Buckets
from gpustack_delivery.terminal import Progress, non_empty
from gpustack_delivery.vocabulary.manifest import Manifest, ManifestEntry
from gpustack_delivery.vocabulary.sources import HubKind

_FILES_AT_ONCE: Final = 8
_CHUNK_BYTES: Final = 1 << 20

EXAMPLES: Final = """\
  gpustack-delivery checksums ./ranker > ranker/SHA256SUMS   # before the upload
  gpustack-delivery checksums s3://models/ranker/v3 --endpoint https://s3.example > SHA256SUMS
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add(
        "source",
        type=non_empty,
        metavar="DIR | s3://BUCKET/PREFIX",
        help="a folder, or a bucket's, which is read once with $AWS_ACCESS_KEY_ID and "
        "$AWS_SECRET_ACCESS_KEY",
    )
    add(
        "--endpoint",
        default="",
        metavar="'URL [region=R]'",
        help="the bucket's server; default: $AWS_ENDPOINT_URL and $AWS_REGION",
    )
    add("--ca-file", default="", metavar="FILE", help="trust these CA certificates too (PEM)")


def run(args: argparse.Namespace) -> int:
    """Print a line for each file."""
    found = read_source_url(args.source, args.endpoint, os.environ)
    if found is None and "://" in args.source and (fault := unserved_fault(args.source)):
        raise ConfigurationFault(f"the source {fault}")
    if found is None and (args.endpoint or args.ca_file):
        flag = "--endpoint" if args.endpoint else "--ca-file"
        raise ConfigurationFault(f"{flag} is for s3://BUCKET/PREFIX, not for a folder")
    if found is None:
        digests = _of_folder(Path(args.source))
    elif found.source.hub is HubKind.S3:
        digests = _of_bucket(found, read_ca_file(args.ca_file))
    else:
        raise ConfigurationFault(f"{args.source!r} needs no checksums: a registry has them")
    if not digests:
        raise ConfigurationFault(f"{args.source!r} holds no file")
    sys.stdout.buffer.write(write_checksums(digests).encode())
    return 0


def _of_folder(folder: Path) -> dict[str, str]:
    if not os.path.isdir(folder):  # noqa: PTH112 - never raises
        raise ConfigurationFault(f"{str(folder)!r} is neither a folder nor s3://BUCKET/PREFIX")
    with as_host_fault(f"{str(folder)!r} cannot be read"):
        check_folder(folder)
    paths = [path for path in list_folder(folder, HubKind.S3) if path not in CHECKSUM_FILES]
    total_bytes = 0
    for path in paths:
        with as_host_fault(f"{path!r} cannot be read"):
            if not (folder / path).is_file():
                raise ConfigurationFault(f"{path!r} is neither a file nor a link to one")
            if read_pointer(folder / path):
                raise ConfigurationFault(f"{path!r} is only a Git LFS pointer: run `git lfs pull`")
            total_bytes += (folder / path).stat().st_size

    def read(path: str) -> Iterator[bytes]:
        with as_host_fault(f"{path!r} cannot be read"), (folder / path).open("rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                yield chunk

    return _hash_all(paths, total_bytes, read)


def _of_bucket(found: UrlSource, ca_pem: str) -> dict[str, str]:
    with closing(Http(ca_pem=ca_pem, slow_servers=SlowServers(patient=True))) as http:
        bucket = Buckets(found.access.s3_endpoints, http).open(found.source.repository, found.token)
        objects = bucket.objects(lambda _path: True)
        paths = objects.keys() - CHECKSUM_FILES
        total_bytes = sum(objects[path].size_bytes for path in paths)
        digests = _hash_all(paths, total_bytes, lambda path: bucket.read(path, objects[path]))
        if bucket.objects(lambda _path: True) != objects:
            raise HostFault("the folder changed while it was read; wait until its upload has ended")
    return digests


def _hash_all(
    paths: Collection[str], total_bytes: int, read: Callable[[str], Iterable[bytes | memoryview]]
) -> dict[str, str]:
    Manifest.of(ManifestEntry(path, 0, f"sha256:{0:064}") for path in paths)  # checks the names
    lock, ended, done_bytes = threading.Lock(), threading.Event(), 0

    def hash_one(path: str) -> str:
        nonlocal done_bytes
        hasher = hashlib.sha256()
        for chunk in read(path):
            if ended.is_set():
                break
            hasher.update(chunk)
            with lock:
                done_bytes += len(chunk)
                progress.show(done_bytes, total_bytes)
        return hasher.hexdigest()

    pool = ThreadPoolExecutor(_FILES_AT_ONCE)
    with Progress("hashing") as progress:
        try:
            return dict(zip(paths, pool.map(hash_one, paths), strict=True))
        finally:
            ended.set()
            pool.shutdown(cancel_futures=True)
