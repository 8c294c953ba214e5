"""Reads the status of a Pod and of its containers."""

from collections.abc import Iterator, Mapping
from typing import Any

from gpustack_delivery.api_types.resources import Json


def phase(pod: Mapping[str, Any]) -> str:
    """Return a Pod's phase."""
    return str((pod.get("status") or {}).get("phase", "Pending"))


def has_ended(pod: Mapping[str, Any]) -> bool:
    """Return whether no container of a Pod will run again."""
    return phase(pod) in {"Succeeded", "Failed"}


def condition(body: Mapping[str, Any], kind: str) -> Json:
    """Return the condition of a type that a Pod or another object has, or `{}`."""
    conditions = (body.get("status") or {}).get("conditions") or ()
    return next((one for one in conditions if one["type"] == kind), {})


def containers_with_status(pod: Mapping[str, Any]) -> Iterator[tuple[Json, Json]]:
    """Yield each container that has a status, with that status, in the order of their start."""
    for kind in ("initContainer", "container"):
        listed = (pod.get("status") or {}).get(f"{kind}Statuses") or ()
        statuses = {one["name"]: one for one in listed}
        for container in pod["spec"].get(f"{kind}s") or ():
            if container["name"] in statuses:
                yield container, statuses[container["name"]]


def waiting(container: Mapping[str, Any]) -> Json:
    """Return why a container waits according to its status, or `{}`."""
    return (container.get("state") or {}).get("waiting") or {}


def last_exit(container: Mapping[str, Any]) -> Json:
    """Return how a container last ended according to its status, or `{}`."""
    state = container.get("state") or {}
    before = container.get("lastState") or {}
    return state.get("terminated") or before.get("terminated") or {}


def words(state: Mapping[str, Any]) -> str:
    """Return the reason and the message of a Pod's status or a container's state as one text."""
    return ": ".join(filter(None, (state.get("reason"), state.get("message"))))
