"""The models that the benchmarks download: how many files they have, and of what size."""

import hashlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.performance.testbed import ServedModel, Testbed

_PIECE: Final = 16 << 20
_LARGE: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Scenario:
    """A download benchmark: the number and size of the files, and HTTP or HTTPS.

    Args:
        count: how many files.
        size_bytes: each file's size at full scale.
    """

    name: str
    count: int
    size_bytes: int
    tls: bool

    @property
    def large(self) -> bool:
        """Return whether the files are weights rather than small metadata files."""
        return self.size_bytes > _LARGE

    def build(self, folder: Path, scale: float) -> dict[str, tuple[int, str]]:
        """Write the files and return each one's size and SHA-256."""
        size = max(1, int(self.size_bytes * (scale if self.large else 1.0)))
        names = [
            f"{n:04}.safetensors" if self.large else f"{n % 50:02}/{n:04}.json"
            for n in range(self.count)
        ]
        return {name: (size, random_file(folder / name, size)) for name in names}


def random_file(path: Path, size_bytes: int) -> str:
    """Write a file that does not compress and return its SHA-256."""
    path.parent.mkdir(parents=True, exist_ok=True)
    digest = hashlib.sha256()
    with path.open("wb") as file:
        for at in range(0, size_bytes, _PIECE):
            piece = os.urandom(min(_PIECE, size_bytes - at))
            file.write(piece)
            digest.update(piece)
    return digest.hexdigest()


def serve_scenario(
    testbed: Testbed, scenario: Scenario, folder: Path, scale: float = 1.0
) -> ServedModel:
    """Write and serve a scenario's files, as a model named after the folder."""
    return testbed.model(folder.name, folder, scenario.build(folder, scale), tls=scenario.tls)


ONE_FILE: Final = Scenario("one file of 2 GiB, http", 1, 2 << 30, tls=False)
SHARDS: Final = Scenario("30 shards of 64 MiB, http", 30, 64 << 20, tls=False)
SMALL: Final = Scenario("ten files of 4 KiB", 10, 4 << 10, tls=False)
SCENARIOS: Final = (
    ONE_FILE,
    Scenario("one file of 1 GiB, https", 1, 1 << 30, tls=True),
    SHARDS,
    Scenario("5000 files of 4 KiB, http", 5000, 4 << 10, tls=False),
)
