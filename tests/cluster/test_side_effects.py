"""A healthy, absent, hung or restarting worker does not disturb the rest of the cluster."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

import pytest

from tests.cluster import control_plane, nodes, side_effects
from tests.cluster.cluster import NAMESPACE, Cluster
from tests.cluster.config import CONTROL_PLANE

_WORKER = "deployment/gpustack-delivery-worker"


@contextmanager
def gone(cluster: Cluster) -> Iterator[None]:
    """Scale the worker to zero."""
    cluster.kubectl("scale", _WORKER, "-n", NAMESPACE, "--replicas=0")
    cluster.kubectl("wait", "--for=delete", "pod", "-n", NAMESPACE, "-l", _LABEL, "--timeout=10m")
    try:
        yield
    finally:
        cluster.kubectl("scale", _WORKER, "-n", NAMESPACE, "--replicas=2")


@contextmanager
def hanging(cluster: Cluster) -> Iterator[None]:
    """Suspend the workers, so that connections are accepted but get no response."""
    stopped = [
        process
        for node in cluster.nodes()
        for process in nodes.processes(cluster.config, node, "gpustack-delivery worker")
    ]
    assert stopped
    for process in stopped:
        os.kill(process, signal.SIGSTOP)
    try:
        yield
    finally:
        for process in stopped:
            with suppress(ProcessLookupError):  # kubelet has replaced it
                os.kill(process, signal.SIGCONT)


@contextmanager
def restarting(cluster: Cluster) -> Iterator[None]:
    """Replace the workers one by one."""
    cluster.kubectl("rollout", "restart", _WORKER, "-n", NAMESPACE)
    yield


_LABEL = "app.kubernetes.io/component=worker"
_State = Callable[[Cluster], AbstractContextManager[None]]


def restart_controllers(cluster: Cluster) -> None:
    """Restart the controller manager, as a control plane upgrade does."""
    cluster.config.kill("controllers", CONTROL_PLANE)
    control_plane.start_controllers(cluster.config)


@pytest.mark.every_version
def test_cluster_features_work_with_a_healthy_worker(cluster: Cluster) -> None:
    side_effects.check_all(cluster, namespaces=True)
    assert "FIELDS:" in cluster.kubectl("explain", "modelartifacts.spec")
    restart_controllers(cluster)
    side_effects.check_all(cluster, namespaces=True)


@pytest.mark.every_version
@pytest.mark.parametrize("state", [gone, hanging, restarting])
def test_cluster_features_work_with_an_unavailable_worker(cluster: Cluster, state: _State) -> None:
    """Garbage collection, quotas and kubectl work; namespace deletion completes on recovery."""
    with state(cluster):
        namespace = cluster.namespace(state.__name__)
        cluster.kubectl("delete", "namespace", namespace, "--wait=false")
        restart_controllers(cluster)
        side_effects.check_all(cluster)
    cluster.kubectl("rollout", "status", _WORKER, "-n", NAMESPACE, "--timeout=10m")
    side_effects.wait_deleted(cluster, namespace)
