"""The plugin as a process: a clean end on SIGTERM, and nothing left by a crash."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from conformance.embedded import CHART
from emulator import Cluster
from gpustack_delivery.node.csi.socket_server import driver_name
from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness

STOP_SIGNALS = {signal.SIGTERM, signal.SIGINT}


@pytest.fixture(scope="module")
def kubeconfig() -> Iterator[Path]:
    """Yield the kubeconfig of an empty API server with the chart's CRDs."""
    with Cluster() as cluster:
        cluster.apply(CHART / "crds")
        yield cluster.kubeconfig()


@contextmanager
def plugin(node: NodeHarness, kubeconfig: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a plugin process with an unlimited core size; yield it once it serves."""
    flags = {
        "node-name": "node-a",
        "namespace": "ns",
        "kubelet-dir": node.kubelet,
        "cache-root": node.cache,
        "csi-socket": node.socket,
        "host": "127.0.0.1",
        "secure-port": 0,
        "kubeconfig": kubeconfig,
    }
    pairs = [f"--{name}={value}" for name, value in flags.items()]
    argv = [sys.executable, "-m", "gpustack_delivery", "model-manager", *pairs]
    unlimited = ["sh", "-c", 'ulimit -c unlimited && exec "$@"', "sh"]
    process = subprocess.Popen([*unlimited, *argv], stderr=subprocess.PIPE)  # noqa: S603 - ours
    try:
        eventually(node.socket.exists, "the socket")
        assert driver_name(node.socket, timeout_seconds=20) == "model.csi.gpustack.ai"
        yield process
    finally:
        process.kill()
        process.communicate()


def test_a_process_exits_cleanly_on_sigterm_and_starts_again_after_sigkill(
    node: NodeHarness, kubeconfig: Path
) -> None:
    for number, status in ((signal.SIGKILL, -9), (signal.SIGTERM, 0)):
        with plugin(node, kubeconfig) as process:
            process.send_signal(number)
            process.communicate(timeout=30)
            assert process.returncode == status


def test_one_thread_receives_the_stop_signals_and_core_files_are_disabled(
    node: NodeHarness, kubeconfig: Path
) -> None:
    """All plugin threads but one block the stop signals, and no core file can leak credentials."""
    with plugin(node, kubeconfig) as process:
        tasks = list(Path(f"/proc/{process.pid}/task").iterdir())
        assert len(tasks) > 5
        assert len([task for task in tasks if STOP_SIGNALS - blocked_signals(task)]) == 1
        limits = Path(f"/proc/{process.pid}/limits").read_text().splitlines()
        (cores,) = (one.split()[4:6] for one in limits if one.startswith("Max core file size"))
        assert cores == ["0", "unlimited"]


def blocked_signals(task: Path) -> set[int]:
    """Return the signals that a thread blocks; every signal for one that has ended."""
    try:
        status = (task / "status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return set(range(1, 65))
    mask = next(int(line[7:], 16) for line in status.splitlines() if line.startswith("SigBlk:"))
    return {number for number in range(1, 65) if mask >> (number - 1) & 1}
