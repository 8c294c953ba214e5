"""Behind an air gap, an upgrade keeps an import for the namespaces that used it, and no other."""

import shlex
from pathlib import Path

from gpustack_delivery.api_types.grant import GrantSpec
from gpustack_delivery.api_types.resources import GROUP
from tests.cluster.cluster import NAMESPACE, RELEASE, Cluster, install, resolved
from tests.cluster.conftest import ROOT, images
from tests.cluster.images import build
from tests.cluster.life.test_air_gap import export_model
from tests.cluster.pods import hashes, pod, wait_for_more_reads, warnings
from tests.cluster.releases import LATEST_COMMIT, released
from tests.cluster.waiting import eventually

_READ = "while sha256sum /model/config.json; do sleep 1; done"
_TENANT = ("--clusterrole=admin", "--user=tenant")


def _import(cluster: Cluster, folder: Path) -> None:
    where = ("-n", NAMESPACE, "--field-selector=spec.nodeName=node-1", "-o", "name")
    plugin = cluster.kubectl("get", "pods", "-lapp.kubernetes.io/component=model-manager", *where)
    inside = ("exec", "-i", "-n", NAMESPACE, plugin.strip(), "-c", "main", "--")
    kubectl = shlex.join(["kubectl", f"--kubeconfig={cluster.config.kubeconfig}", *inside])
    line = f"tar -c --sort=name -C {folder} . | {kubectl} gpustack-delivery import -"
    cluster.config.run("sh", "-c", line)


def test_an_import_stays_with_its_users_through_an_upgrade_and_a_rollback(
    empty_cluster: Cluster, tmp_path: Path
) -> None:
    cluster = empty_cluster
    old = released(ROOT, tmp_path / "release", LATEST_COMMIT)
    old_images = build(cluster.config, old)
    cluster.load(old_images)
    install(cluster, old, old_images)
    cluster.set_setting("model-artifact-huggingface-endpoint", f"http://{cluster.config.server}:9")
    digest = export_model(cluster, tmp_path / "export")
    _import(cluster, tmp_path / "export")

    def artifact_of(namespace: str) -> dict:
        cluster.kubectl("create", "namespace", namespace)
        return resolved(cluster, namespace, "model", "gap/model", expectedDigest=digest)

    def mounts(name: str, artifact: dict, node: str) -> None:
        cluster.apply(pod(name, artifact, node, _READ))
        assert hashes(cluster, name, artifact["metadata"]["namespace"])

    def is_refused(name: str, artifact: dict) -> None:
        cluster.apply(pod(name, artifact, "node-1", _READ))
        namespace = artifact["metadata"]["namespace"]
        eventually(lambda: "for a ModelGrant" in str(warnings(cluster, name, namespace)), "refusal")

    def grants() -> list[dict]:
        return cluster.get(f"modelgrants.{GROUP}")["items"]

    user = artifact_of("user")
    mounts("before", user, "node-1")

    install(cluster, ROOT, images(cluster.config))
    wait_for_more_reads(cluster, "before", "user")
    mounts("after", user, "node-1")
    mounts("from-a-peer", user, "node-2")
    latecomer = artifact_of("latecomer")
    is_refused("refused", latecomer)
    (grant,) = grants()
    assert grant["spec"] == {"namespace": "user", "manifestDigest": digest}
    cluster.kubectl("create", "rolebinding", "admin", "-n", "latecomer", *_TENANT)
    may = cluster.kubectl("auth", "can-i", "--list", "-n", "latecomer", "--as=tenant")
    assert "modelartifacts" in may
    assert "modelgrants" not in may

    cluster.helm("rollback", RELEASE, "-n", NAMESPACE, "--wait", "--timeout=10m")
    wait_for_more_reads(cluster, "before", "user")
    mounts("back", user, "node-1")
    mounts("back-on-the-peer", user, "node-2")

    install(cluster, ROOT, images(cluster.config))
    mounts("again", user, "node-2")
    is_refused("refused-again", latecomer)
    assert len(grants()) == 1

    cluster.kubectl("delete", f"modelgrants.{GROUP}", grant["metadata"]["name"])
    is_refused("withdrawn", user)
    cluster.apply(GrantSpec("latecomer", digest).to_object())
    mounts("granted", latecomer, "node-2")
    cluster.kubectl("delete", "namespace", "latecomer", "--wait=false")
    eventually(lambda: not grants(), "the grant is deleted with its namespace")
