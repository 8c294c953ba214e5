"""Tests `model-artifact.NAME` claims and scheduling to nodes with the model, on a real cluster."""

import base64
import json
import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from emulator.certificates import Authority, server_context
from gpustack_delivery.httpd import Response, Server
from tests.cluster.cluster import resolved
from tests.cluster.config import CONTROL_PLANE, ProgramFailed
from tests.cluster.pods import events, hashes, named_pod, plain_pod
from tests.cluster.test_side_effects import hanging
from tests.cluster.waiting import eventually

ADDED = {"name": "source", "persistentVolumeClaim": {"claimName": "model-artifact.model"}}
MOUNTS = [{"name": "source", "mountPath": "/mnt/models"}]
SLOT = "example.com/slot"


def deployment(pod, replicas=1):
    labels = {"app": pod["metadata"]["name"]}
    template = {"metadata": {"labels": labels}, "spec": pod["spec"]}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": pod["metadata"],
        "spec": spec,
    }


def add_claim(request):
    """Answer an AdmissionReview as KServe's webhook does, adding a PVC volume to the Pod once."""
    review = json.loads(request.body)
    asked = review.pop("request")
    spec, review["response"] = asked["object"]["spec"], {"uid": asked["uid"], "allowed": True}
    if all(volume["name"] != ADDED["name"] for volume in spec.get("volumes", ())):
        patch = [
            {"op": "add", "path": "/spec/volumes", "value": [*spec.get("volumes", ()), ADDED]},
            {"op": "add", "path": "/spec/containers/0/volumeMounts", "value": MOUNTS},
        ]
        encoded = base64.b64encode(json.dumps(patch).encode()).decode()
        review["response"] |= {"patchType": "JSONPatch", "patch": encoded}
    return Response(200, [("Content-Type", "application/json")], json.dumps(review).encode())


@pytest.fixture
def injected(cluster):
    """A namespace in which a fake KServe webhook adds the claim `model-artifact.model` to Pods."""
    namespace, address = cluster.namespace("stack"), cluster.config.server
    authority = Authority("stack")
    tls = server_context(authority.issue("stack", [address]))

    def start():
        with cluster.config.network(CONTROL_PLANE).open() as network:
            os.setns(network, os.CLONE_NEWNET)  # this thread alone
        return Server(add_claim, name="stack", host=address, tls=lambda _: tls).start()

    with ThreadPoolExecutor(1) as thread:
        server = thread.submit(start).result()
    bundle = base64.b64encode(authority.certificate_pem.encode()).decode()
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}
    webhook = {
        "name": "pods.stack.example.com",
        "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": server.url, "caBundle": bundle},
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
        "reinvocationPolicy": "IfNeeded",
        "rules": [rule | {"operations": ["CREATE"]}],
        "sideEffects": "None",
    }
    kind, name = "MutatingWebhookConfiguration", "inferenceservice.serving.kserve.io"
    body = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind}
    cluster.apply(body | {"metadata": {"name": name}, "webhooks": [webhook]})
    yield namespace
    cluster.kubectl("delete", kind, name)
    server.stop()


def dry_run(cluster, pod):
    """Return a Pod as the API server would store it, or the error with which it is refused."""
    try:
        return cluster.kubectl("create", "--dry-run=server", "-ojson", "-f-", stdin=json.dumps(pod))
    except ProgramFailed as refusal:
        return str(refusal)


def test_a_claim_name_that_another_webhook_adds_is_replaced(cluster, injected):
    """A PVC volume `model-artifact.NAME` that another webhook adds becomes the model's volume.

    The Pod is refused until that artifact exists.
    """
    pod = plain_pod("engine", injected, command="sha256sum /mnt/models/config.json")
    eventually(lambda: "there is no ModelArtifact model" in dry_run(cluster, pod), "the refusal")
    cluster.apply(deployment(pod))
    eventually(
        lambda: "FailedCreate" in str(cluster.get("events", namespace=injected)), "its Event"
    )
    resolved(cluster, injected, "model", "demo/model", allowPatterns=["*.json"])
    (made,) = eventually(lambda: cluster.get("pods", namespace=injected)["items"], "the Pod")
    assert hashes(cluster, made["metadata"]["name"], injected)
    assert "ModelMounted" in str(events(cluster, made["metadata"]["name"], injected))


def test_pods_fill_the_warm_node_first(cluster):
    """Replicas go to the node that has the model until it is full. A hung worker blocks no Pod."""
    namespace = cluster.namespace("warm")
    for node in ("node-1", "node-2"):
        patch = json.dumps({"status": {"capacity": {SLOT: "8"}, "allocatable": {SLOT: "8"}}})
        cluster.kubectl("patch", "node", node, "--subresource=status", "--type=merge", "-p", patch)
    resolved(cluster, namespace, "model", "demo/large", allowPatterns=["*.json"])
    cluster.apply(named_pod("first", namespace, "model", "node-2"))
    pod = named_pod("engine", namespace, "model")
    # The scheduler counts a tenth of a core for a Pod without requests. On a small node, that load
    # and the default spreading of replicas would together outweigh any preference.
    requests = {"cpu": "1m", "memory": "1Mi"}
    pod["spec"]["containers"][0]["resources"] = {"limits": {SLOT: "1"}, "requests": requests}
    eventually(lambda: all("node-2" in dry_run(cluster, pod) for _ in range(4)), "node-2 is warm")

    def placed(replicas):
        def nodes():
            listing = ("get", "pods", "-n", namespace, "-l", "app=engine")
            found = cluster.kubectl(*listing, "-o=jsonpath={.items[*].spec.nodeName}").split()
            return len(found) == replicas and Counter(found)

        cluster.apply(deployment(pod, replicas))
        return eventually(nodes, f"{replicas} Pods have a node")

    try:
        assert placed(8) == {"node-2": 8}
        assert placed(9) == {"node-2": 8, "node-1": 1}
        with hanging(cluster):
            assert "affinity" not in json.loads(dry_run(cluster, pod))["spec"]
    finally:
        cluster.kubectl("delete", "namespace", namespace, "--wait=false")
