"""The Pod webhooks that turn claims into model volumes and prefer nodes that have the model."""

import pytest

from gpustack_delivery.decisions.pods.claims import PREFIXES
from gpustack_delivery.decisions.pods.preference import (
    LAST_APPLIED,
    PREFER_LABEL,
    PREFERRED,
    TOPOLOGY_ANNOTATION,
    term,
)
from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.worker import operator
from gpustack_delivery.worker.admission import pods
from tests.unit.installed.installation import API, FILES, NAMESPACE, installed

DRIVER = "model.csi.gpustack.ai"
INLINE = {"csi": {"driver": DRIVER, "volumeAttributes": {"artifactName": "tiny"}}}


def claim(name):
    return {"persistentVolumeClaim": {"claimName": name}}


def pod(source, namespace="team-a", metadata=(), **spec):
    mounts = [{"name": "model", "mountPath": "/model"}]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"generateName": "pod-", "namespace": namespace, **dict(metadata)},
        "spec": {
            "containers": [{"name": "main", "image": "x", "volumeMounts": mounts}],
            "volumes": [{"name": "scratch", "emptyDir": {}}, {"name": "model", **source}],
            **spec,
        },
    }


def stored(installation, body):
    client = installation.cluster.client
    unscheduled = {**body, "spec": {"schedulerName": "none", **body["spec"]}}
    return client.create(unscheduled)["spec"]


def artifact(installation, name, source):
    metadata = {"name": name, "namespace": "team-a"}
    body = {"apiVersion": API, "kind": "ModelArtifact", "metadata": metadata}
    installation.cluster.client.create({**body, "spec": {"source": source}})


@pytest.fixture(scope="module")
def installation():
    """Yield an installation with two nodes, of which node-a has mounted the artifact `tiny`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(operator, "LOOKUP_TIMEOUT_SECONDS", 60.0)
        with installed() as one:
            for node in ("node-a", "node-b"):
                one.embedded.start_plugin(one.cluster.add_node(node))
            one.artifact("tiny", "team-a")
            first = pod(claim("model-artifact.tiny"), nodeName="node-a")
            assert one.files(one.cluster.client.create(first)) == FILES
            one.until(lambda: "affinity" in stored(one, pod(INLINE)), "node-a is preferred")
            yield one


@pytest.mark.parametrize(("prefix", "layout"), PREFIXES.items())
def test_a_claim_that_names_an_artifact_is_replaced_by_a_csi_volume(installation, prefix, layout):
    name = f"private{len(layout)}.v1"
    source = {"repository": "acme/tiny", "secretRef": {"name": "absent"}}
    artifact(installation, name, {"huggingFace": source})
    attributes = {"artifactName": name}
    if layout:
        attributes["layout"] = layout
    assert stored(installation, pod(claim(prefix + name)))["volumes"][1] == {
        "name": "model",
        "csi": {
            "driver": DRIVER,
            "readOnly": True,
            "volumeAttributes": attributes,
            "nodePublishSecretRef": {"name": "absent"},
        },
    }


def test_a_pod_whose_containers_do_not_mount_the_claim_gets_no_node_preference(installation):
    """A model claim that no container mounts becomes a CSI volume, but adds no node affinity.

    KServe's scheduler is such a Pod. It must be schedulable, and needs no cached model.
    """
    body = pod(claim("model-artifact.tiny"), containers=[{"name": "main", "image": "x"}])
    spec = stored(installation, body)
    assert "csi" in spec["volumes"][1]
    assert "affinity" not in spec


def test_an_existing_claim_is_not_replaced_unless_it_is_terminating(installation):
    """A volume that names a real PVC becomes a model volume only if that PVC is being deleted.

    A terminating claim would keep a new Pod pending forever.
    """
    client = installation.cluster.client
    name = "model-artifact-hf.tiny"
    metadata = {"name": name, "namespace": "team-a", "finalizers": ["example.com/hold"]}
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    kind = {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
    client.create({**kind, "metadata": metadata, "spec": spec})
    assert "csi" not in stored(installation, pod(claim(name)))["volumes"][1]
    client.delete("v1", "PersistentVolumeClaim", name, namespace="team-a")
    assert "csi" in stored(installation, pod(claim(name)))["volumes"][1]


def test_a_pod_that_could_never_start_is_refused(installation):
    """The message says why; another namespace's artifact does not count."""
    artifact(installation, "held", {"persistentVolumeClaim": {"claimName": "weights"}})
    for name, namespace, words in (
        ("tiny", "team-b", "there is no ModelArtifact tiny in the Pod's namespace team-b"),
        ("held", "team-a", "is a claim or an image"),
        ("", "team-a", "must be an object's name"),
        ("tiny,a=/b", "team-a", "must be an object's name"),
    ):
        assert (
            words in installation.refused(pod(claim(f"model-artifact.{name}"), namespace)).message
        )


