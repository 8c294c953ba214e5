"""A node that can never hold a model says so wherever its users look."""

import pytest

from emulator.node import NodeOptions
from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.decisions.node.room import BLOCKED
from gpustack_delivery.decisions.pods.rendering import volume
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.cli.team import add_pod, add_prefetch
from tests.unit.installed.installation import API, installed

pytestmark = pytest.mark.slow
MIB = 1 << 20
WAIT = ("wait", "-n=team-a", "--timeout=0s")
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

        def store(name: str) -> dict:
            stores = client.list(API, "NodeModelStore")
            return next((one for one in stores if one["metadata"]["name"] == name), {})

        def is_told() -> bool:
            events = client.list("v1", "Event", namespace="team-a")
            of_the_pod = [one for one in events if one["involvedObject"]["name"] == "server"]
            prefetch = client.get(API, "ModelPrefetch", "warm", namespace="team-a")
            return TOLD in str(of_the_pod) and TOLD in str(prefetch.get("status"))

        env.until(is_told, "the Pod and the prefetch say why")
        env.clock.advance(31)  # the artifact's counts are written at most that often
        env.cluster.settle()
        found = run_doctor(env.cluster, capsys)
        for target in ("pod/server", "prefetch/warm", "artifact/large"):
            assert main([*WAIT, f"--kubeconfig={env.cluster.kubeconfig()}", target]) == 1
            said = capsys.readouterr().err
            assert TOLD in said
            assert "timed out" not in said
        flag = f"--kubeconfig={env.cluster.kubeconfig()}"
        env.embedded.start_plugin(env.cluster.add_node("node-b"))
        env.until(lambda: "capacity" in store("node-b").get("status", {}), "a larger disk reports")
        assert main([*WAIT, flag, "artifact/large"]) == 1
        assert "timed out" in capsys.readouterr().err, "a Pod may yet go to the larger node"
        node.disk.fill(5)
        env.until(lambda: TOLD not in str(store("node-a")), "the node finds room")
        main([*WAIT, flag, "pod/server"])
        assert TOLD not in capsys.readouterr().err, "the Pod's last Event is outdated"
    assert "\n".join(found.values()).count(TOLD) == 2, "for the Pods, and for the prefetch"
    assert "give the cache a disk of that size" in found["Pods"]


def test_doctor_says_what_ends_a_wait_for_a_pods_own_room(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Each of the Pod's two models fits, but not both."""
    with installed() as env:
        client = env.cluster.client
        options = NodeOptions(disk_bytes=10 * MIB)
        env.embedded.start_plugin(env.cluster.add_node("node-a", options=options))
        volumes = []
        for name in "ab":
            env.hub.add_repository(f"acme/{name}", {"model.safetensors": name.encode() * 5 * MIB})
            env.artifact(name, "team-a", f"acme/{name}")
            env.resolved(name, "team-a")
            artifact = client.get(API, "ModelArtifact", name, namespace="team-a")
            volumes.append(volume(ModelArtifact.from_wire(artifact)) | {"name": name})
        mounts = [{"name": name, "mountPath": f"/{name}"} for name in "ab"]
        containers = [{"name": "main", "image": "x", "volumeMounts": mounts}]
        spec = {"nodeName": "node-a", "containers": containers, "volumes": volumes}
        metadata = {"name": "server", "namespace": "team-a"}
        client.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        env.until(lambda: BLOCKED in str(client.list(API, "NodeModelStore")), "the node says why")
        assert "give the cache a disk for all their" in run_doctor(env.cluster, capsys)["Pods"]
