"""`python -m conformance.prove_worker`: check the suite's verdicts on the kopf worker."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import Final

from conformance.proving import Edit, Example, main

WORKER: Final = Path(__file__).resolve().parent / "kopf_worker"


def _install(folder: Path, _name: str, edit: Edit | None) -> Path:
    copy = folder / "edited_worker"
    shutil.copytree(WORKER, copy, ignore=shutil.ignore_patterns("__pycache__"))
    if edit:
        (copy / edit["file"]).write_text(EXAMPLE.edited(edit), "utf-8")
    text = (WORKER / "worker.toml").read_text("utf-8")
    text = text.replace("conformance.kopf_worker", "edited_worker")
    manifest = folder / "worker.toml"
    manifest.write_text(text.replace("objects.yaml", "edited_worker/objects.yaml"), "utf-8")
    return manifest


EXAMPLE: Final = Example("conformance.prove_worker", WORKER, ("as-it-is",), _install)

if __name__ == "__main__":
    sys.exit(main(EXAMPLE))
