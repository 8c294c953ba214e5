"""Runs `gpustack-delivery` in a node's plugin Pod, by `kubectl exec` and with the user's rights."""

import argparse
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import IO, Final, cast

from gpustack_delivery.api_types.plugin_pods import COMPONENT_SELECTOR, PluginPod
from gpustack_delivery.api_types.resources import PODS
from gpustack_delivery.cli.cluster_flags import kubeconfig_of
from gpustack_delivery.cli.commands import PROGRAM
from gpustack_delivery.cli.locations import operator_namespace
from gpustack_delivery.decisions.addresses import require_object_name
from gpustack_delivery.errors import ConfigurationError, HostError
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.ports import Kube

_EXIT_NOTE: Final = "command terminated with exit code"
_EXIT_SECONDS: Final = 10.0


class CutOffError(HostError):
    """A command has ended without its answer, as it does when the connection drops."""


def add_plugin_namespace(parser: argparse.ArgumentParser) -> None:
    """Declare `--plugin-namespace`."""
    parser.add_argument(
        "--plugin-namespace",
        default=operator_namespace(),
        metavar="NAMESPACE",
        help="where the chart is installed (default: %(default)s)",
    )


@dataclass(frozen=True, slots=True)
class Remote:
    """The standard input and output of a command that runs in a plugin's Pod."""

    stdin: IO[bytes]
    stdout: IO[bytes]


class Plugins:
    """The plugins' Pods of one cluster.

    They are looked for in one namespace only. A tenant can give any labels to its own Pods, and
    would then be sent a private model.

    Attributes:
        pods: the name of the ready plugin Pod, by node.

    Raises:
        ConfigurationError: kubectl is missing, or the namespace has no plugin.
    """

    def __init__(self, kube: Kube, args: argparse.Namespace) -> None:
        self._namespace = args.plugin_namespace
        require_object_name("--plugin-namespace", self._namespace)
        kubectl = shutil.which("kubectl")
        if kubectl is None:
            raise ConfigurationError("this command reaches nodes with kubectl: put it on PATH")
        self._kubectl = [kubectl, f"--context={args.context}", f"--namespace={self._namespace}"]
        # Unlike kubectl's flag, the variable takes several files. An empty one would mean
        # ~/.kube/config, where the client uses the Pod's service account.
        self._environment = os.environ | {"KUBECONFIG": kubeconfig_of(args) or os.devnull}
        found = list_all(kube, PODS, self._namespace, label_selector=COMPONENT_SELECTOR)
        pods = {one["metadata"]["name"]: PluginPod.from_wire(one) for one in found}
        if not pods:
            raise ConfigurationError(
                f"the namespace {self._namespace} has no plugin's Pod: name the chart's namespace "
                "with --plugin-namespace"
            )
        self.pods = {pod.node: name for name, pod in pods.items() if pod.ready}

    def run(self, node: str, *words: str, timeout_seconds: float) -> bytes:
        """Run a command and return its output, whatever its exit status.

        Raises:
            HostError: the node was not reached in time, or the command printed only an error.
        """
        try:
            done = subprocess.run(  # noqa: S603 - no shell, and the words follow `--`
                self._command(node, words),
                env=self._environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=timeout_seconds,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise HostError(f"no answer within {timeout_seconds:g} seconds") from None
        if not done.stdout:
            raise HostError(_cause(done.stderr))
        return done.stdout

    @contextmanager
    def talk(self, node: str, *words: str) -> Iterator[Remote]:
        """Start a command, and end it with the block.

        Raises:
            CutOffError: in place of the block's EOFError, with the reason why the command ended.
        """
        with tempfile.TemporaryFile() as errors:
            process = subprocess.Popen(  # noqa: S603 - no shell, and the words follow `--`
                self._command(node, words, "--stdin"),
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
            )
            remote = Remote(cast("IO[bytes]", process.stdin), cast("IO[bytes]", process.stdout))
            try:
                yield remote
            except EOFError:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_EXIT_SECONDS)
                errors.seek(0)
                raise CutOffError(_cause(errors.read())) from None
            finally:
                process.kill()
                process.wait()
                remote.stdout.close()
                with suppress(BrokenPipeError):
                    remote.stdin.close()

    def _command(self, node: str, words: tuple[str, ...], *flags: str) -> list[str]:
        if node not in self.pods:
            raise HostError("it has no ready plugin Pod")
        target = [self.pods[node], "--container=main", *flags]
        return [*self._kubectl, "exec", *target, "--", PROGRAM, *words]


def _cause(stderr: bytes) -> str:
    """Return the last error of kubectl or of the command that it ran."""
    lines = [line for line in stderr.decode(errors="replace").splitlines() if line.strip()]
    telling = [line for line in lines if not line.startswith(_EXIT_NOTE)]
    return (telling or lines or ["the connection to the plugin's Pod has ended"])[-1]
