"""prefetch#placement: which nodes a prefetch means, at admission and in delivery.

The nodes have the labels of real GPU nodes. A real cluster's own nodes with such labels are targets
too, so each test asks the API server which nodes have them.
"""

from __future__ import annotations

from typing import Any, Final

import pytest

from emulator.errors import ApiError
from emulator.gpu import GPU_LABELS
from spec_tests import contract
from spec_tests.pods import Artifact
from spec_tests.scenario import Worlds
from spec_tests.targets import Inapplicable, Unsupported
from spec_tests.warming import PrefetchWorld, node_of

GROUP: Final = "acceleratable.feature.gpustack.ai"
LABELS: Final = {
    "amd-1": {contract.ACCELERATED: "true", f"{GROUP}/amd": "true"},
    "arm-1": {**GPU_LABELS, "kubernetes.io/arch": "arm64"},
    "cpu-1": {contract.ACCELERATED: "false"},
    "gpu-1": GPU_LABELS,
    "gpu-2": GPU_LABELS,
}
PLATFORM: Final = "kubernetes.io/os=linux,kubernetes.io/arch=amd64"
NVIDIA: Final = f"{GROUP}/nvidia=true,{PLATFORM}"
AMD: Final = f"{GROUP}/amd=true,{PLATFORM}"
GENERAL: Final = f"{contract.ACCELERATED}=false,{PLATFORM}"


@pytest.fixture
def warming(worlds: Worlds) -> PrefetchWorld:
    """Give a worker, the nodes of `LABELS` and a grant over all nodes."""
    warming = PrefetchWorld(worlds(nodes=tuple(LABELS), worker=True, plugins=False))
    for node, labels in LABELS.items():
        warming.label(node, {"kubernetes.io/arch": "amd64", **labels})
    warming.store(nodeSelector={})
    warming.binding()
    return warming


@pytest.fixture
def artifact(warming: PrefetchWorld) -> Artifact:
    """Give a resolved artifact."""
    return warming.world.artifact()


def add_instance_types(warming: PrefetchWorld) -> None:
    """Create three, with the fields of MP-PLC-01's addition."""
    warming.instance_type("a100", acceleratable=True, acceleratorGroup="nvidia")
    warming.instance_type("mi300", acceleratable=True, acceleratorGroup="amd")
    warming.instance_type("small", acceleratable=False, generalGroup="generic")


def labelled(warming: PrefetchWorld, *selectors: str) -> list[str]:
    """Return the nodes that match any of some label selectors."""
    found = (warming.api.list("v1", "Node", labels=selector) for selector in selectors)
    return sorted({node["metadata"]["name"] for nodes in found for node in nodes})


def wait_for_targets(
    warming: PrefetchWorld, artifact: Artifact, *selectors: str, name: str = "warm"
) -> None:
    """Wait until a prefetch warms exactly the nodes that match any of some label selectors."""
    expected = labelled(warming, *selectors)

    def warmed() -> list[str]:
        # On a node that really delivers, the Pod ends and the copy stays.
        holders = {
            store["metadata"]["name"]
            for store in warming.api.list(contract.API, "NodeModelStore")
            for entry in store.get("status", {}).get("models") or ()
            if entry["digest"] == artifact.digest
        }
        return sorted({*map(node_of, warming.pods(name)), *holders.intersection(expected)})

    warming.wait_for_targets(len(expected), name)
    warming.world.expect(f"the nodes that {name} warms", warmed, expected)


