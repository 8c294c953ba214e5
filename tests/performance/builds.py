"""What a benchmark runs: the code of a checkout, configured by the values of a chart."""

import compileall
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import yaml

from gpustack_delivery.decisions.settings import DOWNLOAD_CONCURRENCY
from tests.cluster.releases import released

ROOT: Final = Path(__file__).parents[2]
SETTINGS_STREAMS: Final = int(DOWNLOAD_CONCURRENCY.default)
"""The number of streams that a node has unless the chart or a user chooses another."""


@dataclass(frozen=True, slots=True)
class Build:
    """A plugin's code and configuration.

    Args:
        streams: the value of the Setting `model-store-download-concurrency`.
        flags: the flags that the chart derives from its values.
    """

    checkout: Path
    streams: int
    flags: Mapping[str, int]

    @classmethod
    def of(cls, checkout: Path) -> Build:
        """Return a checkout's plugin as its chart installs it by default."""
        return cls(checkout, SETTINGS_STREAMS, {}).with_values("values.yaml")

    @classmethod
    def of_commit(cls, commit: str, folder: Path) -> Build:
        """Extract a commit into a folder, and return its plugin with its chart's defaults."""
        released(ROOT, folder, commit)
        compileall.compile_dir(folder / "gpustack_delivery", quiet=1)
        return cls.of(folder)

    def with_values(self, file: str) -> Build:
        """Return this build with one of its chart's files of values applied on top."""
        values: Any = yaml.safe_load((self.checkout / "chart" / file).read_text("utf-8"))
        manager = values.get("modelManager", {})
        peer_sync = manager.get("peerSync", {})
        flags = {
            "peer-sync-max-serving-streams": peer_sync.get("maxServingStreams"),
            "peer-sync-streams-per-source": peer_sync.get("streamsPerSource"),
            "download-buffer-mib": manager.get("downloadBufferMiB"),
        }
        return replace(
            self,
            streams=values.get("worker", {}).get("downloadConcurrency") or self.streams,
            flags={**self.flags, **{name: value for name, value in flags.items() if value}},
        )

    def with_streams(self, streams: int) -> Build:
        return replace(self, streams=streams)

    @property
    def prefix(self) -> tuple[str, ...]:
        """Return the words that make a plugin's command run this code with these flags."""
        flags = shlex.join(f"--{name}={value}" for name, value in self.flags.items())
        return ("env", f"PYTHONPATH={self.checkout}", "sh", "-c", f'exec "$@" {flags}', "sh")
