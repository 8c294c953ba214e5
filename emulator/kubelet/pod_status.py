"""Pure functions that compute a Pod's status like the kubelet of a given version."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

from emulator.contracts import Json
from emulator.timestamps import time


@dataclass(frozen=True, slots=True)
class ContainerTimes:
    """When a Pod's containers started and finished."""

    started: float | None = None
    finished: float | None = None

    @property
    def running(self) -> bool:
        return self.started is not None and self.finished is None


@dataclass(frozen=True, slots=True)
class StatusContext:
    """What a Pod's status depends on besides the Pod and its containers' times."""

    address: str  # of the node
    pod_address: str
    minor: int  # of the Kubernetes version
    volumes_ready: bool = False


def status(pod: Json, times: ContainerTimes, context: StatusContext, now: float) -> Json:
    """Return a Pod's status."""
    before = pod.get("status", {})
    phase = _phase(times)
    observed = _observed(pod, context)
    if pod["spec"].get("hostNetwork"):
        address = context.address
    else:
        address = context.pod_address
    result: Json = {
        **observed,
        "phase": phase,
        "conditions": _conditions(pod, times, context, now),
        "hostIP": context.address,
        "hostIPs": [{"ip": context.address}],
        "startTime": before.get("startTime") or time(now),
        "containerStatuses": [
            _container(pod, c, times, context) for c in pod["spec"]["containers"]
        ],
        "qosClass": before.get("qosClass", "BestEffort"),
    }
    if times.started is not None or pod["spec"].get("hostNetwork"):
        result |= {"podIP": address, "podIPs": [{"ip": address}]}
    return result


def _phase(times: ContainerTimes) -> str:
    if times.finished is not None:
        return "Succeeded"
    if times.started is None:
        return "Pending"
    return "Running"


def _observed(pod: Json, context: StatusContext) -> Json:
    """Return the observedGeneration field, which exists from Kubernetes 1.34 on."""
    generation = pod["metadata"].get("generation")
    if context.minor >= 34 and generation:
        return {"observedGeneration": generation}
    return {}


def _conditions(pod: Json, times: ContainerTimes, context: StatusContext, now: float) -> list[Json]:
    ended = times.finished is not None
    sandbox = {"status": "False"}
    if not ended and (times.running or context.volumes_ready):
        sandbox["status"] = "True"
    ready: Json = {"status": "False"}
    if times.running:
        ready["status"] = "True"
    if ended:
        ready["reason"] = "PodCompleted"
    elif not times.running:
        names = " ".join(container["name"] for container in pod["spec"]["containers"])
        ready["reason"] = "ContainersNotReady"
        ready["message"] = f"containers with unready status: [{names}]"
    initialized: Json = {"status": "True"}
    if ended:
        initialized["reason"] = "PodCompleted"
    wanted = {
        "PodReadyToStartContainers": sandbox,
        "Initialized": initialized,
        "Ready": ready,
        "ContainersReady": ready,
        "PodScheduled": {"status": "True"},
    }
    kept = [c for c in pod.get("status", {}).get("conditions") or () if c["type"] not in wanted]
    return [_condition(pod, kind, content, context, now) for kind, content in wanted.items()] + kept


def _condition(pod: Json, kind: str, content: Json, context: StatusContext, now: float) -> Json:
    before: Sequence[Json] = pod.get("status", {}).get("conditions") or ()
    since = time(now)
    for condition in before:
        if condition["type"] == kind and condition["status"] == content["status"]:
            since = condition.get("lastTransitionTime") or since
            break
    return {
        "type": kind,
        **_observed(pod, context),
        "lastProbeTime": None,
        "lastTransitionTime": since,
        **content,
    }


def _container(pod: Json, container: Json, times: ContainerTimes, context: StatusContext) -> Json:
    result: Json = {
        "name": container["name"],
        "state": _state(pod, container, times),
        "lastState": {},
        "ready": times.running,
        "restartCount": 0,
        "image": container["image"],
        "imageID": "",
        "started": times.running,
    }
    if times.started is not None:
        result["imageID"] = "sha256:" + hashlib.sha256(container["image"].encode()).hexdigest()
        result["containerID"] = _container_id(pod, container)
    if context.minor >= 31 and container.get("volumeMounts"):
        result["volumeMounts"] = [_mounted(mount) for mount in container["volumeMounts"]]
    return result


def _state(pod: Json, container: Json, times: ContainerTimes) -> Json:
    if times.started is None:
        return {"waiting": {"reason": "ContainerCreating"}}
    if times.finished is None:
        return {"running": {"startedAt": time(times.started)}}
    return {
        "terminated": {
            "exitCode": 0,
            "reason": "Completed",
            "startedAt": time(times.started),
            "finishedAt": time(times.finished),
            "containerID": _container_id(pod, container),
        }
    }


def _container_id(pod: Json, container: Json) -> str:
    seed = f"{pod['metadata']['uid']}/{container['name']}".encode()
    return "containerd://" + hashlib.sha256(seed).hexdigest()


def _mounted(mount: Json) -> Json:
    parts = {"name": mount["name"], "mountPath": mount["mountPath"]}
    if mount.get("readOnly"):
        parts |= {"readOnly": True, "recursiveReadOnly": "Disabled"}
    return parts
