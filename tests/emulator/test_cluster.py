"""`Cluster`: its lifecycle, kubeconfigs, nodes and dump."""

import json
import stat
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from emulator import Cluster
from emulator.clock import ManualClock
from emulator.contracts import Json, ListOptions, Target
from emulator.errors import ApiError
from emulator.faults import Refuse
from emulator.node import NodeOptions


def test_stop_removes_threads_and_folder() -> None:
    """Threads and the private folder are gone after stop; stopping twice is no error."""
    before = set(threading.enumerate())
    cluster = Cluster()
    with pytest.raises(RuntimeError, match="call start"):
        cluster.kubeconfig()
    cluster.start()
    cluster.add_node("node-a")
    cluster.add_hub().add_repository("org/name", {"a": b"1"})
    folder = cluster.folder
    assert folder.is_dir()
    cluster.stop()
    cluster.stop()
    assert not folder.exists()
    assert set(threading.enumerate()) <= before


def test_two_clusters_are_isolated() -> None:
    with Cluster() as one, Cluster(kubernetes="1.29") as other:
        one.add_node("node-a")
        other.add_node("node-a")
        one.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "only-here"}})
        with pytest.raises(ApiError, match="not found"):
            other.client.get("v1", "Namespace", "only-here")
        versions = [
            c.client.get("v1", "Node", "node-a")["status"]["nodeInfo"]["kubeletVersion"]
            for c in (one, other)
        ]
        assert versions == ["v1.30.0", "v1.29.0"]
        assert one.url != other.url
        assert one.ca_pem != other.ca_pem


@pytest.mark.parametrize(("kubernetes", "before_write"), [("1.32", []), ("1.33", ["BOOKMARK"])])
def test_bookmarks_precede_the_first_write_only_from_1_33(
    kubernetes: str, before_write: list[str]
) -> None:
    """Up to Kubernetes 1.32, a watch gets bookmarks only after a write since the server started."""
    clock = ManualClock()
    driver = {"apiVersion": "storage.k8s.io/v1", "kind": "CSIDriver", "metadata": {"name": "a.b"}}
    with Cluster(kubernetes=kubernetes, clock=clock) as cluster:
        assert _watch_event_types(cluster, clock) == before_write
        cluster.client.create({**driver, "spec": {}})
        assert _watch_event_types(cluster, clock) == ["BOOKMARK"]
        cluster.faults.restart_api_server()
        assert _watch_event_types(cluster, clock) == before_write


def _watch_event_types(cluster: Cluster, clock: ManualClock) -> list[str]:
    """Return what kinds of events a watch of CSIDrivers saw until it ended."""
    api = cluster.client.api
    drivers = Target(api.resource("storage.k8s.io", "v1", "csidrivers"))
    version = str(api.store.version)
    options = ListOptions(resource_version=version, timeout_seconds=180, allow_watch_bookmarks=True)
    seen: list[str] = []
    watch = api.watch(drivers, options)
    reader = threading.Thread(target=lambda: seen.extend(event.type for event in watch))
    reader.start()
    while reader.is_alive():
        clock.advance(10)
    return sorted(set(seen))


def test_kubeconfig_is_private_and_names_its_user(cluster: Cluster) -> None:
    """The file is readable only by its owner, and holds server, CA and a token of the user."""
    path = cluster.kubeconfig()
    content = json.loads(path.read_text("utf-8"))
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert content["clusters"][0]["cluster"]["server"] == cluster.url
    assert content["users"][0]["user"]["token"]
    assert cluster.kubeconfig("alice") != path
    with pytest.raises(LookupError, match="create it first"):
        cluster.kubeconfig("system:serviceaccount:default:nobody")


def test_a_kubeconfigs_token_outlives_a_test(cluster: Cluster) -> None:
    """A kubeconfig's Pod-bound token is still accepted after hours, until the Pod is deleted."""
    spec = {"containers": [{"name": "c", "image": "i"}]}
    metadata = {"name": "p", "namespace": "default"}
    cluster.client.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    account = "system:serviceaccount:default:default"
    path = cluster.kubeconfig(account, pod=("default", "p"))
    token = json.loads(path.read_text("utf-8"))["users"][0]["user"]["token"]

    def authenticated() -> bool:
        review = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview"}
        body = {**review, "metadata": {}, "spec": {"token": token}}
        return bool(cluster.client.create(body)["status"].get("authenticated"))

    assert isinstance(cluster.clock, ManualClock)
    cluster.clock.advance(3 * 3600)
    assert authenticated()
    cluster.client.delete("v1", "Pod", "p", namespace="default")
    cluster.clock.advance(60)
    assert not authenticated()


def test_apply_uses_the_default_namespace_for_objects_without_one() -> None:
    objects: list[Json] = [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "own"}},
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}},
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "b", "namespace": "default"}},
    ]
    with Cluster() as cluster:
        applied = cluster.apply(objects, namespace="own")
    assert [obj["metadata"].get("namespace") for obj in applied] == [None, "own", "default"]


def test_the_namespace_of_a_cluster_scoped_object_is_dropped() -> None:
    """A ClusterRole that names a namespace is created and updated without it."""
    metadata = {"name": "a", "namespace": "absent"}
    role = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole"}
    with Cluster() as cluster:
        applied = cluster.apply([{**role, "metadata": metadata}] * 2)
    assert [obj["metadata"].get("namespace") for obj in applied] == [None, None]


