"""Checks of a manifest that run once, before any test."""

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import yaml

from emulator.chart.errors import ChartError
from spec_tests import contract
from spec_tests.targets.fixed_paths import SERVICE_ACCOUNT, TEMPORARY, location
from spec_tests.targets.manifest import (
    MODEL_MANAGER,
    PLACEHOLDERS,
    ImplementationManifest,
    ManifestError,
)
from spec_tests.targets.objects import read_for_no_world
from spec_tests.targets.preloaded import can_fork
from spec_tests.targets.programs import search_path

_REQUIRED_KINDS: Final = ("ModelArtifact", "NodeModelStore")
"""The kinds that every world has objects of."""
TRIAL_FAILED: Final = 3
"""The exit status of `trial` when it has printed a message for the manifest's author."""


def check(manifest: ImplementationManifest) -> None:
    """Check that the programs exist and the required objects are listed.

    Raises:
        ManifestError: naming the key and the fix.
    """
    for program in manifest.commands:
        _check_program(manifest, program)
    _check_files(manifest)
    objects = _objects(manifest)
    kinds = {
        obj.get("spec", {}).get("names", {}).get("kind")
        for obj in objects
        if obj["kind"] == "CustomResourceDefinition"
    }
    for kind in _REQUIRED_KINDS:
        if kind not in kinds:
            raise ManifestError(
                f"objects: none defines {kind}: write '{{crds}}' for the contract's"
            )
    named = {(obj["kind"], obj["metadata"]["name"]) for obj in objects}
    if MODEL_MANAGER in manifest.commands and ("CSIDriver", contract.DRIVER) not in named:
        raise ManifestError(
            f"objects: there is no CSIDriver {contract.DRIVER}: without it kubelet mounts nothing"
        )
    for program, account in manifest.accounts.items():
        if program in manifest.commands and ("ServiceAccount", account) not in named:
            raise ManifestError(
                f"objects: there is no ServiceAccount {account}, which {program}-account names"
            )


def _check_program(manifest: ImplementationManifest, program: str) -> None:
    command = manifest.command(program, dict.fromkeys(PLACEHOLDERS[program], "x"))
    word = command[0]
    path = manifest.environment.get("PATH", search_path())
    is_file = "/" in word and Path(word).is_file()
    if shutil.which(word, path=path) or (is_file and manifest.preload and can_fork(command)):
        return
    if is_file:
        raise ManifestError(f"{program}: {word!r} is not executable: chmod +x it")
    if "/" in word:
        raise ManifestError(f"{program}: there is no program {word!r}: build it, or name it")
    raise ManifestError(
        f"{program}: there is no program {word!r} in PATH; the suite's own Python is {{python}}"
    )


def _check_files(manifest: ImplementationManifest) -> None:
    for source in manifest.sources({}).values():
        if not source.exists():
            raise ManifestError(f"files: there is no file or folder {source}")
    taken = {Path(*location(SERVICE_ACCOUNT)): SERVICE_ACCOUNT}
    for path in manifest.files:
        if len(path.parts) < 3:
            raise ManifestError(f"files: {path} is too close to the root: name the files in it")
        folder, rest = location(path)
        if not path.is_relative_to(TEMPORARY):
            first = folder / rest.parts[0]
            if folder == folder.parent or (len(rest.parts) > 1 and first.exists()):
                raise ManifestError(f"files: {path} needs the folder {first}: create it")
        for real, other in taken.items():
            if real.is_relative_to(folder / rest) or (folder / rest).is_relative_to(real):
                raise ManifestError(f"files: {path} overlaps with {other}")
        taken[folder / rest] = path


def run_trial(manifest: Path, warn: Callable[[str], None] = lambda _: None) -> str:
    """Start a manifest's programs once as a smoke test; return the error, or "" on success.

    The module `trial` does this in a subprocess.

    Args:
        warn: is given each line that a successful trial has to say.
    """
    # -P: a package of the user's in the working directory must not hide one of ours.
    command = [sys.executable, "-P", "-m", "spec_tests.targets.trial", str(manifest)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - ours
    if done.returncode == 0:
        for line in done.stdout.splitlines():
            warn(line)
        return ""
    if done.returncode == TRIAL_FAILED:
        output = done.stdout
    else:
        output = done.stderr
    return output.strip() or "no world"


def _objects(manifest: ImplementationManifest) -> list[dict[str, Any]]:
    """Read the manifest's objects, and check that each is a Kubernetes object.

    Raises:
        ManifestError: a document is unreadable or no Kubernetes object.
    """
    try:
        objects = read_for_no_world(manifest)
    except (ChartError, OSError, ValueError, yaml.YAMLError) as error:
        if isinstance(error, ManifestError):
            raise
        raise ManifestError(f"objects: {' '.join(str(error).split())}") from error
    for obj in objects:
        named = isinstance(obj, dict) and isinstance(obj.get("metadata"), dict)
        if not (
            named and obj["metadata"].get("name") and obj.get("kind") and obj.get("apiVersion")
        ):
            text = " ".join(str(obj).split())[:60]
            raise ManifestError(
                f"objects: every document has apiVersion, kind and metadata.name; not so {text!r}"
            )
    return objects
