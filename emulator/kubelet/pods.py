"""The Pod worker: volume setup, containers, teardown and final deletion.

No images run. With restartPolicy Always containers run until the Pod is deleted; otherwise they
succeed at once.
"""

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from emulator import predicates
from emulator.client import Client
from emulator.clock import wait_until
from emulator.contracts import Clock, DeleteOptions, Json
from emulator.errors import ApiError, failure
from emulator.events import Recorder
from emulator.kubelet import pod_status
from emulator.kubelet.pod_status import ContainerTimes, StatusContext
from emulator.kubelet.pod_volumes import PodVolumes

_log = logging.getLogger(__name__)

_RETRY_SECONDS = 1.0


class _Stopped(Exception):
    """Raised in a Pod's thread when kubelet stops, to leave the Pod unchanged."""


@dataclass(slots=True)
class Runtime:
    """The container runtime's state, by Pod uid. It survives a kubelet restart."""

    times: dict[str, ContainerTimes] = field(default_factory=dict)
    addresses: dict[str, str] = field(default_factory=dict)


class PodWorker:
    """Runs one Pod on a thread, and calls `ended` with its uid once it is cleaned up."""

    def __init__(
        self,
        pod: Json,
        *,
        client: Client,
        clock: Clock,
        recorder: Recorder,
        runtime: Runtime,
        volumes: PodVolumes,
        node_address: str,
        minor: int,
        ended: Callable[[str], None],
    ) -> None:
        self.uid = str(pod["metadata"]["uid"])
        self._client = client
        self._clock = clock
        self._recorder = recorder
        self._runtime = runtime
        self._node_address = node_address
        self._minor = minor
        self._first = pod  # the Pod as first seen, which Events refer to
        self._pod = pod
        self._volumes = volumes
        self._ended = ended
        self._condition = threading.Condition()
        self._gone = False
        self._done = False
        self._stopped = False
        name = f"pod:{pod['metadata']['namespace']}/{pod['metadata']['name']}"
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        volumes.changed = self._wake

    @property
    def finished(self) -> bool:
        """Return whether the Pod is deleted from the API and cleaned up on the node."""
        with self._condition:
            return self._gone and self._done

    def start(self) -> None:
        self._thread.start()

    def update(self, pod: Json) -> None:
        with self._condition:
            self._pod = pod
            self._condition.notify_all()

    def deleted(self) -> None:
        with self._condition:
            self._gone = True
            self._condition.notify_all()

    def stop(self) -> None:
        """Stop managing the Pod, and leave its volumes and its object as they are."""
        with self._condition:
            self._stopped = True
            self._condition.notify_all()
        self._thread.join()
        self._volumes.stop()

    def _wake(self) -> None:
        with self._condition:
            self._condition.notify_all()

    def _run(self) -> None:
        try:
            while not self._try_sync():
                self._until(lambda: False, _RETRY_SECONDS)
        except _Stopped:
            return
        with self._condition:
            self._done = True
        self._ended(self.uid)

    def _try_sync(self) -> bool:
        """Run the Pod until it is deleted and cleaned up; return False after an API error."""
        try:
            self._sync()
        except ApiError as error:
            _log.warning("pod sync failed uid=%s error=%s", self.uid, error)
            return False
        return True

    def _sync(self) -> None:
        if not predicates.finished(self._first) and self._times.finished is None:
            self._volumes.publish(self._first, self._report_failed_mount)
            self._write_status()
            if not self._times.started:
                self._until(lambda: self._terminating or self._volumes.published)
            if not self._terminating:
                self._run_containers()
            self._stop_containers()
        self._volumes.release()
        self._until(lambda: self._volumes.absent)
        self._until(lambda: self._terminating)
        self._volumes.remove_folder()
        self._delete_object()
        self._runtime.times.pop(self.uid, None)

    @property
    def _times(self) -> ContainerTimes:
        return self._runtime.times.get(self.uid, ContainerTimes())

    @property
    def _terminating(self) -> bool:
        return self._gone or "deletionTimestamp" in self._pod["metadata"]

    def _until(self, predicate: Callable[[], bool], seconds: float | None = None) -> None:
        """Wait for a predicate or a timeout. Raises _Stopped when kubelet stops."""
        with self._condition:
            wait_until(self._clock, self._condition, lambda: self._stopped or predicate(), seconds)
            if self._stopped:
                raise _Stopped

    def _run_containers(self) -> None:
        """Start the containers and wait until they finish or the Pod is deleted."""
        if not self._times.started:
            self._write_status()  # the sandbox is ready
            for container in self._pod["spec"]["containers"]:
                self._record_start(container)
            self._runtime.times[self.uid] = ContainerTimes(started=self._clock.now())
            self._write_status()
        if self._pod["spec"].get("restartPolicy", "Always") == "Always":
            self._until(lambda: self._terminating)
        elif not self._terminating:
            self._finish()

    def _stop_containers(self) -> None:
        """Stop the running containers of a deleted Pod."""
        if self._times.running:
            self._write_status()  # kubelet also reports before it stops the containers
            for container in self._pod["spec"]["containers"]:
                text = f"Stopping container {container['name']}"
                self._recorder.normal(self._first, "Killing", text, _path(container))
            self._finish()

    def _finish(self) -> None:
        now = self._clock.now()
        self._runtime.times[self.uid] = replace(self._times, finished=now)
        self._write_status()

    def _record_start(self, container: Json) -> None:
        """Record the Pulled, Created and Started events."""
        image = container["image"]
        name = container["name"]
        pulled = f'Container image "{image}" already present on machine'
        if self._minor >= 35:
            messages = {
                "Pulled": f"{pulled} and can be accessed by the pod",
                "Created": "Container created",
                "Started": "Container started",
            }
        else:
            messages = {
                "Pulled": pulled,
                "Created": f"Created container {name}",
                "Started": f"Started container {name}",
            }
        for reason, message in messages.items():
            self._recorder.normal(self._first, reason, message, _path(container))

    def _report_failed_mount(self, volume: str, message: str) -> None:
        text = f'MountVolume.SetUp failed for volume "{volume}" : {message}'
        self._recorder.warning(self._first, "FailedMount", text)

    def _write_status(self) -> None:
        address = self._runtime.addresses.get(self.uid, self._node_address)
        context = StatusContext(self._node_address, address, self._minor, self._volumes.published)
        metadata = self._first["metadata"]

        def change(pod: Json) -> None:
            if self._gone or pod["metadata"]["uid"] != self.uid:
                raise failure(404, "NotFound", "another Pod has the name")
            pod["status"] = pod_status.status(pod, self._times, context, self._clock.now())

        try:
            self._client.modify(
                "v1",
                "Pod",
                metadata["name"],
                change,
                namespace=metadata["namespace"],
                subresource="status",
            )
        except ApiError as error:
            if error.code not in {403, 404}:  # a node may not read what does not exist
                raise

    def _delete_object(self) -> None:
        """Remove the Pod from the API, after it has been cleaned up on the node."""
        metadata = self._first["metadata"]
        if self._gone:
            return
        try:
            self._client.delete(
                "v1",
                "Pod",
                metadata["name"],
                namespace=metadata["namespace"],
                options=DeleteOptions(uid=self.uid, grace_period_seconds=0),
            )
        except ApiError as error:
            if error.code not in {403, 404, 409}:
                raise


def _path(container: Json) -> str:
    return f"spec.containers{{{container['name']}}}"
