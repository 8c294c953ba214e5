"""The fields that are read from ModelDeployments, Instances and InstanceTypes."""

from gpustack_delivery.api_types.consumers import Instance, InstanceType, ModelDeployment
from gpustack_delivery.api_types.metadata import Metadata

METADATA = {"name": "chat", "namespace": "team", "labels": None, "deletionTimestamp": "x"}


def test_a_deployment_names_its_artifact_and_instance_types() -> None:
    body = {
        "metadata": METADATA,
        "spec": {
            "model": {"artifactRef": {"name": "qwen"}},
            "roles": [{"instanceType": "a10"}, {"name": "no type"}],
        },
    }
    deployment = ModelDeployment.from_wire(body)
    assert deployment.metadata.key == ("team", "chat")
    assert deployment.metadata.terminating
    assert deployment.instance_types == ("a10",)
    assert deployment.artifact_names == ("qwen",)
    assert ModelDeployment.from_wire({"metadata": {}}).artifact_names == ()


def test_an_instance_names_the_artifacts_of_its_model_volumes() -> None:
    volumes = [{"model": {"artifactRef": {"name": "qwen"}}}, {"claim": {}}, {"model": None}]
    instance = Instance.from_wire({"metadata": {}, "spec": {"additionalVolumes": volumes}})
    assert instance.artifact_names == ("qwen",)


def test_an_instance_type_says_which_nodes_it_covers() -> None:
    spec = {"acceleratable": True, "acceleratorGroup": "nvidia-a10", "os": "linux", "arch": "amd64"}
    found = InstanceType.from_wire({"metadata": {"name": "a10"}, "spec": spec})
    assert found == InstanceType(
        Metadata("a10"),
        acceleratable=True,
        accelerator_group="nvidia-a10",
        os="linux",
        arch="amd64",
    )


def test_an_object_without_a_spec_uses_nothing() -> None:
    assert ModelDeployment.from_wire({}).artifact_name is None
    assert Instance.from_wire({}).artifact_names == ()
    assert not InstanceType.from_wire({}).acceleratable
