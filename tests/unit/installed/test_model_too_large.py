"""A node that can never hold a model says so wherever its users look."""

import pytest

from emulator.node import NodeOptions
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.cli.team import add_pod, add_prefetch
from tests.unit.installed.installation import API, installed

pytestmark = pytest.mark.slow
MIB = 1 << 20
TOLD = (
    "this node can never hold the model beside its other data: 6.0 MiB do not fit under 80 percent "
    "of 10.0 MiB, and would need a disk of 11.4 MiB"
)


def test_the_pod_the_prefetch_and_doctor_name_the_disk(capsys: pytest.CaptureFixture[str]) -> None:
    with installed() as env:
        client = env.cluster.client
        node = env.cluster.add_node("node-a", options=NodeOptions(disk_bytes=10 * MIB))
        env.embedded.start_plugin(node)
        node.disk.fill(30)
        env.hub.add_repository("acme/large", {"model.safetensors": bytes(6 * MIB)})
        env.artifact("large", "team-a", "acme/large")
        env.resolved("large", "team-a")
        add_pod(env, "server", {"artifactName": "large"})
        add_prefetch(env, "warm", "large", "node-a")

        def is_told() -> bool:
            events = client.list("v1", "Event", namespace="team-a")
            of_the_pod = [one for one in events if one["involvedObject"]["name"] == "server"]
            prefetch = client.get(API, "ModelPrefetch", "warm", namespace="team-a")
            return TOLD in str(of_the_pod) and TOLD in str(prefetch.get("status"))

        env.until(is_told, "the Pod and the prefetch say why")
        found = run_doctor(env.cluster, capsys)
    for check in ("nodes", "Pods"):
        assert TOLD in found[check]
        assert "give the cache a disk of that size" in found[check]
