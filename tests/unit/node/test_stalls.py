"""A stalled download shows in a metric and in the node's status."""

from emulator.clock import ManualClock
from gpustack_delivery.api_types.node_store import ByteSource, NodeStoreStatus
from gpustack_delivery.decisions.authorization import AccessType, MountRequest
from gpustack_delivery.decisions.node.reporting import is_stalled
from gpustack_delivery.node.attempt_state import AttemptProgress
from gpustack_delivery.node.stalls import Stalls
from tests.unit.node.harness import NodeHarness

BLOCKED = "gpustack_model_manager_blocked_pods"


def test_neither_another_download_nor_a_retry_hides_a_stall() -> None:
    waiting = [
        MountRequest("v", "/t", "/t", AccessType.MOUNT, True, "n", "a", "u", digest, pod_uid=pod)  # noqa: FBT003
        for digest, pod in (("flows", "1"), ("stuck", "2"), ("stuck", "3"))
    ]
    clock = ManualClock()
    stalls = Stalls(lambda: waiting, clock)

    def read(**held: int) -> tuple[frozenset[str], int]:
        clock.advance(100)
        stalls.update(AttemptProgress(key, 99, n, ByteSource.HUB) for key, n in held.items())
        return stalls.digests(), len(stalls.pods())

    read(flows=1, stuck=50)
    read(flows=2)
    assert read(flows=3, stuck=0) == (frozenset(), 0)
    assert read(flows=4, stuck=50) == (frozenset({"stuck"}), 2)
    assert read(flows=5, stuck=51) == (frozenset(), 0)


def test_a_plugin_reports_a_stall_until_it_ends(node: NodeHarness) -> None:
    digest = node.start_blocked_download()

    def is_reported() -> bool:
        return is_stalled(NodeStoreStatus.from_wire(node.status()), digest)

    def kubelet_asks_again() -> bool:
        node.publish(digest)
        node.clock.advance(20)
        return is_reported()

    node.advance_until(kubelet_asks_again)
    assert node.metric("gpustack_model_manager_stalled_pods") == 1
    assert node.metric(BLOCKED) == 1
    assert node.condition("Ready")["status"] == "True"
    node.hub.gate.set()
    node.mount(digest)
    assert node.metric("gpustack_model_manager_stalled_pods") == 0
    node.advance_until(lambda: not is_reported())


def test_a_refused_pod_counts_as_blocked_until_it_mounts_or_stops_asking(node: NodeHarness) -> None:
    """The metric of blocked Pods drops a Pod when it mounts, or 200 seconds after its last call.

    kubelet does not tell the plugin that a Pod which never mounted is gone.
    """
    digest = node.start_with_mount()
    for pod in ("mended", "deleted", "deleted"):
        node.publish("sha256:" + "0" * 64, pod)
    assert node.metric(BLOCKED) == 2
    node.mount(digest, "mended")
    assert node.metric(BLOCKED) == 1
    node.clock.advance(201)
    assert node.metric(BLOCKED) == 0
