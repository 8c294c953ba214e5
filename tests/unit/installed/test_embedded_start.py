"""How the in-process installation starts a plugin."""

import threading
from contextlib import closing
from itertools import count

from conformance.embedded import Embedded, host_fault
from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.kubelet.pods import PodWorker
from gpustack_delivery.peers.client import PeerClient
from gpustack_delivery.peers.messages import ProgressRequest
from gpustack_delivery.peers.options import OFF
from tests.unit.peers.harness import fake_peer


def test_a_long_poll_to_a_peer_does_not_time_out_under_a_manual_clock():
    def answer_late(_, wire):
        threading.Event().wait(OFF.progress_seconds + 0.5)
        wire.respond(200, b'{"readable_bytes": 7}')

    with Cluster(clock=ManualClock(), translate=host_fault) as cluster:
        node = cluster.add_node("node-a")
        with closing(Embedded(cluster, values={"modelManager": {"port": 9000}})) as embedded:
            embedded.install()
            options = embedded._peer_sync(node, embedded._plugin_pod(node))
            with closing(PeerClient(options)) as client, fake_peer(answer_late) as (_, url):
                poll = ProgressRequest(wait_seconds=2)
                digest = "sha256:" + "a" * 64
                seconds = client.overdue_seconds
                assert client.progress(url, digest, poll, seconds).readable_bytes == 7


def test_the_peer_address_is_awaited_although_the_cluster_looks_idle(monkeypatch):
    """The plugin gets its Pod's IP even if `Cluster.settle` returns before the Pod has started."""
    settled = threading.Event()
    run = PodWorker._run_containers
    monkeypatch.setattr(PodWorker, "_run_containers", lambda pod: settled.wait(60) and run(pod))
    with Cluster(clock=ManualClock(), translate=host_fault) as cluster:
        node = cluster.add_node("node-a")
        with closing(Embedded(cluster, values={"modelManager": {"port": 9000}})) as embedded:
            embedded.install()
            calls = count()
            monkeypatch.setattr(cluster, "settle", lambda: next(calls) and settled.set())
            try:
                options = embedded._peer_sync(node, embedded._plugin_pod(node))
            finally:
                settled.set()
            (pod,) = cluster.client.list("v1", "Pod", namespace=embedded.namespace)
            assert options.host == pod["status"]["podIP"]
