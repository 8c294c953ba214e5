"""node-store#mounting-cached-weights, #requirements-and-limits: what consumers' Pods mount."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from spec_tests import contract
from spec_tests.consumers import Created, deploy, instance, mount, rendered, volumes
from spec_tests.judging import judging
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import only

Consumer = Callable[[World, str], Created]


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a worker and a node without a plugin."""
    return worlds(worker=True, plugins=False)


@pytest.mark.rule("NS-MNT-01", "NS-MNT-02")
@pytest.mark.parametrize("consumer", [deploy, instance])
def test_a_hub_artifact_is_an_inline_volume(world: World, consumer: Consumer) -> None:
    """Driver, read-only and three attributes; no Secret where the artifact names none."""
    artifact = world.artifact()
    pod = rendered(world, consumer(world, artifact.name))
    volume = only(volumes(pod, "csi"), "CSI volume")
    with judging("NS-MNT-02"):
        assert volume.get("nodePublishSecretRef") is None
    assert (volume["driver"], volume["readOnly"]) == (contract.DRIVER, True)
    assert volume["volumeAttributes"] == artifact.attributes
    path = mount(pod, "csi")["mountPath"]
    assert path if consumer is deploy else path == "/weights", f"the volume is mounted at {path!r}"


@pytest.mark.rule("NS-MNT-01")
@pytest.mark.feature("additions")
@pytest.mark.parametrize("consumer", [deploy, instance])
def test_a_consumer_controls_its_pod(world: World, consumer: Consumer) -> None:
    """The Pod's controlling owner is the consumer."""
    created = consumer(world, world.artifact().name)
    pod = rendered(world, created)
    owners = pod["metadata"].get("ownerReferences", [])
    assert [owner["uid"] for owner in owners if owner.get("controller")] == [created.uid]


@pytest.mark.rule("NS-MNT-02")
@pytest.mark.parametrize("consumer", [deploy, instance])
def test_a_private_artifacts_volume_references_its_secret(world: World, consumer: Consumer) -> None:
    """The volume names the artifact's own Secret."""
    artifact = world.artifact(repository=world.repository("acme/hidden", private=True))
    volume = only(volumes(rendered(world, consumer(world, artifact.name)), "csi"), "CSI volume")
    assert volume.get("nodePublishSecretRef") == {"name": f"{artifact.name}-token"}


@pytest.mark.rule("NS-REQ-02")
@pytest.mark.parametrize("consumer", [deploy, instance])
def test_a_claim_is_mounted_directly(world: World, consumer: Consumer) -> None:
    """The Pod has the claim itself, read-only and at the artifact's path, and no CSI volume."""
    world.namespace("team-a")
    # The contract holds a Pod back for an unbound claim, unless the claim waits for that Pod.
    storage_class = world.own("on-first-use")
    world.api.create(
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": storage_class},
            "provisioner": "other.csi.example",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
    )
    claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "weights", "namespace": "team-a"},
        "spec": {
            "storageClassName": storage_class,
            "accessModes": ["ReadOnlyMany"],
            "resources": {"requests": {"storage": "1Gi"}},
        },
    }
    world.api.create(claim)
    source = {"persistentVolumeClaim": {"claimName": "weights", "path": "models/tiny"}}
    world.api.create(
        {
            "apiVersion": contract.API,
            "kind": "ModelArtifact",
            "metadata": {"name": "claimed", "namespace": "team-a"},
            "spec": {"source": source},
        }
    )
    pod = rendered(world, consumer(world, "claimed"))
    assert volumes(pod, "csi") == []
    volume = only(volumes(pod, "persistentVolumeClaim"), "volume of a claim")
    found = mount(pod, "persistentVolumeClaim")
    assert volume["claimName"] == "weights"
    assert found["subPath"] == "models/tiny"
    assert volume.get("readOnly") or found.get("readOnly"), "the claim is mounted writable"


@pytest.mark.rule("NS-MNT-01")
def test_engine_delivery_mounts_nothing(world: World) -> None:
    """A deployment under Engine delivery leaves a hub artifact to its engine."""
    artifact = world.artifact()
    assert volumes(rendered(world, deploy(world, artifact.name, mode="Engine")), "csi") == []
