"""Access to a real cluster through the user's kubectl."""

import ctypes
import json
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from typing import Any, Final
from urllib.parse import urlsplit

PROXY: Final = "CONFORMANCE_PROXY"
"""The environment variable with the URL of the `kubectl proxy` that a run's processes share."""
_ADDRESS: Final = re.compile(r"(127\.0\.0\.1:\d+)")
_PR_SET_PDEATHSIG: Final = 1


def start_apart(command: Sequence[str], **options: Any) -> subprocess.Popen[str]:
    """Start a program that Ctrl-C does not reach. On Linux it does not outlive this thread."""
    if sys.platform == "linux":
        prctl = ctypes.CDLL(None).prctl
        options["preexec_fn"] = lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
    return subprocess.Popen(command, text=True, process_group=0, **options)  # noqa: S603 - kubectl or the suite


class KubectlProxy:
    """`kubectl proxy` on a free loopback port."""

    def __init__(self) -> None:
        # After Ctrl-C it is still needed to clean up.
        self._process = start_apart(["kubectl", "proxy", "--port=0"], stdout=subprocess.PIPE)
        assert self._process.stdout is not None
        found = _ADDRESS.search(self._process.stdout.readline())
        assert found, "kubectl proxy does not start"
        self.url = f"http://{found[1]}"

    def close(self) -> None:
        """Stop the proxy."""
        with self._process:
            self._process.terminate()


def cluster_fault(*, running: bool = True) -> str:
    """Return why the kubeconfig's cluster cannot be tested, or "" if it can.

    Unless `running`, only the CRDs have to be there.
    """
    if not shutil.which("kubectl"):
        return "--target cluster needs kubectl on PATH"
    argv = [
        "kubectl",
        "get",
        "--request-timeout=20s",
        "nodemodelstores.v1alpha1.worker.gpustack.ai",
    ]
    done = subprocess.run([*argv, "-o", "json"], capture_output=True, text=True, check=False)  # noqa: S603 - fixed words
    if done.returncode:
        message = (done.stderr.strip().splitlines() or ["it failed"])[-1]
        return f"--target cluster needs a KUBECONFIG whose cluster has the product: {message}"
    if not running:
        return ""
    stores = json.loads(done.stdout)["items"]
    full = [
        store["metadata"]["name"]
        for store in stores
        for condition in store.get("status", {}).get("conditions") or ()
        if condition["type"] == "CapacityLow" and condition["status"] == "True"
    ]
    if full:
        return (
            f"CapacityLow on {', '.join(full)}: every download there would fail. Free disk space, "
            "or raise the Setting model-store-high-watermark above USED of `kubectl get nms`"
        )
    if not stores:
        return "no node of the cluster runs a plugin"
    return ""


def address_towards_server() -> str:
    """Return this machine's source address on the route to the API server."""
    argv = [
        "kubectl",
        "config",
        "view",
        "--minify",
        "-o",
        "jsonpath={.clusters[0].cluster.server}",
    ]
    done = subprocess.run(argv, capture_output=True, text=True, check=True)  # noqa: S603 - fixed words
    server = urlsplit(done.stdout)
    found = socket.getaddrinfo(server.hostname, server.port or 443, type=socket.SOCK_DGRAM)
    family, kind, _, _, address = found[0]
    with socket.socket(family, kind) as probe:
        probe.connect(address)
        return str(probe.getsockname()[0])
