"""Runs the product's command with every fsync delayed, as on a disk with a slow journal.

python slow_sync.py FILE_WITH_THE_SECONDS gpustack-delivery model-manager ...
"""

import os
import sys
import threading
from pathlib import Path

from gpustack_delivery.__main__ import main as run


def main() -> int:
    """Run a `gpustack-delivery` command with each fsync delayed by the seconds in file argv[1]."""
    seconds, fsync = float(Path(sys.argv[1]).read_text("ascii")), os.fsync

    def delayed(descriptor: int) -> None:
        threading.Event().wait(seconds)
        fsync(descriptor)

    os.fsync = delayed  # type: ignore[assignment]
    return run(sys.argv[3:])


if __name__ == "__main__":
    sys.exit(main())