@pytest.mark.parametrize("source", [INLINE, claim("model-artifact.tiny")])
def test_the_node_preference_is_appended_to_the_pods_own_affinity(installation, source):
    own = term(["elsewhere"]) | {"weight": 100}
    required = {"nodeSelectorTerms": [own["preference"]]}
    kept = {"requiredDuringSchedulingIgnoredDuringExecution": required}
    body = pod(source, affinity={"nodeAffinity": {**kept, PREFERRED: [own]}})
    assert stored(installation, body)["affinity"] == {
        "nodeAffinity": {**kept, PREFERRED: [own, term(["node-a"])]}
    }


def test_some_pods_get_no_node_preference(installation):
    """A Pod gets none if it opts out, sets its node or topology, or names no local artifact."""
    attributes = {"artifactName": "tiny", "manifestDigest": installation.resolved("tiny", "team-a")}
    for body in (
        pod(INLINE, metadata={"labels": {PREFER_LABEL: "false"}}),
        pod(INLINE, metadata={"annotations": {TOPOLOGY_ANNOTATION: "rack"}}),
        pod(INLINE, nodeName="node-a"),
        pod({"csi": {"driver": DRIVER, "volumeAttributes": attributes}}, "team-b"),
        pod({"csi": {"driver": DRIVER}}),
    ):
        assert "affinity" not in stored(installation, body)


def test_beside_karpenter_only_pods_that_ask_get_the_preference(installation):
    """The preference follows Karpenter's installation and removal without a restart."""
    client = installation.cluster.client
    name = "nodepools.karpenter.sh"
    version = {"name": "v1", "served": True, "storage": True}
    version["schema"] = {"openAPIV3Schema": {"type": "object"}}
    spec = {"group": "karpenter.sh", "scope": "Cluster", "versions": [version]}
    spec["names"] = {"plural": "nodepools", "kind": "NodePool"}
    kind = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
    client.create({**kind, "metadata": {"name": name}, "spec": spec})
    try:
        installation.until(lambda: "affinity" not in stored(installation, pod(INLINE)), "none")
        asking = pod(INLINE, metadata={"labels": {PREFER_LABEL: "true"}})
        assert stored(installation, asking)["affinity"]["nodeAffinity"][PREFERRED]
    finally:
        client.delete(*kind.values(), name)
    installation.until(lambda: "affinity" in stored(installation, pod(INLINE)), "a preference")


def test_a_bare_pod_can_be_applied_twice(installation):
    def bare(name, metadata=(), **spec):
        body = pod(INLINE, metadata=metadata, schedulerName="none", **spec)
        body["metadata"]["name"] = body["metadata"].pop("generateName") + name
        return body

    own = {"nodeAffinity": {PREFERRED: [term(["elsewhere"])]}}
    for body, host in ((bare("own", affinity=own), "elsewhere"), (bare("plain"), "node-a")):
        for _ in range(2):
            spec = installation.cluster.client.apply(body)["spec"]
        assert spec["affinity"]["nodeAffinity"][PREFERRED] == [term([host])]
    null = {"annotations": {LAST_APPLIED: '{"spec":{"affinity":null}}'}}
    assert "affinity" not in stored(installation, bare("null", null))


@pytest.mark.parametrize("namespace", ["kube-system", "kube-node-lease"])
def test_system_namespaces_are_skipped(installation, namespace):
    client = installation.cluster.client
    client.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
    source = claim("model-artifact.absent")
    assert stored(installation, pod(source, namespace))["volumes"][1] == {"name": "model", **source}


def test_a_failed_lookup_refuses_only_pods_whose_claim_names_an_artifact(installation, monkeypatch):
    def fail(*_, **__):
        raise UnreachableError("down")

    monkeypatch.setattr(pods, "get_artifact", fail)
    assert "affinity" not in stored(installation, pod(INLINE))
    assert "down" in installation.refused(pod(claim("model-artifact.tiny"))).message


def test_without_a_worker_only_pods_whose_claim_names_an_artifact_are_refused(
    installation, monkeypatch
):
    routes = installation.cluster.webhooks.routes
    monkeypatch.delitem(routes, (NAMESPACE, "gpustack-delivery-worker"))
    for source in (
        INLINE,
        claim("model-artifacts"),
        claim("my.model-artifact.x"),
        {"emptyDir": {}},
    ):
        assert stored(installation, pod(source))["volumes"][1] == {"name": "model", **source}
    assert "claims.pods" in installation.refused(pod(claim("model-artifact.tiny"))).message