def test_apply_takes_files_and_folders(tmp_path: Path) -> None:
    """Namespaces and CRDs are applied before the objects that depend on them."""
    config = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: c, namespace: late}\n"
    (tmp_path / "a.yaml").write_text(f"{config}data: {{a: '1'}}\n---\n", "utf-8")
    (tmp_path / "b.yml").write_text(
        "apiVersion: v1\nkind: Namespace\nmetadata: {name: late}\n", "utf-8"
    )
    with Cluster() as cluster:
        assert [obj["kind"] for obj in cluster.apply(tmp_path)] == ["Namespace", "ConfigMap"]
        changed = cluster.apply(tmp_path / "a.yaml")
        assert changed[0]["data"] == {"a": "1"}
        listed = [
            obj["metadata"]["name"]
            for obj in cluster.client.list("v1", "ConfigMap", namespace="late")
        ]
        assert "c" in listed


def test_node_options_set_the_status_the_disk_and_the_kubelet_configuration() -> None:
    options = NodeOptions({"nvidia.com/gpu": "8"}, 1 << 20, {"imageGCHighThresholdPercent": 70})
    with Cluster() as cluster:
        node = cluster.add_node("node-a", options=options)
        status = cluster.client.get("v1", "Node", "node-a")["status"]
        assert status["allocatable"]["nvidia.com/gpu"] == "8"
        assert node.disk.usage(node.cache_root).total_bytes == 1 << 20
        assert (node.configz() or {})["kubeletconfig"]["imageGCHighThresholdPercent"] == 70


def test_removed_nodes_name_can_be_reused(cluster: Cluster) -> None:
    """The new node has a new uid and an empty disk."""
    first = cluster.add_node("node-a")
    with pytest.raises(ValueError, match="already"):
        cluster.add_node("node-a")
    uid = cluster.client.get("v1", "Node", "node-a")["metadata"]["uid"]
    (first.cache_root / "left").touch()
    first.remove()
    second = cluster.add_node("node-a")
    assert cluster.nodes == (second,)
    assert cluster.client.get("v1", "Node", "node-a")["metadata"]["uid"] != uid
    assert list(second.cache_root.iterdir()) == []
    assert second.address != first.address


def test_the_dump_shows_the_clusters_state_without_tokens(cluster: Cluster) -> None:
    """The dump shows nodes, Pods, events, faults and hubs, and no tokens."""
    cluster.add_node("node-a")
    cluster.add_hub().add_repository("org/model", {"config.json": b"{}"})
    kubeconfig = json.loads(cluster.kubeconfig().read_text("utf-8"))
    cluster.faults.add(Refuse(503), verb="write", times=3)
    pod = {"name": "lost", "namespace": "default"}
    mount = {"name": "v", "mountPath": "/v"}
    spec = {
        "nodeName": "node-a",
        "containers": [{"name": "c", "image": "i", "volumeMounts": [mount]}],
        "volumes": [{"name": "v", "csi": {"driver": "absent.example.io"}}],
    }
    cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": pod, "spec": spec})
    cluster.settle()
    dump = cluster.dump()
    lines = dump.splitlines()
    assert lines[0].startswith("2026-01-01T00:00:00Z, version ")
    assert "1 nodes" in lines[0]
    assert any(line.startswith("node node-a Ready 127.20.1.1, drivers none") for line in lines)
    assert any(line.startswith("pod default/lost Pending on node-a: ") for line in lines)
    assert any(
        "FailedMount" in line and line.startswith("event default Pod/lost") for line in lines
    )
    assert "fault refuse times=3 verb=write, 0 hits" in lines
    assert any(line.startswith("hub http://127.0.0.1:") for line in lines)
    assert kubeconfig["users"][0]["user"]["token"] not in dump


def test_watches_that_break_are_opened_again(cluster: Cluster) -> None:
    """Pods are still scheduled and deleted after dropped watches and a compaction."""
    cluster.add_node("node-a")
    pod: Json = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "before", "namespace": "default"},
        "spec": {"containers": [{"name": "c", "image": "i"}]},
    }
    cluster.client.create(pod)
    cluster.settle()
    cluster.api.drop_watches()
    cluster.client.delete("v1", "Pod", "before", namespace="default")
    cluster.api.compact()
    cluster.client.create({**pod, "metadata": {"name": "after", "namespace": "default"}})
    cluster.settle()
    found = cluster.client.list("v1", "Pod")
    assert [(one["metadata"]["name"], one["status"]["phase"]) for one in found] == [
        ("after", "Running")
    ]


@pytest.mark.needs("kernel-mounts")
def test_kernel_mounts_are_visible_to_the_pod() -> None:
    """A real bind mount is readable, and does not prevent the removal of the cluster's folder."""
    program = """
from emulator import Cluster
with Cluster(kernel_mounts=True) as cluster:
    node = cluster.add_node("node-a")
    source, target = node.cache_root / "tree", node.kubelet_dir / "pods" / "t"
    source.mkdir(); target.mkdir()
    (source / "file").write_bytes(b"x")
    node.mounts.bind_read_only(source, target)
    assert node.read_file(target, "file") == b"x"
    folder = cluster.folder
print(folder)
assert not folder.exists()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)  # noqa: S603 - our own program
