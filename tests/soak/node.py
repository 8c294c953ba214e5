"""A plugin process with kernel mounts, and a stand-in for its kubelet.

`SoakNode` retries each call until it succeeds. When the plugin was killed, it applies the power cut
if there is one, checks the invariants, starts a plugin with the next kill plan, and checks again.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, Self

import grpc

from gpustack_delivery.csi_wire import csi_pb2
from gpustack_delivery.host.linux import KernelMounts
from spec_tests.waiting import eventually
from tests.soak.cluster import NAMESPACE, NODE, SoakCluster, SoakModel
from tests.soak.invariants import NodeState
from tests.soak.steps import KillPlan

ROOT: Final = Path(__file__).parents[2]
NO_KILL: Final = KillPlan()
_EXPECTED: Final = {"OK", "ABORTED", "UNAVAILABLE", "INTERNAL"}


class SoakNode:
    """A context manager for a node whose plugin is killed, checked and restarted; needs root.

    Args:
        power: called with the cache and the fsync journal after each kill.
        mutant: a key of `mutants.MUTANTS`; "" runs the unchanged plugin.
        abandons: cancel a download a second after its last mount call, so that its open hub
            requests must be repeated.
    """

    def __init__(
        self,
        cluster: SoakCluster,
        power: Callable[[Path, Path], None] | None = None,
        mutant: str = "",
        *,
        abandons: bool = False,
    ) -> None:
        self._abandons = abandons
        self.models = cluster.models
        self._cluster = cluster
        self._power = power
        self._mutant = mutant
        self._stack = ExitStack()
        self._plans: list[KillPlan] = []
        self._allowed_bytes = 0
        self._must_survive: set[str] = set()
        self._unwanted: set[str] = set()
        self._starts = 0
        self.kills = 0
        self.killed_at: set[str] = set()
        self.alive = False
        self.pid = 0

    def __enter__(self) -> Self:
        """Make the node; no plugin runs yet."""
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp")))
            self.kubelet = folder / "kubelet"
            self.cache = folder / "cache"
            self.journal = folder / "j"
            self.traces = folder / "traces"
            self.log = folder / "log"
            for path in (self.kubelet / "pods", self.cache, self.journal, self.traces):
                path.mkdir(parents=True)
            unshare = ["unshare", "--mount", "--propagation", "private", sys.executable]
            where = ["-m", "tests.soak.launcher", str(self.kubelet), str(self.cache)]
            process = subprocess.Popen(  # noqa: S603 - our own module
                [*unshare, *where],
                cwd=ROOT,
                env={**os.environ, "TMPDIR": str(folder)},  # killed plugins leave files there
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            self._launcher = stack.enter_context(process)
            stack.callback(self.kill)
            self._command("poll")
            table = KernelMounts(Path(f"/proc/{process.pid}/mountinfo"))
            root = Path(f"/proc/{process.pid}/root")
            models = {model.hex: model for model in self._cluster.models}
            self.state = NodeState(root, self.kubelet, self.cache, table, models)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        """End every process, and with them every mount."""
        self._stack.close()

    def reset(self, plans: Iterable[KillPlan]) -> None:
        """Empty the node and start a plugin; each start uses the next kill plan."""
        self.kill()
        self._command("unmount")
        self._command("clear")
        for path in (*self.journal.iterdir(), *self.traces.iterdir()):
            path.unlink()
        (self.kubelet / "cache-place.json").unlink(missing_ok=True)
        self._starts = 0
        self._plans = list(plans)
        self._must_survive.clear()
        self._unwanted.clear()
        self._cluster.forget_requests()
        self._allowed_bytes = self.state.missing_bytes()
        self._start()

    def mount(self, model: SoakModel, pod: str) -> None:
        """Retry NodePublishVolume until it succeeds, restarting killed plugins."""
        target = self.target(pod)

        def served() -> bool:
            target.parent.mkdir(parents=True, exist_ok=True)
            return self.call("NodePublishVolume", publish_request(model, pod, target)) == "OK"

        self._until(served, f"a mount of {model.name}")
        self._must_survive.add(model.digest)
        assert self.state.digest_at(target) == model.digest, f"{pod} does not show {model.name}"
        self.state.check_mount(target)

    def unmount(self, pod: str) -> None:
        """Retry NodeUnpublishVolume until it succeeds, restarting killed plugins."""
        target = self.target(pod)
        request = csi_pb2.NodeUnpublishVolumeRequest(volume_id=pod, target_path=str(target))
        self._until(lambda: self.call("NodeUnpublishVolume", request) == "OK", "an unmount")
        assert self.state.digest_at(target) is None

    def target(self, pod: str) -> Path:
        return self.kubelet / "pods" / pod / "volumes" / "kubernetes.io~csi" / "model" / "mount"

    def damage(self, model: SoakModel) -> None:
        """Damage an unused published tree."""
        self._restart_if_killed()
        if model.digest in self.state.published():
            self.state.damage(model.hex)
            self._must_survive.discard(model.digest)
            self._allowed_bytes += model.size_bytes

    def mount_damaged(self, model: SoakModel, pod: str) -> None:
        """Damage a cached model and mount it, allowing extra hub traffic only for its repair."""
        self._restart_if_killed()
        starts = self._starts
        allowed = self._allowed_bytes
        requested = self._cluster.requested_bytes()
        self.damage(model)
        self.mount(model, pod)
        if self._starts == starts:  # a restart counts anew
            repaired = self._cluster.requested_bytes() - requested
            self._allowed_bytes = min(self._allowed_bytes, allowed + repaired)

    def allow_collection(self, model: SoakModel) -> None:
        """Let a model be collected: no Pod will mount it again."""
        self._must_survive.discard(model.digest)
        self._unwanted.add(model.digest)

    def finish(self) -> None:
        """Wait until the NodeModelStore's status matches the node, then check all invariants."""
        state = self.state
        reports = self._cluster.reports
        self._until(
            lambda: reports(state.published(), state.mounted_digests()), "an accurate status"
        )
        self.state.check_mounts()
        self.state.check_references()
        self._check_requested_bytes()

    def restart(self) -> None:
        """Kill the plugin, check the invariants, and start another."""
        self.kill()
        self._cluster.forget_requests()
        self.state.check_mounts()
        self._allowed_bytes = self.state.missing_bytes(self._unwanted)
        self._start()

    def steps_by_process(self) -> list[list[str]]:
        """Return the traced disk and mount calls of each plugin process since `reset`."""
        return [
            self._trace(process).read_text().splitlines() for process in range(1, self._starts + 1)
        ]

    def steps(self) -> list[str]:
        """Return the traced disk and mount calls of all plugins since `reset`, as one list."""
        return [step for process in self.steps_by_process() for step in process]

    def kill(self) -> None:
        """Kill the plugin if there is one, and wait for its end."""
        if self.alive:
            os.kill(self.pid, signal.SIGKILL)
        eventually(lambda: not self._command("poll")["running"], "the end of a plugin")
        self.alive = False

    def call(self, method: str, request: Any) -> str:
        """Call the plugin once; return the gRPC status name."""
        with grpc.insecure_channel(f"unix:{self.kubelet}/csi.sock") as channel:
            call = channel.unary_unary(f"/csi.v1.Node/{method}")
            try:
                call(request.SerializeToString(), timeout=60)
            except grpc.RpcError as error:
                code = error.code().name
                message = error.details()
            else:
                code = "OK"
                message = ""
        assert code in _EXPECTED, f"{method}: {code} {message}"
        return str(code)

    def _until(self, done: Callable[[], bool], what: str) -> None:
        def stepped() -> bool:
            self._restart_if_killed()
            return done()

        eventually(stepped, what, instead=self.log_tail)

    def _restart_if_killed(self) -> None:
        """If the plugin was killed, check the invariants and start the next one."""
        while True:
            found = self._command("poll")
            if found["running"]:
                return
            killed = found["status"] in {signal.SIGKILL, signal.SIGALRM}
            assert killed, f"the plugin exited unexpectedly: {found['status']}\n{self.log_tail()}"
            self.alive = False
            self.kills += 1
            if found["status"] == signal.SIGKILL:
                self.killed_at.update(self.steps_by_process()[-1][-1:])
            self._check_requested_bytes()
            self._cluster.forget_requests()
            if self._power is not None:
                self._command("unmount")
                self._power(self.state.inside(self.cache), self.journal)
            self.state.check_mounts()
            lost = self._must_survive - self.state.published()
            assert not lost, f"mounted before this kill, and not published after it: {lost}"
            if self._power is not None:
                self._must_survive.clear()  # their mounts are gone, and they may be collected
            self._allowed_bytes = self.state.missing_bytes(self._unwanted)
            self._start()

    def _start(self) -> None:
        plan = self._plans.pop(0) if self._plans else NO_KILL
        if self.launch(plan):
            self.state.check_recovered()

    def launch(self, plan: KillPlan) -> bool:
        """Start a plugin, and return whether it has lived to open its socket."""
        flags = {
            "node-name": NODE,
            "namespace": "gpustack-system",
            "kubelet-dir": self.kubelet,
            "cache-root": self.cache,
            "csi-socket": self.kubelet / "csi.sock",
            "host": "127.0.0.1",
            "secure-port": "0",
            "kubeconfig": self._cluster.kubeconfig,
        }
        (self.kubelet / "csi.sock").unlink(missing_ok=True)
        self._starts += 1
        arguments = [f"--{name}={value}" for name, value in flags.items()]
        reply = self._fork("start", plan, self._starts, arguments=arguments, output=str(self.log))
        self.pid = reply["pid"]
        self.alive = True
        up = (self.kubelet / "csi.sock").exists
        eventually(lambda: up() or not self._command("poll")["running"], "the plugin's socket")
        return up()

    def is_running(self) -> bool:
        """Return whether the plugin runs; fail if anything but SIGKILL has ended it."""
        found = self._command("poll")
        self.alive = found["running"]
        assert self.alive or found["status"] == signal.SIGKILL, "the plugin exited unexpectedly"
        return self.alive

    def begin_command(self, plan: KillPlan, program: object, *words: object) -> None:
        """Start a command on the node's cache, in the plugin's mount namespace."""
        output = self.traces / "output"
        for path in (output, self._trace(0)):
            path.write_text("")
        arguments = [f"--cache-root={self.cache}", *map(str, words)]
        self._fork("begin", plan, 0, program=program, arguments=arguments, output=str(output))

    def end_command(self) -> tuple[int, str, list[str]]:
        """Wait for `begin_command`'s process; return its wait status, output and traced calls."""
        status = self._command("end")["status"]
        return status, (self.traces / "output").read_text(), self._trace(0).read_text().splitlines()

    def _fork(self, name: str, plan: KillPlan, process: int, **more: object) -> dict[str, Any]:
        journal = "" if self._power is None else str(self.journal)
        return self._command(
            name,
            step=plan.step,
            occurrence=plan.occurrence,
            seconds=plan.seconds,
            trace=str(self._trace(process)),
            mutant=self._mutant,
            abandons=self._abandons,
            log=str(self.log),
            journal=journal,
            **more,
        )

    def _check_requested_bytes(self) -> None:
        requested = self._cluster.requested_bytes()
        assert requested <= self._allowed_bytes, (
            f"requested {requested} bytes where {self._allowed_bytes} were missing"
        )

    def _command(self, name: str, **arguments: object) -> dict[str, Any]:
        assert self._launcher.stdin is not None
        assert self._launcher.stdout is not None
        self._launcher.stdin.write(json.dumps({"name": name} | arguments) + "\n")
        self._launcher.stdin.flush()
        reply: dict[str, Any] = json.loads(self._launcher.stdout.readline())
        return reply

    def _trace(self, process: int) -> Path:
        return self.traces / str(process)

    def log_tail(self) -> str:
        if self.log.exists():
            return self.log.read_text(errors="replace")[-3000:]
        return ""


def publish_request(model: SoakModel, pod: str, target: Path) -> object:
    """Return kubelet's request for a Pod's volume."""
    return csi_pb2.NodePublishVolumeRequest(
        volume_id=pod,
        target_path=str(target),
        volume_capability=csi_pb2.VolumeCapability(mount=csi_pb2.VolumeCapability.MountVolume()),
        readonly=True,
        volume_context={
            "artifact": model.name,
            "artifactUID": model.uid,
            "manifestDigest": model.digest,
            "csi.storage.k8s.io/pod.namespace": NAMESPACE,
            "csi.storage.k8s.io/pod.name": pod,
            "csi.storage.k8s.io/pod.uid": pod,
            "csi.storage.k8s.io/ephemeral": "true",
        },
    )
