"""How the in-process installation starts a plugin."""

import threading
from contextlib import closing
from itertools import count

from conformance.embedded import Embedded, host_fault
from emulator.clock import ManualClock
from emulator.cluster import Cluster
from emulator.kubelet.pods import PodWorker


def test_the_peer_address_is_awaited_although_the_cluster_looks_idle(monkeypatch):
    """Kubelet starts the plugin's Pod only after `settle` has returned too early."""
    settled, run = threading.Event(), PodWorker._run_containers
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
