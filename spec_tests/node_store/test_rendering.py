"""node-store#mounting-cached-weights, #requirements-and-limits: what consumers' Pods mount."""

from collections.abc import Callable

import pytest

from emulator.contracts import Json
from spec_tests import contract
from spec_tests.consumers import Created, deploy, instance, mount, rendered, volumes
from spec_tests.judging import judging
from spec_tests.model_scope import ModelScopeWorld
from spec_tests.node_steps import model
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import only

pytestmark = pytest.mark.worker

Consumer = Callable[[World, str], Created]


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a worker and a node without a plugin."""
    return worlds(worker=True, plugins=False)


@pytest.mark.rule("NS-MNT-01", "NS-MNT-02")
@pytest.mark.parametrize("consumer", [deploy, instance])
def test_a_hub_artifact_is_an_inline_volume(world: World, consumer: Consumer) -> None:
    """A consumer names a public artifact, and another namespace has a different artifact of the
    same name. Its Pod gets a read-only CSI volume with the attributes of its own artifact, and no
    Secret.
    """
    model(world, "model", namespace="other-team")
    artifact = world.artifact()
    pod = rendered(world, consumer(world, artifact.name))
    volume = only(volumes(pod, "csi"), "CSI volume")
    with judging("NS-MNT-02"):
        assert volume.get("nodePublishSecretRef") is None, (
            "nodePublishSecretRef of a public artifact"
        )
    assert volume["driver"] == contract.DRIVER, "the volume's driver"
    assert volume["readOnly"] is True, "the volume's readOnly"
    assert volume["volumeAttributes"] == artifact.attributes, "the volume's attributes"
    path = mount(pod, "csi")["mountPath"]
    if consumer is deploy:
        assert path, f"the mountPath is {path!r}, but a Pod needs one"
    else:
        assert path == "/weights", "the mountPath that the Instance asked for"


@pytest.mark.rule("NS-MNT-01")
@pytest.mark.feature("additions")
@pytest.mark.parametrize("consumer", [deploy, instance])
def test_a_consumer_controls_its_pod(world: World, consumer: Consumer) -> None:
    """A consumer is created. It is the controlling owner of its Pod."""
    created = consumer(world, world.artifact().name)
    pod = rendered(world, created)
    owners = pod["metadata"].get("ownerReferences", [])
    controllers = [owner["uid"] for owner in owners if owner.get("controller")]
    assert controllers == [created.uid], "the UIDs of the Pod's controlling owners"


@pytest.mark.rule("NS-MNT-02")
@pytest.mark.parametrize("consumer", [deploy, instance])
def test_a_private_artifacts_volume_references_its_secret(world: World, consumer: Consumer) -> None:
    """A consumer names an artifact that has a secretRef. Its Pod's volume has that Secret as
    nodePublishSecretRef.
    """
    artifact = world.artifact(repository=world.repository("acme/hidden", private=True))
    volume = only(volumes(rendered(world, consumer(world, artifact.name)), "csi"), "CSI volume")
    assert volume.get("nodePublishSecretRef") == {"name": f"{artifact.name}-token"}, (
        "nodePublishSecretRef of a private artifact"
    )


@pytest.mark.rule("NS-REQ-02")
@pytest.mark.parametrize("mode", ["Node", "Engine"])
def test_a_claim_is_mounted_directly(world: World, mode: str) -> None:
    """Under either delivery mode, a ModelDeployment and an Instance name an artifact whose source
    is a claim. Each Pod mounts the claim itself, read-only and with the artifact's path as subPath,
    and has no CSI volume.
    """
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
    deployed = rendered(world, deploy(world, "claimed", mode=mode))
    expect_claim(deployed, f"a ModelDeployment's Pod under {mode} delivery")
    single = rendered(world, instance(world, "claimed"))
    expect_claim(single, f"an Instance's Pod under {mode} delivery")


def expect_claim(pod: Json, what: str) -> None:
    """Check that a Pod mounts models/tiny of the claim `weights`, read-only."""
    assert volumes(pod, "csi") == [], f"CSI volumes for a claim artifact in {what}"
    volume = only(volumes(pod, "persistentVolumeClaim"), f"volume of a claim in {what}")
    found = mount(pod, "persistentVolumeClaim")
    assert volume["claimName"] == "weights", f"the volume's claimName in {what}"
    assert found["subPath"] == "models/tiny", f"the mount's subPath in {what}"
    assert volume.get("readOnly") or found.get("readOnly"), (
        f"{what} must mount the claim read-only, but neither the volume nor its mount has readOnly"
    )


@pytest.mark.rule("NS-MNT-01", "NS-MNT-02")
def test_engine_delivery_concerns_only_model_deployments(world: World) -> None:
    """Under Engine delivery, a ModelDeployment names a hub artifact, and an Instance names a
    private and a public one. The deployment's Pod has no CSI volume. The Instance's Pod has each
    artifact at its own path, and a Secret only for the private one.
    """
    private = world.artifact(repository=world.repository("acme/hidden", private=True))
    public = model(world, "adapter")
    pod = rendered(world, deploy(world, private.name, mode="Engine"))
    assert volumes(pod, "csi") == [], "CSI volumes of a ModelDeployment under Engine delivery"
    spec = rendered(world, instance(world, private.name, public.name))["spec"]
    paths = {each["name"]: each["mountPath"] for each in spec["containers"][0]["volumeMounts"]}
    mounted = {paths.get(each["name"]): each["csi"] for each in spec["volumes"] if "csi" in each}
    found = {path: csi["volumeAttributes"] for path, csi in mounted.items()}
    expected = {"/weights": private.attributes, "/adapter": public.attributes}
    assert found == expected, "the attributes of the Instance's volumes, by mount path"
    with judging("NS-MNT-02"):
        secrets = [mounted[path].get("nodePublishSecretRef") for path in expected]
        assert secrets == [{"name": "model-token"}, None], (
            "Secrets of the private and public volume"
        )


@pytest.mark.rule("NS-MNT-01", "NS-MNT-02")
@pytest.mark.feature("modelscope")
def test_a_model_scope_artifact_is_an_inline_volume(world: World) -> None:
    """A ModelDeployment names a private ModelScope artifact. Its Pod gets the same CSI volume as
    for Hugging Face, with the artifact's Secret.
    """
    scope = ModelScopeWorld(world)
    artifact = scope.unresolved("model-0.5b", scope.repository(private=True))
    volume = only(volumes(rendered(world, deploy(world, artifact.name)), "csi"), "CSI volume")
    assert volume["volumeAttributes"] == artifact.attributes, "the volume's attributes"
    with judging("NS-MNT-02"):
        assert volume.get("nodePublishSecretRef") == {"name": "model-0.5b-token"}, (
            "the volume's Secret"
        )
