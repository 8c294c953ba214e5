"""Benchmarks delivery from MinIO over a limited link against S3 clients that verify no SHA-256."""

import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.patterns import FileSelection
from gpustack_delivery.api_types.sources.buckets import ACCESS_KEY
from gpustack_delivery.net.http import Http
from gpustack_delivery.sources.buckets.client import Buckets
from tests import servers
from tests.performance.bench import OURS, Bench
from tests.performance.contenders import HubRepository, timed_download
from tests.performance.downloads import empty
from tests.performance.links import links
from tests.performance.rows import MeasuredRow, Row
from tests.performance.scenarios import Scenario
from tests.performance.testbed import ServedModel, Testbed, start_testbed

_LINK_BITS_PER_SECOND: Final = 400_000_000
_MODEL: Final = Scenario("4 files of 128 MiB from MinIO", 4, 128 << 20, tls=False)
_SOURCE: Final = {
    "s3": {"endpoint": "lake", "bucket": "bench", "prefix": "model", "secretRef": {"name": "keys"}}
}
_CLIENTS: Final = {
    "s5cmd": ("s5cmd", "cp", "s3://bench/model/*"),
    "rclone": ("rclone", "copy", "-q", "--ignore-checksum", "lake:bench/model"),
}
PROGRAMS: Final = ("minio", *_CLIENTS)


def from_minio(bench: Bench) -> list[MeasuredRow]:
    """Compare the plugin's download time with that of s5cmd and rclone over the same link."""
    if not bench.other_tools:
        return []
    clients = [name for name in _CLIENTS if shutil.which(name)]
    if missing := [name for name in PROGRAMS if not shutil.which(name)]:
        bench.not_run(f"not installed: {', '.join(missing)}")
    if "minio" in missing or not clients:
        return []
    with (
        bench.scratch() as folder,
        start_testbed(bench.build, networks=folder) as testbed,
        links(folder, [testbed.plugin.node.name], _LINK_BITS_PER_SECOND) as network,
        servers.minio(folder / "minio") as minio,
    ):
        model = publish(testbed, minio, _MODEL, folder / "source", bench.scale)
        inside = (*network.inside(testbed.plugin.node.name), *environment(minio, folder))
        runs: dict[str, Callable[[], float]] = {
            name: partial(download, (*inside, *_CLIENTS[name]), model, folder) for name in clients
        }
        runs[OURS] = lambda: testbed.plugin.deliver(model).seconds
        least = model.source.size_bytes * 8 / _LINK_BITS_PER_SECOND
        seconds = bench.compare("bucket", runs, links_seconds=least)
    rows = (Row(_MODEL.name, "s", name) for name in clients)
    return [row.compare(seconds[OURS], seconds[row.peer]) for row in rows]


def publish(
    testbed: Testbed, minio: servers.S3Server, scenario: Scenario, folder: Path, scale: float
) -> ServedModel:
    """Upload a model, and resolve an artifact of it as the worker would."""
    files = scenario.build(folder, scale)
    minio.publish("bench", "model", {path: (folder / path).read_bytes() for path in files})
    named = {"s3Endpoints": minio.entry}
    testbed.world.stand_in.reconfigure(
        testbed.plugin.node.name, lambda spec: spec["hub"].update(named)
    )
    repository, key = "lake/bench/model", ACCESS_KEY.read(servers.KEYS, "")
    with closing(Http(environment={})) as http:
        hub = Buckets(minio.entry, http)
        commit = hub.resolve(repository, "", key)
        digest = Manifest.of(hub.list_tree(repository, commit, key, FileSelection())).digest
    artifact = testbed.artifact("model", _SOURCE, digest)
    testbed.world.stand_in.resolve(artifact, commit)
    source = HubRepository(repository, minio.url, commit, None, files)
    return ServedModel(artifact, source, servers.KEYS)


def environment(minio: servers.S3Server, folder: Path) -> Sequence[str]:
    """Return a command prefix that points a client at MinIO, and at nothing else."""
    variables = servers.rclone(minio, folder) | servers.KEYS
    variables |= {"S3_ENDPOINT_URL": minio.url, "AWS_REGION": servers.REGION}
    variables |= {"AWS_EC2_METADATA_DISABLED": "true", "PATH": os.environ["PATH"]}
    return ("env", "-i", *(f"{name}={value}" for name, value in variables.items()))


def download(command: Sequence[str], model: ServedModel, folder: Path) -> float:
    """Run a download command with an empty destination folder appended, and return its seconds."""
    with empty(folder / "destination") as destination:
        return timed_download(model.source, [*command, f"{destination}/"]).seconds