@pytest.mark.rule("MP-PLC-01")
def test_an_instance_type_selects_nodes_with_its_flavor(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """It selects the nodes of its accelerator, system and architecture; an unknown one none."""
    add_instance_types(warming)
    warming.instance_type("windows", acceleratable=True, acceleratorGroup="amd", os="windows")
    warming.prefetch(artifact, placement={"instanceTypes": ["a100", "unknown", "windows"]})
    wait_for_targets(warming, artifact, NVIDIA)
    warming.change("ModelPrefetch", "warm", placement={"instanceTypes": ["a100", "mi300"]})
    wait_for_targets(warming, artifact, NVIDIA, AMD)


@pytest.mark.rule("MP-PLC-01")
def test_a_general_instance_type_selects_nodes_without_accelerator(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """The generic group means every such node, another group those that carry its label."""
    turin = "general.feature.gpustack.ai/turin"
    add_instance_types(warming)
    warming.instance_type("turin", acceleratable=False, generalGroup="turin")
    warming.prefetch(artifact, placement={"instanceTypes": ["small"]})
    wait_for_targets(warming, artifact, GENERAL)
    warming.label("gpu-1", {turin: "true"})
    warming.prefetch(artifact, "other", placement={"instanceTypes": ["turin"]})
    wait_for_targets(warming, artifact, f"{GENERAL},{turin}=true", name="other")
    warming.label("cpu-1", {turin: "true"})
    wait_for_targets(warming, artifact, f"{GENERAL},{turin}=true", name="other")


@pytest.mark.rule("MP-PLC-02")
def test_a_node_selector_selects_matching_nodes(warming: PrefetchWorld, artifact: Artifact) -> None:
    """Labels and expressions select together, also nodes that match only later."""
    selector: dict[str, Any] = {
        "matchLabels": {"nvidia.com/gpu.present": "true"},
        "matchExpressions": [
            {"key": "spare", "operator": "DoesNotExist"},
            {"key": "kubernetes.io/arch", "operator": "NotIn", "values": ["arm64"]},
        ],
    }
    matching = "nvidia.com/gpu.present=true,!spare,kubernetes.io/arch!=arm64"
    warming.label("gpu-2", {"spare": "yes"})
    warming.prefetch(artifact, placement={"nodeSelector": selector})
    wait_for_targets(warming, artifact, matching)
    warming.label("gpu-2", {"spare": None})
    wait_for_targets(warming, artifact, matching)


@pytest.mark.rule("MP-PLC-03")
def test_placement_defaults_to_the_deployments(warming: PrefetchWorld, artifact: Artifact) -> None:
    """Every role of the namespace's deployments of this artifact counts, and no other."""
    world = warming.world
    add_instance_types(warming)
    other = world.artifact("other", repository=world.repository("acme/other"))
    warming.deployment("of-another", other, "small")
    warming.deployment("elsewhere", world.artifact(namespace="team-b"), "small")
    warming.prefetch(artifact, placement=None)
    wait_for_targets(warming, artifact)
    warming.deployment("serving", artifact, "a100", "mi300")
    wait_for_targets(warming, artifact, NVIDIA, AMD)


@pytest.mark.rule("MP-PLC-04")
def test_instance_types_and_node_selector_are_mutually_exclusive(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """InstanceTypes and a selector, even an empty one, are refused on creation and on update."""
    both = {"instanceTypes": ["a100"], "nodeSelector": {}}
    warming.refused(warming.prefetch, artifact, placement=both)
    warming.prefetch(artifact)
    warming.refused(warming.change, "ModelPrefetch", "warm", placement=both)


@pytest.mark.rule("MP-PLC-05")
@pytest.mark.parametrize(
    "placement",
    [
        {"nodeSelector": {"matchLabels": {"nvidia.com/gpu.present": "true"}}},
        {"instanceTypes": ["a100"]},
        None,
    ],
    ids=["selected", "named", "derived"],
)
def test_admission_and_delivery_select_the_same_nodes(
    warming: PrefetchWorld, artifact: Artifact, placement: dict[str, Any] | None
) -> None:
    """Admission asks for a budget of as many copies as delivery has nodes.

    Which nodes those are, and the budget's last byte, are for the other rules to say.
    """
    try:
        if "nodeSelector" not in (placement or {}):
            add_instance_types(warming)
        if placement is None:
            warming.deployment("serving", artifact, "a100")
    except ApiError as error:
        if error.code >= 500:
            raise
        raise Inapplicable(
            "the implementation refuses the suite's InstanceTypes or roles"
        ) from None
    warming.prefetch(artifact, placement=placement)
    warming.world.until(warming.status, "a status of the prefetch", within_seconds=60)
    warming.world.stay_idle(5)  # a first status may precede the worker's sight of the nodes
    nodes = warming.status().get("desiredNodes", 0)
    if nodes < len({*map(node_of, warming.pods())}):
        raise Unsupported("desiredNodes does not count the nodes that get a Pod")
    refused = refusal(warming, "team-b", nodes + 0.5, placement)
    assert not refused, f"admission counts more nodes than delivery's {nodes}: {refused}"
    if nodes and not refusal(warming, "team-c", nodes - 0.5, placement):
        if not refusal(warming, "team-d", 0.5, {"nodeSelector": {}}):
            raise Unsupported("admission enforces no budget, so its count of nodes is not seen")
        pytest.fail(f"admission counts fewer nodes than delivery's {nodes}")


def refusal(
    warming: PrefetchWorld, namespace: str, copies: float, placement: dict[str, Any] | None
) -> str:
    """Return why a namespace with a budget of so many copies gets no first prefetch, or ""."""
    artifact = warming.world.artifact(namespace=namespace)
    warming.binding(quota=int(copies * artifact.tree.size_bytes), namespace=namespace)
    if placement is None:
        warming.deployment("serving", artifact, "a100")
    try:
        warming.prefetch(artifact, namespace=namespace, placement=placement)
    except ApiError as error:
        if "failed calling webhook" in error.message:
            raise
        return error.message
    return ""
