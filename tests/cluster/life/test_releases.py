"""Upgrade from a release, rollback, and removal, while Pods have their models."""

import re
from pathlib import Path

from tests.cluster import side_effects
from tests.cluster.cluster import NAMESPACE, RELEASE, Cluster, install, resolved
from tests.cluster.conftest import ROOT, images
from tests.cluster.images import build
from tests.cluster.pods import hashes, pod, wait_for_more_reads
from tests.cluster.releases import LATEST_COMMIT, released
from tests.cluster.waiting import eventually

_READ = "while sha256sum /model/config.json; do sleep 1; done"
_BLOCK = re.compile(r"^## Removing\n.*?^```sh\n(kubectl delete.*?)^```", re.MULTILINE | re.DOTALL)


def remove_as_documented(cluster: Cluster) -> None:
    """Run the commands of docs/installing.md that remove the release."""
    (commands,) = _BLOCK.findall((ROOT / "docs" / "installing.md").read_text("utf-8"))
    begin = f"set -e; cd {ROOT}; export KUBECONFIG={cluster.config.kubeconfig}\n"
    cluster.config.run("bash", "-c", begin + commands)


def test_objects_and_caches_survive_an_upgrade_and_a_rollback(
    empty_cluster: Cluster, tmp_path: Path
) -> None:
    cluster = empty_cluster
    old = released(ROOT, tmp_path, LATEST_COMMIT)
    old_images = build(cluster.config, old)
    cluster.load(old_images)
    install(cluster, old, old_images)
    cluster.serve_models()
    cluster.kubectl("create", "namespace", "team")
    artifact = resolved(cluster, "team", "model", "demo/model")
    cluster.apply(pod("before", artifact, "node-1", _READ))
    hashes(cluster, "before", "team")

    install(cluster, ROOT, images(cluster.config))
    wait_for_more_reads(cluster, "before", "team")
    cluster.apply(pod("after", artifact, "node-1", _READ))
    hashes(cluster, "after", "team")
    assert cluster.received("node-1").total() == 0
    kept = resolved(cluster, "team", "model", "demo/model")["status"]["resolved"]
    assert artifact["status"]["resolved"].items() <= kept.items()
    side_effects.check_namespace_deletion(cluster)

    cluster.helm("rollback", RELEASE, "-n", NAMESPACE, "--wait", "--timeout=10m")
    wait_for_more_reads(cluster, "before", "team")
    cluster.apply(pod("back", artifact, "node-1", _READ))
    hashes(cluster, "back", "team")
    assert cluster.received("node-1").total() == 0


def test_the_documented_removal_leaves_nothing_behind(cluster: Cluster) -> None:
    """The commands of docs/installing.md remove our APIs, CSIDriver, webhooks and cluster RBAC.

    Before that, a Pod that is stuck terminating after `helm uninstall` is freed by reinstalling.
    """
    namespace = cluster.namespace("removal")
    artifact = resolved(cluster, namespace, "model", "demo/model")
    cluster.apply(pod("reader", artifact, "node-1", _READ))
    hashes(cluster, "reader", namespace)

    cluster.helm("uninstall", RELEASE, "-n", NAMESPACE, "--wait", "--timeout=10m")
    cluster.kubectl("delete", "pod", "reader", "-n", namespace, "--wait=false")
    assert cluster.get("pod", "reader", namespace)
    install(cluster, ROOT, images(cluster.config))
    eventually(
        lambda: not cluster.get("pod", "reader", namespace),
        "the Pod ends when the plugin is back",
    )

    remove_as_documented(cluster)
    left = cluster.kubectl("api-resources", "--api-group=worker.gpustack.ai", "-o", "name")
    assert left.split() == []
    for kind in (
        "csidriver",
        "clusterrole",
        "clusterrolebinding",
        "mutatingwebhookconfiguration",
        "validatingwebhookconfiguration",
        "apiservice",
    ):
        assert "gpustack" not in cluster.kubectl("get", kind, "-o", "name")
    side_effects.check_namespace_deletion(cluster)
