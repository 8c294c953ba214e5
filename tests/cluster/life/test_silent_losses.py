"""The silent loss of the Settings' Secret, a cache's files or a cache's disk is reported."""

import json
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from gpustack_delivery.api_types.resources import DRIVER_NAME, GROUP, STORED_VERSION
from gpustack_delivery.decisions.settings import SECRET_NAME, SIGNATURE_POLICY
from tests import progress
from tests.cluster import nodes
from tests.cluster.cluster import NAMESPACE, RELEASE, Cluster, resolved
from tests.cluster.config import ProgramFailed
from tests.cluster.pods import hashes, pod, warnings
from tests.cluster.waiting import eventually

_CHART = Path(__file__).parents[3] / "chart"
_DISK = "/var/lib/gpustack"
_READ = "sha256sum /model/config.json"
_MEMORY = f"/var/lib/kubelet/plugins/{DRIVER_NAME}/cache-place.json"


def on_node(cluster: Cluster, node: int, script: str) -> str:
    return cluster.config.run(*nodes.enter(cluster.config, node), "sh", "-c", script)


def condition(item, kind):
    found = (item.get("status") or {}).get("conditions") or ()
    return next((one for one in found if one["type"] == kind), {})


def store(cluster, node):
    return cluster.get(f"nodemodelstores.{STORED_VERSION}.{GROUP}", f"node-{node}")


def doctor(cluster):
    """Run `doctor --strict`; return its output on one line if it fails, and "" if it passes."""
    program = Path(sys.executable).with_name("gpustack-delivery")
    command = [program, "doctor", "--strict", "--kubeconfig", cluster.config.kubeconfig]
    done = progress.run("doctor", [str(word) for word in command])
    return " ".join(done.stdout.split()) if done.returncode else ""


def restart(cluster, component, *where):
    selector = f"app.kubernetes.io/component={component}"
    cluster.kubectl("delete", "pods", "-n", NAMESPACE, "-l", selector, *where)


def restart_plugin(cluster, node):
    restart(cluster, "model-manager", f"--field-selector=spec.nodeName=node-{node}")


def told(cluster, name, namespace):
    return any("ModelDamaged" in line for line in warnings(cluster, name, namespace))


def own(kind, name, namespace, spec):
    metadata = {"name": name, "namespace": namespace}
    api = f"{GROUP}/{STORED_VERSION}"
    return {"apiVersion": api, "kind": kind, "metadata": metadata, "spec": spec}


def test_the_signature_policy_outlives_the_deleted_settings_secret(cluster: Cluster) -> None:
    """Unsigned models stay refused, even by a restarted worker, until the policy is reset."""
    namespace = cluster.namespace("signed")
    policy = json.dumps({"namespaces": [namespace], "signers": []})
    cluster.set_setting(SIGNATURE_POLICY.name, policy)

    def refused(name):
        source = {"huggingFace": {"repository": "demo/model"}}
        with suppress(ProgramFailed):  # the worker may be starting
            cluster.apply(own("ModelArtifact", name, namespace, {"source": source}))
            found = cluster.get(f"modelartifacts.{GROUP}", name, namespace)
            return condition(found, "Resolved").get("reason") == "NotSigned"
        return False

    eventually(lambda: refused("before"), "the unsigned model is refused")
    cluster.kubectl("delete", "secret", SECRET_NAME, "-n", NAMESPACE)
    eventually(lambda: "SettingLost" in str(warnings(cluster, SECRET_NAME, NAMESPACE)), "an Event")
    holder = f"validatingwebhookconfigurations/{RELEASE}"  # as `helm upgrade --force` leaves it
    cluster.kubectl("annotate", holder, f"kept.settings.gpustack.ai/{SIGNATURE_POLICY.name}-")
    restart(cluster, "worker")
    eventually(lambda: refused("after"), "the new worker refuses it too")
    assert refused("before")
    shown = cluster.get("settings.gpustack.ai", SIGNATURE_POLICY.name, NAMESPACE)["status"]
    said = doctor(cluster)

    where = (SIGNATURE_POLICY.name, "-n", NAMESPACE, "--type=merge")
    cluster.kubectl("patch", "settings.gpustack.ai", *where, "-p", '{"spec":{"value":null}}')
    resolved(cluster, namespace, "after", "demo/model")
    cluster.serve_models()
    assert shown["value"] == policy
    assert SIGNATURE_POLICY.name in said


