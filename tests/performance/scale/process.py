"""The worker under measurement: a process, its CPU and memory, and every request it makes."""

import base64
import os
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from http.client import HTTPSConnection
from pathlib import Path
from typing import Final, Self

from emulator.cluster import Cluster
from emulator.faults.requests import WRITES
from emulator.http_server import Response
from emulator.hubs.gate import Gate
from emulator.routes import Route
from spec_tests.targets.loopback import free_port

NAMESPACE: Final = "gpustack-system"
RELEASE: Final = "gpustack-delivery"
ACCOUNT: Final = f"system:serviceaccount:{NAMESPACE}:{RELEASE}-worker"
TIMEOUT_SECONDS: Final = 240.0
QUIET_SECONDS: Final = 3.0
_TICKS: Final = os.sysconf("SC_CLK_TCK")


class RequestCounter:
    """A hook in the emulated API server that counts requests by verb and resource."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: Counter[str] = Counter()
        self.last_at = time.monotonic()

    def apply(self, route: Route, handle: Callable[[], Response], gate: Gate) -> Response:
        """Count a request, unless it is for a Lease, and pass it on."""
        resource = f"{route.plural}/{route.subresource}" if route.subresource else route.plural
        if route.plural != "leases":
            with self._lock:
                self._counts[f"{route.verb} {resource or 'others'}"] += 1
                self.last_at = time.monotonic()
        return handle()

    def counts(self) -> Counter[str]:
        with self._lock:
            return Counter(self._counts)


@dataclass(frozen=True, slots=True)
class Cost:
    """A benchmark phase's duration, and the worker's CPU time and API requests until it is idle."""

    seconds: float = 0.0
    cpu_seconds: float = 0.0
    requests: Mapping[str, int] = field(default_factory=dict)

    @property
    def total(self) -> int:
        """Return the number of requests."""
        return sum(self.requests.values())

    @property
    def writes(self) -> int:
        """Return the number of requests that write."""
        found = self.requests.items()
        return sum(count for what, count in found if what.partition(" ")[0] in WRITES)


class WorkerProcess:
    """A context manager that runs one worker."""

    def __init__(self, cluster: Cluster, hub_url: str) -> None:
        self._cluster = cluster
        self._requests = RequestCounter()
        self._hub_url = hub_url
        self._port = free_port()

    def __enter__(self) -> Self:
        """Start the worker and wait until it is ready."""
        self._cluster.faults.add(self._requests, user=ACCOUNT)
        service = (NAMESPACE, f"{RELEASE}-worker")
        self._cluster.webhooks.routes[service] = ("127.0.0.1", self._port)
        command = [sys.executable, "-m", "tests.performance.scale.offset_clock"]
        command += ["--kubeconfig", str(self._cluster.kubeconfig(ACCOUNT))]
        command += ["--namespace", NAMESPACE, "--host", "127.0.0.1"]
        command += ["--model-manager-service-account", f"{RELEASE}-model-manager"]
        command += ["--webhook-port", str(self._port), "--webhook-configuration", RELEASE]
        # Advancing the clock must not expire the Lease.
        command += ["--lease-seconds", "3600", "--log-level", "error"]
        environment = os.environ | {
            "GPUSTACK_MODEL_ARTIFACT_HUGGINGFACE_ENDPOINT": self._hub_url,
            "GPUSTACK_MODEL_ARTIFACT_DELIVERY_MODE": "Node",
        }
        self._process = subprocess.Popen(  # noqa: S603 - our own module
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.until(self._is_ready, "the worker's webhooks")
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.communicate()

    def measure(self, act: Callable[[], object], reached: Callable[[], bool], what: str) -> Cost:
        """Run `act` and measure the resulting work until the worker is idle."""
        before, spent, started = self._requests.counts(), self.cpu_seconds(), time.monotonic()
        act()
        self.until(reached, what)
        seconds = time.monotonic() - started
        self.wait_idle()
        done = self._requests.counts() - before
        return Cost(seconds, self.cpu_seconds() - spent, dict(done))

    def advance(self, seconds: float) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{seconds}\n")
        self._process.stdin.flush()
        self._process.stdout.readline()

    def wait_idle(self) -> None:
        """Wait until the worker has made no request for QUIET_SECONDS."""
        started = time.monotonic()

        def is_idle() -> bool:
            # Earlier silence does not count, because the worker may not have reacted yet.
            quiet_since = max(self._requests.last_at, started)
            return time.monotonic() - quiet_since >= QUIET_SECONDS

        self.until(is_idle, "the worker is idle")

    def until(self, condition: Callable[[], bool], what: str) -> None:
        """Wait for a condition. Raises RuntimeError when it does not come true."""
        deadline, pause = time.monotonic() + TIMEOUT_SECONDS, threading.Event()
        while not condition():
            if self._process.poll() is not None:
                raise RuntimeError(f"the worker ended with status {self._process.returncode}")
            if time.monotonic() > deadline:
                raise RuntimeError(f"timed out after {TIMEOUT_SECONDS:.0f} s: {what}")
            pause.wait(0.05)

    def cpu_seconds(self) -> float:
        """Return the CPU time that the process has used."""
        text = Path(f"/proc/{self._process.pid}/stat").read_text("ascii")
        fields = text.rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / _TICKS

    def peak_mib(self) -> float:
        """Return the process's peak resident memory."""
        text = Path(f"/proc/{self._process.pid}/status").read_text("ascii")
        (line,) = (line for line in text.splitlines() if line.startswith("VmHWM"))
        return int(line.split()[1]) / 1024

    def pass_seconds(self, quantile: float) -> dict[str, float]:
        """Return each controller's reconcile time at a quantile, as a histogram bucket bound."""
        buckets: dict[str, list[tuple[float, float]]] = {}
        name = "gpustack_worker_reconcile_duration_seconds_bucket"
        for line in self._get("/metrics").decode().splitlines():
            if line.startswith(name):
                labels, _, count = line.removeprefix(name).rpartition(" ")
                pairs = dict(pair.split("=") for pair in labels.strip("{}").split(","))
                found = buckets.setdefault(pairs["controller"].strip('"'), [])
                found.append((float(pairs["le"].strip('"')), float(count)))
        return {
            controller: next(bound for bound, count in found if count >= quantile * found[-1][1])
            for controller, found in buckets.items()
        }

    def _is_ready(self) -> bool:
        try:
            return self._get("/readyz") == b"ok\n"
        except OSError:
            return False

    def _get(self, path: str) -> bytes:
        kind = "ValidatingWebhookConfiguration"
        found = self._cluster.client.get("admissionregistration.k8s.io/v1", kind, RELEASE)
        bundle = base64.b64decode(found["webhooks"][0]["clientConfig"].get("caBundle", ""))
        context = ssl.create_default_context(cadata=bundle.decode() or self._cluster.ca_pem)
        connection = HTTPSConnection("127.0.0.1", self._port, context=context, timeout=20)
        with closing(connection):
            connection.request("GET", path)
            return connection.getresponse().read()
