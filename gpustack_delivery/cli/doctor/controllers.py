"""Finds the objects that the worker's controllers keep failing to reconcile.

It reads the worker's log, because the metrics count failures but do not name their objects.
"""

from collections.abc import Iterator
from typing import Final

from gpustack_delivery.api_types.resources import PODS, Json
from gpustack_delivery.api_types.wire import parse_time
from gpustack_delivery.cli.doctor.finding import NoticeError, ProblemError, named
from gpustack_delivery.cli.doctor.workloads import WORKER, labels_of
from gpustack_delivery.cli.shell import command
from gpustack_delivery.decisions.pods.status import phase
from gpustack_delivery.errors import KubeError
from gpustack_delivery.kube import controller
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.ports import Kube
from gpustack_delivery.terminal import one_line

_RECENT: Final = "container=main&timestamps=true&sinceSeconds=900&tailLines=5000"
_PERSISTENT_SECONDS: Final = 30.0
_TIMEOUT_SECONDS: Final = 15.0


def check_controllers(kube: Kube, worker: Json, now: float) -> Iterator[ProblemError | str]:
    """Yield a problem for each controller that keeps failing for some objects."""
    namespace = worker["metadata"]["namespace"]
    log = ""
    selector = "app.kubernetes.io/component=worker"
    show_log = command(
        "kubectl logs -n {} -l {} -c main --since=15m --tail=-1", namespace, selector
    )
    for pod in list_all(kube, PODS, namespace, label_selector=labels_of(WORKER)):
        if phase(pod) != "Running":
            continue
        path = f"{PODS.path(namespace, pod['metadata']['name'], 'log')}?{_RECENT}"
        try:
            log += kube.get_raw(path, timeout_seconds=_TIMEOUT_SECONDS).decode(errors="replace")
        except KubeError as error:
            if error.code in (404, 501):  # the Pod has just gone, or the cluster is emulated
                continue
            message = f"a worker's log cannot be read: {error.detail or error}"
            raise NoticeError(message, "look for `failed` in it", show_log) from None
    times: dict[tuple[str, str], list[float]] = {}
    errors = {}
    for time, name, key, why in controller.read_failures(log):
        times.setdefault((name, key), []).append(parse_time(time))
        errors[name, key] = why
    failing: dict[str, list[str]] = {}
    for (name, key), found in times.items():
        if _still_fails(found, now):
            failing.setdefault(name, []).append(key)
    for name, keys in failing.items():
        message = f"{name} keeps failing for {named(keys)}: {one_line(errors[name, keys[-1]])}"
        yield ProblemError(
            message, "check for a missing permission or a policy that denies the write", show_log
        )
    if not failing:
        yield "none keeps failing"


def _still_fails(times: list[float], now: float) -> bool:
    """Return whether an object's reconcile is still failing, given the times of its failures.

    A success is not logged, so the object counts as recovered once another failure is overdue. The
    backoff doubles each time and jitter can halve any one pause, so the next pause is at most four
    times the last one.
    """
    if len(times) < 3 or times[-1] - times[0] < _PERSISTENT_SECONDS:
        return False
    return now - times[-1] <= min(4 * (times[-1] - times[-2]), controller.MAX_BACKOFF_SECONDS) + 5
