"""Chooses the Event that says why a Pod is waiting.

That is usually the newest. But Kubernetes reports some failures only once, or in turn with Normal
Events, and a download's progress would hide those of the Pod's other volumes.
"""

from collections.abc import Sequence
from typing import Final

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.cli.doctor.pods.facts import lost_its_sandbox
from gpustack_delivery.decisions.pods.mount_events import MountEvent
from gpustack_delivery.decisions.pods.volumes import model_volume_names, volumes_are_mounted
from gpustack_delivery.kube.objects import event_time, last_event

RETRY_SECONDS: Final = 200.0
"""kubelet retries a failed mount within this time."""
_ATTACH_FAILED: Final = "FailedAttachVolume"
_ATTACHED: Final = "SuccessfulAttachVolume"


def most_relevant_event(pod: Json, events: Sequence[Json], now: float) -> Json:
    """Return the Event of a Pod that shows what it waits for, or `{}`."""
    # This Normal Event is repeated for as long as the sandbox cannot be created.
    events = [event for event in events if event.get("reason") != "SandboxChanged"]
    newest = last_event(events)
    if volumes_are_mounted(pod) and not lost_its_sandbox(pod):
        return newest
    if newest.get("reason") == "Pulling":
        return newest  # kubelet may report the sandbox only after the pull
    return last_event(_failures_of_other_volumes(pod, events, now)) or newest


def _failures_of_other_volumes(pod: Json, events: Sequence[Json], now: float) -> list[Json]:
    ours = model_volume_names(pod)
    failures = [
        event
        for event in events
        if event.get("reason") == "FailedMount"
        and MountEvent.of(event.get("message", "")).volume not in {"", *ours}
        and now - event_time(event) < RETRY_SECONDS
    ]
    attach = last_event(one for one in events if one.get("reason") in {_ATTACH_FAILED, _ATTACHED})
    if attach.get("reason") == _ATTACH_FAILED:
        failures.append(attach)
    return failures
