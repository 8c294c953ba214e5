"""Runs `fast_hub.go`, a hub that sends gigabytes per second, which one Python process cannot."""

import json
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.performance.contenders import HubRepository

COMPILER: Final = "go"


@contextmanager
def serve(
    folder: Path, shards: int, shard_bytes: int, flags: Mapping[str, object]
) -> Iterator[HubRepository]:
    """Serve a model of random bytes during the block, on this network namespace's loopback.

    Args:
        folder: gets the hub's program and its certificate.
        flags: further flags of the program.
    """
    flags = {"shards": shards, "shard-bytes": shard_bytes, **flags}
    command = [_build(folder), *(f"-{name}={value}" for name, value in flags.items())]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as hub:  # noqa: S603 - our own program
        assert hub.stdout is not None
        found = json.loads(hub.stdout.readline())
        ca_file = folder / "hub-ca.pem"
        ca_file.write_text(found["ca"], "ascii")
        files = {path: (shard_bytes, sha256) for path, sha256 in found["files"].items()}
        yield HubRepository(found["repository"], found["url"], found["commit"], ca_file, files)


def _build(folder: Path) -> str:
    program, source = folder / "fast_hub", Path(__file__).with_suffix(".go")
    subprocess.run([COMPILER, "build", "-o", program, source], check=True)  # noqa: S603 - our own source
    return str(program)
