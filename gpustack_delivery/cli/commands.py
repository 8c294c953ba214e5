"""The table of commands, and how one is loaded.

A command is a module with `add_arguments` and `run`, and `EXAMPLES` where they help. It is imported
only when it is invoked, so that the node plugin starts without the worker's modules and a
production image needs no emulator.
"""

import argparse
import importlib
import re
import sys
from pathlib import Path
from typing import Final, Protocol, cast

from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.host.platforms import require_linux, require_posix
from gpustack_delivery.terminal import Parser

PROGRAM: Final = "gpustack-delivery"
_PACKAGES: Final = ("conformance", "emulator", "spec_tests")
"""Our other top-level packages. A user's own package of the same name can shadow them."""
_INSTALLED_IN: Final = Path(__file__).resolve().parents[2]
COMMANDS: Final = {
    "models": (
        "gpustack_delivery.cli.models",
        "list models, the nodes that hold them and the Pods that use them",
    ),
    "wait": (
        "gpustack_delivery.cli.wait",
        "show the progress of artifacts, prefetches or Pods until they are ready",
    ),
    "warm": (
        "gpustack_delivery.cli.fleet.warm",
        "download a model to the nodes that a selector names",
    ),
    "upload": (
        "gpustack_delivery.cli.fleet.upload",
        "bring a folder or an export into a cluster, and grant it to namespaces",
    ),
    "remove": ("gpustack_delivery.cli.fleet.remove", "delete a model from all nodes"),
    "doctor": (
        "gpustack_delivery.cli.doctor",
        "diagnose a cluster or a node and suggest fixes",
    ),
    "volume": (
        "gpustack_delivery.cli.volume",
        "print the Pod volume for a ModelArtifact",
    ),
    "manifest": (
        "gpustack_delivery.cli.manifest",
        "print the manifest digest of a folder or of a hub revision",
    ),
    "checksums": (
        "gpustack_delivery.cli.checksums",
        "print the SHA256SUMS of a folder or of a bucket's prefix",
    ),
    "pull": (
        "gpustack_delivery.cli.pull",
        "download and verify a model without a cluster",
    ),
    "gc": (
        "gpustack_delivery.cli.gc",
        "preview a node's garbage collection, or remove unfinished downloads",
    ),
    "verify": (
        "gpustack_delivery.cli.verify",
        "check cached models for corruption",
    ),
    "export": (
        "gpustack_delivery.cli.export",
        "copy cached models to a directory or a tar archive",
    ),
    "import": (
        "gpustack_delivery.cli.import_",
        "copy exported models into a node's cache",
    ),
    "free-artifacts": (
        "gpustack_delivery.cli.free_artifacts",
        "remove the worker's finalizer from ModelArtifacts, after an uninstall",
    ),
    "conformance": ("spec_tests.command", "test an implementation against the specification"),
    "demo": ("conformance.demo", "deliver a real model on an emulated cluster"),
    "completion": ("gpustack_delivery.cli.completion", "print the completion script of a shell"),
    "worker": ("gpustack_delivery.cli.processes.worker", "run the controllers and webhooks"),
    "model-manager": ("gpustack_delivery.cli.processes.model_manager", "run the node plugin"),
    "registrar": (
        "gpustack_delivery.cli.processes.registrar",
        "register the node plugin with kubelet",
    ),
}
PORTABLE: Final = frozenset(
    {"models", "wait", "doctor", "volume", "manifest", "checksums", "pull"}
    | {"warm", "upload", "remove", "free-artifacts", "completion"}
)
"""The commands that also work on macOS. The others need Linux."""
CLIENTS: Final = PORTABLE | {"gc"}
"""The commands that wait for a busy server. The programs decide that for each operation."""
_BRIEF: Final = frozenset({"models", "wait", "volume", "warm", "remove"})
"""The commands that only ask the API server, and would spend most of their time on imports."""


class Command(Protocol):
    """The interface of a command's module."""

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Declare the flags."""

    def run(self, args: argparse.Namespace) -> int:
        """Run the command and return its exit status."""


def import_lazily(name: str) -> None:
    """Let a brief command import only what it uses. This changes the whole process.

    Other libraries than `kubernetes` stay as they are, since they may rely on an import's effects.
    """
    if name in _BRIEF:
        packages = "gpustack_delivery", "kubernetes"
        sys.set_lazy_imports_filter(lambda importer, *_: (importer or "").startswith(packages))
        sys.set_lazy_imports("all")


def import_command(module: str) -> Command:
    """Import a command's module.

    Raises:
        ConfigurationError: a package that it needs is not installed, or is hidden by the user's.
    """
    try:
        return cast(Command, importlib.import_module(module))
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        file = getattr(sys.modules.get(package), "__file__", None)
        if package in _PACKAGES and file and Path(file).resolve().parents[1] != _INSTALLED_IN:
            raise ConfigurationError(
                f"{file} hides our package {package}: run this from another folder, "
                "and without that one in PYTHONPATH"
            ) from error
        if (error.name or "").startswith(("gpustack_delivery", "emulator")):
            raise
        raise ConfigurationError(
            f"this command needs the package {error.name}: in a checkout, run pip install '.[demo]'"
        ) from error


def load(name: str, program: str = PROGRAM) -> tuple[Command, Parser]:
    """Return a command and the parser of its flags.

    Raises:
        ConfigurationError: it needs another system, or a package that is not installed.
    """
    if name not in PORTABLE:
        require_linux("this command")
    require_posix()
    module, summary = COMMANDS[name]
    command = import_command(module)
    examples = getattr(command, "EXAMPLES", "")
    examples = re.sub(rf"(?m)^  {PROGRAM} ", f"  {program} ", examples)
    parser = Parser(
        prog=f"{program} {name}",
        description=f"{summary[0].upper()}{summary[1:]}.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    if examples:
        parser.epilog = f"examples:\n{examples}"
    command.add_arguments(parser)
    return command, parser
