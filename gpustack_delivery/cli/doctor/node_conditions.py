"""Reports the nodes that are down or short of disk, ahead of the checks that show the symptoms."""

from collections.abc import Iterator
from typing import Final

from gpustack_delivery.api_types.resources import PODS
from gpustack_delivery.cli.doctor.finding import ProblemError, named
from gpustack_delivery.cli.doctor.objects import DISK_PRESSURE, ClusterObjects
from gpustack_delivery.cli.doctor.workloads import WORKER, labels_of
from gpustack_delivery.cli.shell import command
from gpustack_delivery.decisions.health import NODE_DOWN
from gpustack_delivery.decisions.pods.volumes import used_model_volumes
from gpustack_delivery.kube.objects import list_all

_REMEDIES: Final = {
    NODE_DOWN: "bring it back; delete its Node only if the machine is gone for good. For details",
    DISK_PRESSURE: (
        "free space on kubelet's disk; if the cache shares that disk, remove models as "
        "`Full cache` in docs/troubleshooting.md says. For details"
    ),
}


def check_node_conditions(objects: ClusterObjects) -> Iterator[ProblemError | str]:
    """Yield problems for the nodes that deliver or use models and are down or short of disk."""
    found: dict[str, list[str]] = {}
    for name in sorted(objects.troubles.keys() & _used_nodes(objects)):
        found.setdefault(objects.troubles[name], []).append(name)
    for trouble, names in found.items():
        describe = command("kubectl describe node {}", names[0])
        yield ProblemError(f"{named(names)}: {trouble}", _REMEDIES[trouble], describe)
    if not found:
        yield "no node that delivers or uses models is down or short of disk"


def _used_nodes(objects: ClusterObjects) -> set[str]:
    """Return the nodes that have or had a plugin, run a worker, or have a Pod with a model."""
    pods = list(list_all(objects.kube, PODS, label_selector=labels_of(WORKER)))
    used = {*objects.stores, *(plugin.node for plugin in objects.plugins)}
    if objects.troubles.keys() - used:  # otherwise all Pods would be listed in vain
        pods += [pod for pod in list_all(objects.kube, PODS) if any(used_model_volumes(pod))]
    return used | {pod["spec"].get("nodeName", "") for pod in pods}
