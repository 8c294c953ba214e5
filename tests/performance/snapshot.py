"""Times `huggingface_hub.snapshot_download`, which does not verify hashes.

    python -m tests.performance.snapshot REPOSITORY URL COMMIT DESTINATION BYTES

prints one JSON line: seconds and CPU seconds of the call, without the imports, and the peak memory.
"""

import json
import os
import resource
import sys
import time

os.environ.update(
    HF_HUB_DISABLE_PROGRESS_BARS="1",
    HF_HUB_DISABLE_TELEMETRY="1",
    HF_XET_TELEMETRY_ENABLED="false",
    # When a whole fleet shares the hub's link, a connection can be silent for the default 10 s.
    HF_HUB_DOWNLOAD_TIMEOUT="120",
)

# It reads its environment when it is imported.
from huggingface_hub import snapshot_download

from tests.performance import free_memory


def main(repository: str, url: str, commit: str, destination: str, size_bytes: str) -> None:
    """Download a repository into a new cache and print the times."""
    free_memory.touch(int(size_bytes))
    before = resource.getrusage(resource.RUSAGE_SELF)
    started = time.monotonic()
    snapshot_download(repository, revision=commit, endpoint=url, cache_dir=destination)
    seconds = time.monotonic() - started
    after = resource.getrusage(resource.RUSAGE_SELF)
    cpu = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    run = {"seconds": seconds, "cpu_seconds": cpu, "peak_mib": free_memory.peak_mib(os.getpid())}
    sys.stdout.write(json.dumps(run) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
