"""The Pods of a ModelDeployment, of which the contract specifies only the volume."""

from emulator.contracts import DeleteOptions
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
