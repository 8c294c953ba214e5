"""An emulated Hugging Face in a cluster's network; see `cluster.serve`.

python hub.py ADDRESS FILE REPOSITORY…

The URL is written to FILE. A repository is ORG/NAME=FOLDER, or ORG/NAME=600M for generated weights.
"""

import re
import signal
import sys
from pathlib import Path

from emulator.hubs import GeneratedFile, HuggingFaceHub


def main(address: str, file: str, *repositories: str) -> None:
    """Serve until SIGINT or SIGTERM."""
    hub = HuggingFaceHub(host=address, content_host=address)
    for repository in repositories:
        name, source = repository.split("=", 1)
        if re.fullmatch(r"\d+M", source):
            weights = GeneratedFile(int(source[:-1]) << 20, name.encode() + b"\0")
            hub.add_repository(name, {"config.json": b"{}", "model.safetensors": weights})
        else:
            hub.add_repository(name, Path(source))
    with hub:
        Path(file).write_text(hub.url)
        signal.sigwait({signal.SIGINT, signal.SIGTERM})


if __name__ == "__main__":
    main(*sys.argv[1:])
