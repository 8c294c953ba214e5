"""A firewall separates a plugin from its peers, and then from the API server."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from gpustack_delivery.api_types.plugin_pods import PluginPod
from gpustack_delivery.api_types.resources import GROUP
from tests.cluster import nodes
from tests.cluster.cluster import NAMESPACE, Cluster, resolved
from tests.cluster.life.test_doctor import READ, Operator
from tests.cluster.pods import hashes, pod, warnings
from tests.cluster.waiting import eventually


@contextmanager
def dropped(cluster: Cluster, port: int) -> Iterator[None]:
    """Drop the traffic between node-2's plugin and a port, in its Pod's own network namespace."""
    process = nodes.processes(cluster.config, 2, "gpustack-delivery model-manager")[0]
    iptables = ("nsenter", "-t", str(process), "--net", "iptables")

    def change_rules(action: str) -> None:
        # Both directions, or an open watch would still deliver its next events.
        for chain, end in ("OUTPUT", "--dport"), ("INPUT", "--sport"):
            cluster.config.run(*iptables, action, chain, "-p", "tcp", end, str(port), "-j", "DROP")

    change_rules("-A")
    try:
        yield
    finally:
        change_rules("-D")


def plugin(cluster: Cluster) -> dict[str, Any]:
    """Return the plugin's Pod on node-2."""
    pods: list[dict[str, Any]] = cluster.get("pods", namespace=NAMESPACE)["items"]
    on_node = (one for one in pods if one["spec"].get("nodeName") == "node-2")
    return next(one for one in on_node if "model-manager" in one["metadata"]["name"])


def test_a_plugin_behind_a_firewall_is_diagnosed_and_recovers(
    cluster: Cluster, tmp_path: Path
) -> None:
    """`doctor` names each blocked link, cached models still mount, and no restart is needed."""
    operator, namespace = Operator(cluster, tmp_path), cluster.namespace("cut-off")
    # No other test selects these files, so node-2 has to ask its peer.
    known = resolved(cluster, namespace, "known", "demo/model", ignorePatterns=["*.safetensors"])
    before = plugin(cluster)
    inside = f"kubectl exec -n {NAMESPACE} {before['metadata']['name']} -c main --"

    def doctor_on_node() -> str:
        return " ".join(operator.shell(f"{inside} gpustack-delivery doctor").stdout.split())

    def copies() -> object:
        status = cluster.get(f"modelartifacts.{GROUP}", "known", namespace)["status"]
        return status.get("nodes", {}).get("ready")

    cluster.apply(pod("first", known, "node-1", READ))
    eventually(lambda: copies() == 1, "node-1 has the model")
    with dropped(cluster, 32445):
        cluster.apply(pod("second", known, "node-2", READ))
        operator.told("node-2 cannot connect to the peer port 32445 of node-1")
        assert "cannot connect to the peer port 32445 of node-1" in doctor_on_node()
        eventually(lambda: copies() == 2, "node-2 has the model from the hub")

    with dropped(cluster, int(operator.run(f"{inside} printenv KUBERNETES_SERVICE_PORT"))):
        new = resolved(cluster, namespace, "new", "demo/model", ignorePatterns=["*.safetensors"])
        assert "this node is cut off" in doctor_on_node()
        eventually(lambda: not PluginPod.from_wire(plugin(cluster)).ready, "the plugin is unready")
        operator.told("node-2: the plugin's Pod is not ready")
        eventually(lambda: copies() == 1, "the artifact no longer counts node-2")
        assert "node-2" not in operator.run(f"gpustack-delivery models -n {namespace}")
        cluster.apply(pod("known", known, "node-2", READ), pod("new", new, "node-2", READ))
        hashes(cluster, "known", namespace)
        eventually(lambda: "cut off" in str(warnings(cluster, "new", namespace)), "the Pod is told")

    hashes(cluster, "new", namespace)
    eventually(lambda: copies() == 2, "the artifact counts node-2 again")
    assert "peer port" not in " ".join("".join(operator.complaints()).split())
    assert plugin(cluster)["status"]["containerStatuses"] == before["status"]["containerStatuses"]
