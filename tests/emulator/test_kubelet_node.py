"""kubelet's node objects, configz and Pod statuses."""

from typing import Any

import pytest

from emulator import Cluster
from emulator.contracts import Json
from tests.emulator.http_client import HttpClient
from tests.emulator.kubelet_env import KubeletEnv, kubelet_env, recorded, without_ids

FILE = "35-kubelet-node-objects"


def test_node_and_csinode_match_the_recording(env: KubeletEnv) -> None:
    """The Node's labels, conditions and address types, and the CSINode's spec, are as recorded."""
    node = env.node_object()
    wanted = recorded(FILE, "Node")["object"]
    assert node["metadata"]["labels"] == wanted["metadata"]["labels"]
    summary = [
        (c["type"], c["status"], c["reason"], c["message"]) for c in node["status"]["conditions"]
    ]
    assert summary == [
        (c["type"], c["status"], c["reason"], c["message"]) for c in wanted["status"]["conditions"]
    ]
    kinds = [address["type"] for address in node["status"]["addresses"]]
    assert kinds == [address["type"] for address in wanted["status"]["addresses"]]
    assert set(node["status"]["nodeInfo"]) >= {
        "kubeletVersion",
        "operatingSystem",
        "architecture",
    }
    assert node["spec"].get("taints") is None
    assert env.csinode()["spec"] == recorded(FILE, "CSINode")["object"]["spec"]


def test_the_lease_is_renewed(env: KubeletEnv) -> None:
    """The Lease has the recorded form, and its time moves every ten seconds."""
    client = env.cluster.client

    def lease() -> Json:
        return client.get("coordination.k8s.io/v1", "Lease", "node-a", namespace="kube-node-lease")

    wanted = recorded(FILE, "Lease")["object"]
    first = lease()
    assert without_ids(first["metadata"]["ownerReferences"]) == without_ids(
        wanted["metadata"]["ownerReferences"]
    )
    assert {**first["spec"], "renewTime": ""} == {**wanted["spec"], "renewTime": ""}
    assert first["spec"]["renewTime"] == "2026-01-01T00:00:00.000000Z"
    env.advance(25)
    assert lease()["spec"]["renewTime"] == "2026-01-01T00:00:20.000000Z"


def test_a_quiet_node_writes_nothing_but_its_heartbeat(env: KubeletEnv) -> None:
    """The only writes are a Lease renewal every ten seconds and a status every five minutes."""
    before = env.cluster.api.store.version
    env.advance(600)
    written = env.cluster.api.store.version - before
    assert written == 60 + 2


def test_configz_is_served_through_the_node_proxy() -> None:
    """configz shows the node's kubelet configuration, and requires the nodes/proxy permission."""
    path = "/api/v1/nodes/node-a/proxy/configz"
    with Cluster() as cluster:
        node = cluster.add_node("node-a")
        admin = HttpClient(cluster.kubeconfig())
        alice = HttpClient(cluster.kubeconfig("alice"))
        status, body = admin.send("GET", path)
        shown = body["kubeletconfig"]
        wanted = recorded(FILE, "configz directly as admin")["response"]["body"]["kubeletconfig"]
        assert status == 200
        assert {key: shown[key] for key in wanted} == wanted

        node.configuration |= {
            "evictionHard": {"nodefs.available": "5%"},
            "imageGCHighThresholdPercent": None,
        }
        shown = admin.send("GET", path)[1]["kubeletconfig"]
        assert shown["evictionHard"] == {"nodefs.available": "5%"}
        assert "imageGCHighThresholdPercent" not in shown

        status, body = alice.send("GET", path)
        refused = recorded(FILE, "proxy forbidden")["response"]
        assert status == 403
        assert body["message"] == refused["body"]["message"]
        status, body = admin.send("GET", "/api/v1/nodes/nope/proxy/configz")
        assert status == 404
        assert body == recorded(FILE, "proxy to a missing node")["response"]["body"]
        assert admin.send("GET", "/api/v1/nodes/node-a/proxy/healthz") == (200, "ok")
        assert admin.send("GET", "/api/v1/nodes/node-a/proxy/nope") == (
            404,
            "404 page not found\n",
        )
        node.stop_kubelet()
        status, body = admin.send("GET", path)
        assert status == 503
        assert body["reason"] == "ServiceUnavailable"


def pod_without_volumes(env: KubeletEnv, name: str, **spec: Any) -> Json:
    """Create a Pod without volumes, and return it once the cluster is idle."""
    env.add_pod(name, containers=[{"name": "c", "image": "rig.local/pause:1"}], volumes=[], **spec)
    return env.pod(name)


def test_a_pod_that_is_not_restarted_succeeds(env: KubeletEnv) -> None:
    """The Pod's volume is unpublished once, and the Pod object remains until it is deleted."""
    env.add_pod("job", restartPolicy="Never")
    assert env.pod("job")["status"]["phase"] == "Succeeded"
    assert len(env.plugin.named("NodeUnpublishVolume")) == 1
    env.node.restart_kubelet()
    env.delete_pod("job")
    assert not env.has_pod("job")
    assert len(env.plugin.named("NodeUnpublishVolume")) == 1


def test_pods_have_addresses_of_their_own(env: KubeletEnv) -> None:
    """Each Pod gets an address in its node's network; a freed one is given again."""
    first = pod_without_volumes(env, "one", hostNetwork=False)["status"]["podIP"]
    second = pod_without_volumes(env, "two", hostNetwork=False)["status"]["podIP"]
    assert first != second
    assert first.rpartition(".")[0] == env.node.address.rpartition(".")[0]
    env.delete_pod("one")
    assert pod_without_volumes(env, "three", hostNetwork=False)["status"]["podIP"] == first
    assert pod_without_volumes(env, "host")["status"]["podIP"] == env.node.address


def test_status_and_events_of_older_versions() -> None:
    """An older Kubernetes version omits newer status fields, and uses its own event messages."""
    with kubelet_env(kubernetes="1.29") as env:
        pod = pod_without_volumes(env, "old")
        assert "observedGeneration" not in pod["status"]
        assert "volumeMounts" not in pod["status"]["containerStatuses"][0]
        assert [event["message"] for event in env.events("old")][1:] == [
            "Created container c",
            "Started container c",
        ]


def test_a_node_name_too_long_for_sockets_is_refused() -> None:
    """A node whose socket paths exceed 107 bytes is refused with the length and what to do."""
    with Cluster() as cluster:
        with pytest.raises(ValueError, match="107 are possible: give the node a shorter name"):
            cluster.add_node("n" * 80)
        assert cluster.nodes == ()
