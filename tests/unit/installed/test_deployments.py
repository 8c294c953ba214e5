"""The Pods of a ModelDeployment, of which the contract specifies only the volume."""

import pytest

from emulator.contracts import DeleteOptions
from gpustack_delivery.worker.informers import ConsumerPod
from tests.unit.installed.installation import API, installed


def test_a_deployment_keeps_one_pod_per_replica_once_its_artifact_resolves():
    template = {"spec": {"containers": [{"name": "main", "image": "x"}]}}
    role = {"name": "serve", "replicas": 3, "template": template}
    spec = {"model": {"artifactRef": {"name": "model"}}, "roles": [role]}
    body = {"apiVersion": API, "kind": "ModelDeployment", "metadata": {"name": "d"}, "spec": spec}
    with installed() as installation:
        client = installation.cluster.client

        def pods():
            found = client.list("v1", "Pod", namespace="team-a")
            return {pod["metadata"]["uid"]: pod["metadata"]["name"] for pod in found}

        client.create(body, namespace="team-a")
        installation.clock.advance(5)
        assert not pods()
        installation.artifact("model", "team-a")
        installation.until(lambda: len(pods()) == 3, "three Pods")
        uid, name = pods().popitem()
        at_once = DeleteOptions(grace_period_seconds=0)
        client.delete("v1", "Pod", name, namespace="team-a", options=at_once)
        installation.until(lambda: len(pods().keys() - {uid}) == 3, "a replacement")
        client.patch(API, "ModelDeployment", "d", {"spec": {"roles": []}}, namespace="team-a")
        installation.until(lambda: not pods(), "no Pods")


@pytest.mark.parametrize(
    ("how", "delivery"),
    [("another artifact", "Node"), ("the same name", "Node"), ("another artifact", "Engine")],
)
def test_a_deployment_replaces_the_pods_of_its_earlier_model_and_says_so(how, delivery):
    own = [{"name": "model", "emptyDir": {}}] if delivery == "Engine" else []
    template = {"spec": {"containers": [{"name": "main", "image": "x"}], "volumes": own}}
    role = {"name": "serve", "replicas": 2, "template": template}
    spec = {"model": {"artifactRef": {"name": "model"}}, "roles": [role]}
    body = {"apiVersion": API, "kind": "ModelDeployment", "metadata": {"name": "d"}, "spec": spec}
    with installed(settings={"model-artifact-delivery-mode": delivery}) as installation:
        client = installation.cluster.client
        installation.embedded.start_plugin(installation.cluster.add_node("node-a"))
        installation.hub.add_repository("acme/next", {"config.json": b"[]"})

        def served():
            found = client.list("v1", "Pod", namespace="team-a")
            pods = (ConsumerPod.from_wire(pod) for pod in found)
            return [pod.models["model"] for pod in pods if pod.ready and "model" in pod.models]

        installation.artifact("model", "team-a")
        old = installation.resolved("model", "team-a")
        client.create(body, namespace="team-a")
        installation.until(lambda: served() == [old, old], "two Pods", 5)
        name = "next" if how == "another artifact" else "model"
        if name == "model":
            client.delete(API, "ModelArtifact", name, namespace="team-a")
            freed = {"metadata": {"finalizers": None}}
            client.patch(API, "ModelArtifact", name, freed, namespace="team-a")
        installation.artifact(name, "team-a", "acme/next")
        new = installation.resolved(name, "team-a")
        change = {"spec": {"model": {"artifactRef": {"name": name}}}}
        client.patch(API, "ModelDeployment", "d", change, namespace="team-a")
        installation.until(lambda: served() == [new, new], "both have the new model", 5)
        events = client.list("v1", "Event", namespace="team-a")
        assert "OtherModel" in {event["reason"] for event in events}
