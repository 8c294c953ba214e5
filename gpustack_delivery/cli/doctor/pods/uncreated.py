"""Finds workloads that use a model and cannot create their Pods, so that no Pod shows the error."""

from collections.abc import Iterator
from typing import Any, Final

from gpustack_delivery.api_types.resources import DRIVER_NAME, Json
from gpustack_delivery.api_types.wire import optional_time
from gpustack_delivery.cli.doctor.finding import NoticeError
from gpustack_delivery.cli.doctor.objects import ClusterObjects, full_name, resource_of
from gpustack_delivery.cli.shell import command
from gpustack_delivery.decisions.pods.claims import claimed
from gpustack_delivery.kube.objects import event_time, get_or_none, last_event

_LONGEST_BACKOFF_SECONDS: Final = 1200.0
"""Longer than the 1,000 seconds for which Kubernetes' controllers back off at most."""


class Uncreated:
    """Finds workloads that cannot create their Pods, from FailedCreate Events.

    Pass every Pod to `saw` first, and then call `check`.
    """

    def __init__(self, objects: ClusterObjects, now: float) -> None:
        self._objects = objects
        self._now = now
        self._created_at: dict[str, float] = {}  # of each owner's newest Pod

    def saw(self, pod: Json) -> None:
        """Record a Pod's creation time, so that its owners' earlier failures are ignored."""
        created = optional_time(pod["metadata"].get("creationTimestamp")) or 0.0
        for owner in pod["metadata"].get("ownerReferences") or ():
            self._created_at[owner["uid"]] = max(created, self._created_at.get(owner["uid"], 0.0))

    def check(self) -> Iterator[NoticeError]:
        """Yield a warning for each workload with a model whose last try to create a Pod failed."""
        for uid, events in self._objects.events("reason=FailedCreate").items():
            event = last_event(events)
            since = max(self._created_at.get(uid, 0.0), self._now - _LONGEST_BACKOFF_SECONDS)
            about = event["involvedObject"]
            if event_time(event) < since or not about.get("apiVersion"):
                continue
            kind = about["kind"]
            namespace = about.get("namespace", "")
            resource = resource_of(about["apiVersion"], kind)
            owner = get_or_none(self._objects.kube, resource, about["name"], namespace)
            if owner and _wants_pods(owner) and _wants_a_model(owner.get("spec")):
                yield NoticeError(
                    f"{kind} {full_name(owner)} cannot create its Pods: {event.get('message')}",
                    "correct that; the controller tries again within 17 minutes",
                    command("kubectl describe {} -n {} {}", kind.lower(), namespace, about["name"]),
                )


def _wants_pods(owner: Json) -> bool:
    spec = owner.get("spec") or {}
    status = owner.get("status") or {}
    enough = "replicas" in spec and status.get("replicas", 0) >= spec["replicas"]
    ended = status.get("completionTime") or owner["metadata"].get("deletionTimestamp")
    return not (enough or ended or spec.get("suspend"))


def _wants_a_model(part: Any) -> bool:
    """Return whether a workload's spec has a model volume, wherever its Pod templates are."""
    if isinstance(part, list):
        return any(map(_wants_a_model, part))
    if not isinstance(part, dict):
        return False
    ours = part.get("driver") == DRIVER_NAME or claimed(part) is not None
    return ours or any(map(_wants_a_model, part.values()))
