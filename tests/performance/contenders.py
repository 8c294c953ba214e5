"""The download clients that the plugin is compared with, each run as a subprocess.

`snapshot_download` times itself without its imports; the others are timed from start to end, which
costs them a few milliseconds. All of them write to the same kind of filesystem as the plugin, read
from the same server, and start with an empty destination.
"""

import hashlib
import json
import os
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import quote

from tests.performance import free_memory
from tests.performance.rows import ARIA2, CURL, PIPELINE, SNAPSHOT

_HASHED_BYTES: Final = 128 << 20
# A Metalink states the size, for which aria2 would otherwise ask a server. The URL is not opened.
_METALINK: Final = """<metalink xmlns="urn:ietf:params:xml:ns:metalink">
  <file name="sample">
    <size>{size}</size>
    <hash type="sha-256">{sha256}</hash>
    <url>http://127.0.0.1:0/sample</url>
  </file>
</metalink>
"""


@dataclass(frozen=True, slots=True)
class HubRepository:
    """A repository on the emulated hub; `files` maps each path to its size and SHA-256.

    `ca_file` is None for plain HTTP.
    """

    repository: str
    url: str
    commit: str
    ca_file: Path | None
    files: dict[str, tuple[int, str]]

    @property
    def size_bytes(self) -> int:
        return sum(size for size, _ in self.files.values())

    def file_url(self, path: str) -> str:
        return f"{self.url}/{self.repository}/resolve/{self.commit}/{quote(path)}"


@dataclass(frozen=True, slots=True)
class DeliveryRun:
    """One model download's wall time and CPU time. The other values are 0 if not measured."""

    seconds: float
    cpu_seconds: float
    peak_mib: float = 0.0
    hub_cpu_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Contender:
    """A download client.

    Args:
        needs: required programs; the client is skipped if one is missing.
        one_file: whether it supports only single-file repositories.
    """

    name: str
    deliver: Callable[[HubRepository, Path], DeliveryRun]
    needs: Sequence[str] = ()
    one_file: bool = False

    @property
    def missing(self) -> list[str]:
        """Return the required programs that are not installed."""
        return [program for program in self.needs if shutil.which(program) is None]


def timed(command: Sequence[str]) -> DeliveryRun:
    """Run a command and measure its wall and CPU time."""
    started, spent = time.monotonic(), _children_cpu()
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)  # noqa: S603 - fixed programs
    return DeliveryRun(time.monotonic() - started, _children_cpu() - spent)


def timed_download(source: HubRepository, command: Sequence[str]) -> DeliveryRun:
    """Run a command that writes a repository's files, and measure it."""
    free_memory.touch(source.size_bytes)
    return timed(command)


def aria2_command(source: HubRepository, destination: Path, *, verify: bool) -> list[str]:
    """Return the aria2c command that downloads all files with 8 connections each."""
    listing = destination / "list"
    lines = []
    for path, (_, sha256) in source.files.items():
        lines += [source.file_url(path), f"  out={path}"]
        lines += [f"  checksum=sha-256={sha256}"] if verify else []
    listing.write_text("\n".join(lines))
    command = ["aria2c", "-q", "-x8", "-s8", "-j8", "--file-allocation=falloc", "-i", str(listing)]
    if source.ca_file is not None:
        command.append(f"--ca-certificate={source.ca_file}")
    return [*command, "-d", str(destination)]


def aria2_hashed_bytes_per_second(folder: Path) -> float:
    """Measure how fast aria2 verifies a file, which it does up to four times slower than Python."""
    content = bytes(_HASHED_BYTES)
    (folder / "sample").write_bytes(content)
    sha256 = hashlib.sha256(content).hexdigest()
    metalink = folder / "sample.meta4"
    metalink.write_text(_METALINK.format(size=len(content), sha256=sha256), "ascii")
    command = ["aria2c", "-q", "--check-integrity", "--hash-check-only", f"--dir={folder}"]
    command.append(f"--metalink-file={metalink}")
    seconds = min(timed(command).seconds for _ in range(3))
    return len(content) / seconds


def snapshot(
    source: HubRepository,
    destination: Path,
    inside: Sequence[str] = (),
    xet: Mapping[str, str] | None = None,
) -> DeliveryRun:
    """Download with `snapshot_download`.

    Args:
        inside: command prefix for running in a node's network namespace.
        xet: the variables that configure hf_xet, or None to download without it.
    """
    module = "tests.performance.snapshot"
    command = [*inside, sys.executable, "-m", module, source.repository, source.url]
    # The caller's own token and tuning of these libraries stay out of it.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
    environment["HF_HOME"] = str(destination / "home")
    environment |= {"HF_HUB_DISABLE_XET": "1"} if xet is None else xet
    if source.ca_file is not None:
        environment["SSL_CERT_FILE"] = str(source.ca_file)
    done = subprocess.run(  # noqa: S603 - our own module
        [*command, source.commit, str(destination), str(source.size_bytes)],
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        env=environment,
    )
    return DeliveryRun(**json.loads(done.stdout.splitlines()[-1]))


def _children_cpu() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _aria2(source: HubRepository, destination: Path) -> DeliveryRun:
    return timed_download(source, aria2_command(source, destination, verify=True))


def _curl_command(source: HubRepository, output: str) -> list[str]:
    (path,) = source.files
    trust = ["--cacert", str(source.ca_file)] if source.ca_file is not None else []
    return ["curl", "-sSfL", *trust, "-o", output, source.file_url(path)]


def _curl(source: HubRepository, destination: Path) -> DeliveryRun:
    return timed_download(source, _curl_command(source, str(destination / "file")))


def _pipeline(source: HubRepository, destination: Path) -> DeliveryRun:
    script = 'file=$1; shift; "$@" | tee "$file" | openssl dgst -sha256'
    curl = _curl_command(source, "-")
    return timed_download(source, ["sh", "-c", script, "sh", str(destination / "file"), *curl])


CONTENDERS: Final = (
    Contender(SNAPSHOT, snapshot),
    Contender(ARIA2, _aria2, needs=["aria2c"]),
    Contender(PIPELINE, _pipeline, needs=["curl", "openssl", "tee"], one_file=True),
    Contender(CURL, _curl, needs=["curl"], one_file=True),
)