def test_an_emptied_cache_is_reported_and_its_pinned_model_is_downloaded_again(
    cluster: Cluster,
) -> None:
    namespace = cluster.namespace("emptied")
    artifact = resolved(cluster, namespace, "model", "demo/model")
    cluster.apply(pod("reader", artifact, "node-1", _READ))
    good = hashes(cluster, "reader", namespace)
    pool = {"nodeSelector": {"matchLabels": {"kubernetes.io/hostname": "node-1"}}}
    grant = {"storeRefs": [{"name": namespace}], "quota": {"bytes": "1Gi"}, "allowPinned": True}
    prefetch = {
        "artifactRef": {"name": "model"},
        "bindingRef": {"name": "grant"},
        "placement": pool,
        "retention": {"pinned": True},
    }
    cluster.apply(own("ModelStore", namespace, "", pool))
    cluster.apply(own("ModelStoreBinding", "grant", namespace, grant))
    cluster.apply(own("ModelPrefetch", "warm", namespace, prefetch))

    def settled():
        found = store(cluster, 1)
        applied = found["status"]["observedGeneration"] == found["metadata"]["generation"]
        return applied and found["spec"].get("pinned")

    (digest,) = eventually(settled, "the model is pinned")
    on_node(cluster, 1, f"rm -rf {_DISK}/models/*")
    eventually(lambda: told(cluster, "reader", namespace), "the Pod is told")
    marker = f"{_DISK}/models/published/{digest[7:]}/marker"
    eventually(lambda: on_node(cluster, 1, f"ls {marker} || true").strip() == marker, "it is back")
    assert condition(store(cluster, 1), "ModelsDamaged")["status"] == "True"
    said = doctor(cluster)

    cluster.apply(pod("second", artifact, "node-1", _READ))
    assert hashes(cluster, "second", namespace) == good
    on_node(cluster, 1, f"rm -rf {_DISK}/models")
    cluster.apply(pod("third", artifact, "node-1", _READ))
    assert hashes(cluster, "third", namespace) == good
    eventually(lambda: told(cluster, "second", namespace), "the next plugin tells the Pod")
    assert not told(cluster, "third", namespace)
    cluster.kubectl("delete", "namespace", namespace)
    cluster.kubectl("delete", f"modelstores.{GROUP}", namespace)
    assert f"{namespace}/reader" in said


@pytest.fixture
def disks(cluster: Cluster):
    """Give each node's cache a disk of its own; yield the script that mounts it."""
    mount = f"mount --bind /run/disk {_DISK}"

    def on_every_node(script):
        for node in cluster.nodes():
            on_node(cluster, node, f"{script}; rm -f {_MEMORY}")
        restart(cluster, "model-manager")

    on_every_node(f"mkdir -p /run/disk && mount -t tmpfs -o size=1g disk /run/disk && {mount}")
    yield mount
    require(cluster, "")
    on_every_node(f"umount {_DISK} /run/disk")


def require(cluster, mount):
    value = f"--set=modelManager.requiredMount={mount}"
    cluster.helm("upgrade", RELEASE, _CHART, "-n", NAMESPACE, "--reuse-values", value)
    plugins = f"daemonset/{RELEASE}-model-manager"
    cluster.kubectl("rollout", "status", "-n", NAMESPACE, plugins, "--timeout=5m")


def test_a_missing_cache_disk_is_reported(cluster: Cluster, disks: str) -> None:
    """If the cache's disk is not mounted, the plugin uses the root disk and reports CacheMoved.

    With `requiredMount` set, the plugin waits for the disk instead.
    """
    namespace = cluster.namespace("disk")
    artifact = resolved(cluster, namespace, "model", "demo/model")
    cluster.apply(pod("first", artifact, "node-2", _READ))  # An empty cache may move unreported.
    hashes(cluster, "first", namespace)
    cluster.kubectl("delete", "pod", "first", "-n", namespace)
    eventually(lambda: '"/models"' in on_node(cluster, 2, f"cat {_MEMORY} || true"), "it is known")
    on_node(cluster, 2, f"umount {_DISK}")
    restart_plugin(cluster, 2)
    moved = eventually(lambda: condition(store(cluster, 2), "CacheMoved"), "the move is named")
    assert "was /models on a filesystem of 1.0 GiB" in moved["message"]
    said = doctor(cluster)
    on_node(cluster, 2, disks)
    require(cluster, _DISK)
    eventually(lambda: not condition(store(cluster, 2), "CacheMoved"), "the cache is back")

    on_node(cluster, 2, f"umount {_DISK} && rm -rf {_DISK}/models")
    restart_plugin(cluster, 2)
    eventually(
        lambda: "no filesystem is mounted" in condition(store(cluster, 2), "Ready")["message"],
        "the plugin waits",
    )
    cluster.apply(pod("reader", artifact, "node-2", _READ))
    assert not on_node(cluster, 2, f"ls {_DISK}/models")
    on_node(cluster, 2, disks)
    hashes(cluster, "reader", namespace)
    assert on_node(cluster, 2, "ls /run/disk/models/published")
    cluster.kubectl("delete", "namespace", namespace)
    assert "requiredMount" in said
