"""The scheduler: binds each pending Pod to the fitting node with the fewest Pods.

Ties go by name. An unschedulable Pod gets the real scheduler's condition and event, and is retried
when a node or a Pod changes.
"""

from collections import Counter
from functools import partial

from emulator import predicates
from emulator.client import Client
from emulator.contracts import Clock, Json, new_condition
from emulator.errors import ApiError
from emulator.events import Recorder
from emulator.informer import Informer, InformerController
from emulator.timestamps import time

_NAME = "default-scheduler"


class Scheduler(InformerController):
    """The cluster's scheduler, on one thread of its own."""

    def __init__(self, client: Client, clock: Clock) -> None:
        self._pods: dict[str, Json] = {}
        self._nodes: dict[str, Json] = {}
        super().__init__(
            clock,
            "scheduler",
            Informer(
                client, ("v1", "Node"), partial(self._on_event, self._nodes), name="scheduler:nodes"
            ),
            Informer(
                client, ("v1", "Pod"), partial(self._on_event, self._pods), name="scheduler:pods"
            ),
        )
        self._client = client
        self._recorder = Recorder(client, clock, _NAME)

    def _on_event(self, known: dict[str, Json], kind: str, obj: Json) -> None:
        with self._condition:
            uid = obj["metadata"]["uid"]
            if kind == "DELETED":
                known.pop(uid, None)
            else:
                known[uid] = obj
            self._wake()

    def _reconcile(self) -> None:
        with self._condition:
            pods = list(self._pods.values())
            nodes = list(self._nodes.values())
        for pod in sorted(pods, key=_waiting_since):
            if _is_pending(pod):
                self._schedule(pod, nodes, pods)

    def _schedule(self, pod: Json, nodes: list[Json], pods: list[Json]) -> None:
        """Bind a Pod, or say why it cannot be bound."""
        constraint = predicates.unsupported(pod)
        if constraint:
            text = f"the emulator's scheduler does not support {constraint}"
            self._mark_unschedulable(pod, f"{text}: take it out, or set spec.nodeName")
            return
        reasons = {node["metadata"]["name"]: predicates.unfit_reasons(pod, node) for node in nodes}
        fit = [name for name, why in reasons.items() if not why]
        if fit:
            load = Counter(other["spec"].get("nodeName") for other in pods)
            self._bind(pod, min(fit, key=lambda name: (load[name], name)))
        else:
            self._mark_unschedulable(pod, predicates.unavailable(reasons))

    def _bind(self, pod: Json, node: str) -> None:
        metadata = pod["metadata"]
        try:
            self._client.bind(metadata["namespace"], metadata["name"], node)
        except ApiError:
            return  # deleted or already bound; the watch will show it
        # Count the Pod against the node before the watch event arrives.
        pod["spec"]["nodeName"] = node
        text = f"Successfully assigned {metadata['namespace']}/{metadata['name']} to {node}"
        self._recorder.normal(pod, "Scheduled", text)

    def _mark_unschedulable(self, pod: Json, message: str) -> None:
        """Write the condition and the event of an unschedulable Pod, unless unchanged."""
        condition = new_condition(
            "PodScheduled", "False", "Unschedulable", message, time(self._clock.now())
        )
        conditions: list[Json] = pod["status"].get("conditions") or []
        previous: Json = next((c for c in conditions if c["type"] == "PodScheduled"), {})
        if previous.get("message") == message:
            return
        pod["status"]["conditions"] = [c for c in conditions if c is not previous] + [condition]
        try:
            self._client.update_status(pod)
        except ApiError:
            return  # it changed; the watch event triggers a retry
        self._recorder.warning(pod, "FailedScheduling", message)


def _is_pending(pod: Json) -> bool:
    """Return whether a Pod awaits this scheduler: unbound, ungated, unfinished and undeleted."""
    spec = pod["spec"]
    return (
        not spec.get("nodeName")
        and not spec.get("schedulingGates")
        and spec.get("schedulerName", _NAME) == _NAME
        and "deletionTimestamp" not in pod["metadata"]
        and not predicates.finished(pod)
    )


def _waiting_since(pod: Json) -> tuple[str, str, str]:
    metadata = pod["metadata"]
    return metadata["creationTimestamp"], metadata["namespace"], metadata["name"]
