"""Concurrent Pods, while the plugin is killed, trees are collected and downloads are cancelled.

The filesystem is too small for all models, so downloads trigger collection. Pods give up at random,
so attempts are cancelled. Each Pod checks its mount twice, and all mounts are checked after every
kill.
"""

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from gpustack_delivery.csi_wire import csi_pb2
from tests.soak.cluster import SoakCluster, SoakModel
from tests.soak.node import SoakNode, publish_request

MODELS: Final = 5
PODS: Final = 3
_MAX_TRIES: Final = 100
_MEAN_PAUSE_SECONDS: Final = 0.05


class CallGate:
    """Blocks the Pods' calls while the plugin restarts."""

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._calling = 0
        self._closed = False
        self._aborted = False

    @contextmanager
    def call(self) -> Iterator[None]:
        """Wait until the gate is open, and count the call as running.

        Raises:
            AssertionError: the run was aborted.
        """
        with self._condition:
            self._condition.wait_for(lambda: self._aborted or not self._closed)
            assert not self._aborted, "another invariant broke"
            self._calling += 1
        try:
            yield
        finally:
            with self._condition:
                self._calling -= 1
                self._condition.notify_all()

    def close(self) -> None:
        """Block new calls."""
        with self._condition:
            self._closed = True

    def wait(self) -> None:
        """Wait until no call is in flight."""
        with self._condition:
            self._condition.wait_for(lambda: not self._calling)

    def abort(self) -> None:
        """Fail all blocked and future calls."""
        with self._condition:
            self._aborted = True
            self._condition.notify_all()

    def open(self) -> None:
        """Let calls begin."""
        with self._condition:
            self._closed = False
            self._condition.notify_all()


class RacingPod(threading.Thread):
    """Mounts, checks and unmounts random models; sometimes gives up before the mount."""

    def __init__(
        self, node: SoakNode, gate: CallGate, name: str, time_is_up: Callable[[], bool], seed: int
    ) -> None:
        super().__init__(name=name)
        self._node = node
        self._gate = gate
        self._target = node.target(name)
        self._time_is_up = time_is_up
        self._rng = random.Random(seed)  # noqa: S311 - repeatable
        self.mounted = 0
        self.failure: AssertionError | None = None

    def run(self) -> None:
        """Loop until the time is up or an invariant is violated."""
        models = self._node.state.models
        try:
            while not self._time_is_up():
                self._once(models[self._rng.choice(sorted(models))])
        except AssertionError as error:
            self.failure = error
        except Exception as error:  # noqa: BLE001 - a Pod that ends early must not pass unnoticed
            self.failure = AssertionError(f"{self.name} ended with {error!r}")

    def _once(self, model: SoakModel) -> None:
        tries = self._rng.choice([1, 3, _MAX_TRIES, _MAX_TRIES])
        if self._mount(model, tries):
            self.mounted += 1
            for _ in range(2):
                mounted = self._node.state.digest_at(self._target)
                assert mounted == model.digest, f"{model.name} is corrupt: it shows {mounted}"
                self._node.state.check_mount(self._target)
                self._pause()
        request = csi_pb2.NodeUnpublishVolumeRequest(
            volume_id=self.name, target_path=str(self._target)
        )
        while self._call("NodeUnpublishVolume", request) != "OK":
            self._pause()
        assert self._node.state.digest_at(self._target) is None

    def _mount(self, model: SoakModel, tries: int) -> bool:
        for _ in range(tries):
            self._target.parent.mkdir(parents=True, exist_ok=True)
            request = publish_request(model, self.name, self._target)
            if self._call("NodePublishVolume", request) == "OK":
                return True
            self._pause()
        return False

    def _call(self, method: str, request: object) -> str:
        with self._gate.call():
            return self._node.call(method, request)

    def _pause(self) -> None:
        threading.Event().wait(self._rng.uniform(0, 2 * _MEAN_PAUSE_SECONDS))


def race(time_is_up: Callable[[], bool], rng: random.Random, mutant: str = "") -> str:
    """Mount and unmount from several Pods while killing the plugin at random; return a summary.

    Raises:
        AssertionError: an invariant broke.
    """
    cluster = SoakCluster(models=MODELS, high=40, low=20, bytes_per_second=1 << 20)
    with cluster, SoakNode(cluster, mutant=mutant, abandons=True) as node:
        node.reset([])
        gate = CallGate()
        ended = threading.Event()
        pods = [
            RacingPod(
                node, gate, f"p{n}", lambda: time_is_up() or ended.is_set(), rng.randrange(1 << 32)
            )
            for n in range(PODS)
        ]
        for pod in pods:
            pod.start()
        try:
            kills = _kill_repeatedly(node, gate, pods, time_is_up, rng)
        except BaseException:
            gate.abort()  # the plugin is dead, and Pods would retry forever
            raise
        finally:
            ended.set()
            for pod in pods:
                pod.join()
        for pod in pods:
            if pod.failure is not None:
                raise pod.failure
        assert not node.state.mounted_digests()
        node.restart()
        node.finish()
        mounts = sum(pod.mounted for pod in pods)
        log = node.log.read_text(errors="replace")
        collected = log.count("collected: digest=")
        cancelled = log.count("reason=Canceled")
        return f"{mounts} mounts, {kills} kills, {collected} collections, {cancelled} cancellations"


def _kill_repeatedly(
    node: SoakNode,
    gate: CallGate,
    pods: list[RacingPod],
    time_is_up: Callable[[], bool],
    rng: random.Random,
) -> int:
    kills = 0
    while not time_is_up() and not any(pod.failure for pod in pods):
        threading.Event().wait(rng.uniform(0.1, 4.0))
        gate.close()
        node.kill()
        gate.wait()
        node.restart()
        kills += 1
        gate.open()
    return kills
