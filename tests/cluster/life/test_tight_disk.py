"""Unused models give way to a Pod's large write before kubelet finds the disk too full."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from gpustack_delivery.api_types.resources import GROUP
from tests.cluster import nodes
from tests.cluster.cluster import NAMESPACE, RELEASE, Cluster, install, resolved
from tests.cluster.conftest import ROOT, images
from tests.cluster.pods import hashes, plain_pod, pod
from tests.cluster.waiting import eventually

_NODE: Final = 2
_DISK: Final = "/var/lib/kubelet"
_CACHE: Final = f"{_DISK}/models"
_MODELS: Final = [f"model-{number}" for number in range(5)]
_SMALL_BOOT_DISK: Final = f"""
    set -e
    kill -STOP $(cat /run/kubelet.pid)
    mount -t tmpfs -o size=1000m disk {_DISK}
    fallocate -l 250m {_DISK}/other-data
    sed -i 's/nodefs.available: 2%/nodefs.available: 15%/' "$0/kubelet.yaml"
    kill -KILL $(cat /run/kubelet.pid)
"""
"""Gives kubelet 1000 MiB, of which it allows 85%, as it does by default on a disk with images."""
_AN_HOUR_PASSES: Final = f"""
    past=$(date -u -d '-1 hour' +%FT%TZ)
    sed -i -E 's/("(published|lastUsed)Time": ?")[^"]*/\\1'$past/ \
        {_CACHE}/published/*/marker {_CACHE}/ledger/digests/*.json
"""
_WRITE: Final = (
    "for n in $(seq 100); do dd if=/dev/zero of=/data/$n bs=1M count=2 2>/dev/null; sleep 1; done; "
    "echo written"
)


def _on_node(cluster: Cluster, script: str) -> str:
    config = cluster.config
    return config.run(*nodes.enter(config, _NODE), "sh", "-c", script, config.disk(_NODE))


def _store(cluster: Cluster) -> dict[str, Any]:
    return cluster.get(f"nodemodelstores.{GROUP}", nodes.name(_NODE))


def _pressure(cluster: Cluster) -> dict[str, str]:
    conditions = cluster.get("node", nodes.name(_NODE))["status"]["conditions"]
    return next(one for one in conditions if one["type"] == "DiskPressure")


def _leave_unused_models(cluster: Cluster) -> None:
    """Fill half of the disk with models whose last use was an hour ago."""
    cluster.serve_models(*(f"demo/{name}=100M" for name in _MODELS))
    read = "sha256sum /model/config.json"
    for name in _MODELS:
        artifact = resolved(cluster, "default", name, f"demo/{name}")
        cluster.apply(pod(name, artifact, nodes.name(_NODE), read))
    for name in _MODELS:
        hashes(cluster, name, "default")
    cluster.kubectl("delete", "pods", *_MODELS, "--timeout=5m")
    eventually(
        lambda: not any(one.get("referenced") for one in _store(cluster)["status"]["models"]),
        "the models are unmounted",
    )
    _on_node(cluster, _AN_HOUR_PASSES)
    plugins = ("-n", NAMESPACE, f"daemonset/{RELEASE}-model-manager")
    cluster.kubectl("rollout", "restart", *plugins)
    cluster.kubectl("rollout", "status", *plugins, "--timeout=5m")


def _plugins_cpu_seconds(cluster: Cluster) -> float:
    ticks = 0
    for process in nodes.processes(cluster.config, _NODE, "--cache-root"):
        fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def _stay_quiet(cluster: Cluster) -> float:
    """Check that the plugin writes no status for a minute, and return its CPU time meanwhile."""
    _on_node(cluster, "sleep 30")  # its start ends
    before = _store(cluster)["metadata"]["resourceVersion"], _plugins_cpu_seconds(cluster)
    _on_node(cluster, "sleep 60")
    assert _store(cluster)["metadata"]["resourceVersion"] == before[0]
    return _plugins_cpu_seconds(cluster) - before[1]


def test_a_large_write_beside_unused_models_causes_no_disk_pressure(
    empty_cluster: Cluster, record_property: Callable[[str, object], None]
) -> None:
    """A disk stands at 75%, and a Pod writes another 20% in 100 seconds, like an image's pull."""
    cluster = empty_cluster
    _on_node(cluster, _SMALL_BOOT_DISK)
    install(cluster, ROOT, images(cluster.config), [f"modelManager.rootPath={_CACHE}"])
    _leave_unused_models(cluster)
    record_property("CPU seconds of an idle minute", round(_stay_quiet(cluster), 2))
    assert _store(cluster)["status"]["capacity"]["usedPercent"] == 75
    calm = _pressure(cluster)
    assert calm["status"] == "False"

    writer = plain_pod("writer", "default", nodes.name(_NODE), _WRITE)
    writer["spec"]["volumes"] = [{"name": "data", "emptyDir": {}}]
    writer["spec"]["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    cluster.apply(writer)
    cluster.kubectl("wait", "--for=condition=Ready", "pod/writer", "--timeout=5m")
    seen = []

    def has_ended() -> bool:
        seen.append(int(_on_node(cluster, f"df --output=pcent {_DISK} | tr -dc 0-9")))
        return _pressure(cluster)["status"] == "True" or "written" in cluster.kubectl(
            "logs", "writer"
        )

    eventually(has_ended, "the Pod has written its data")
    record_property("highest usage in percent", max(seen))
    assert _pressure(cluster)["lastTransitionTime"] == calm["lastTransitionTime"]
    assert 0 < len(_store(cluster)["status"]["models"]) < len(_MODELS)

    # kubelet does watch this disk: data that no model can make room for causes the pressure.
    _on_node(cluster, f"for n in $(seq 15); do cat /dev/zero >>{_DISK}/more; sleep 1; done")
    eventually(lambda: _pressure(cluster)["status"] == "True", "kubelet reports DiskPressure")
