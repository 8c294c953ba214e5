"""prefetch#placement: which nodes a prefetch means, at admission and in delivery.

The nodes have the labels of real GPU nodes. A real cluster's own nodes with such labels are targets
too, so each test asks the API server which nodes have them.

The contract does not say how a node shows its flavor. So the tests of InstanceTypes first try each
type alone, and do not apply to an implementation that finds no node by these labels.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from emulator.gpu import GPU_LABELS
from spec_tests import contract
from spec_tests.access import expect_refusal, may_be_refused
from spec_tests.judging import ADDITION, judging
from spec_tests.pods import Artifact
from spec_tests.scenario import Worlds
from spec_tests.targets import Inapplicable, Unsupported
from spec_tests.warming import PrefetchWorld, node_of

pytestmark = pytest.mark.worker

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
    """Give a worker, the nodes of `LABELS` and a ModelStoreBinding for all nodes."""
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
    """Create the InstanceTypes a100 (NVIDIA), mi300 (AMD) and small (no accelerator)."""
    warming.instance_type("a100", acceleratable=True, acceleratorGroup="nvidia")
    warming.instance_type("mi300", acceleratable=True, acceleratorGroup="amd")
    warming.instance_type("small", acceleratable=False, generalGroup="generic")


@contextmanager
def if_admitted() -> Iterator[None]:
    """Skip the test if the API server refuses a write in the block.

    The contract has no schema for InstanceTypes or a deployment's roles, so a refusal is allowed.
    """
    with may_be_refused() as admission:
        yield
    assert admission.code < 500, f"a webhook failed with an internal error: {admission.message}"
    if admission.refused:
        raise Inapplicable("the implementation refuses the suite's InstanceTypes or roles")


def require_flavors(warming: PrefetchWorld, artifact: Artifact) -> None:
    """Create the InstanceTypes; skip the test unless a100 and mi300 each select a node."""
    with if_admitted():
        add_instance_types(warming)
    for name in ("a100", "mi300"):
        warming.prefetch(artifact, name, placement={"instanceTypes": [name]})
        for _ in range(30):
            if warming.status(name).get("desiredNodes"):
                break
            warming.world.advance(1)
        else:
            raise Inapplicable(
                "the implementation does not know flavors by the suite's node labels"
            )
        warming.delete("ModelPrefetch", name)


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
    warming.expect(f"the nodes that ModelPrefetch {name} warms", warmed, expected)


@pytest.mark.rule("MP-PLC-01")
def test_an_instance_type_selects_nodes_with_its_flavor(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """A prefetch names several InstanceTypes, and then the list, the types and a node change. It
    must warm the nodes of every named type that exists, each once, and no node of another
    accelerator, system or architecture.
    """
    require_flavors(warming, artifact)
    with if_admitted():
        warming.instance_type("h100", acceleratable=True, acceleratorGroup="nvidia")
        warming.deployment("serving", artifact, "mi300")
    warming.prefetch(artifact, placement={"instanceTypes": ["a100", "mi300", "h100"]})
    wait_for_targets(warming, artifact, NVIDIA, AMD)
    warming.change("ModelPrefetch", "warm", placement={"instanceTypes": ["later"]})
    wait_for_targets(warming, artifact)
    warming.change("ModelPrefetch", "warm", placement={"instanceTypes": ["later", "a100"]})
    wait_for_targets(warming, artifact, NVIDIA)
    warming.label("gpu-2", dict.fromkeys(GPU_LABELS))
    wait_for_targets(warming, artifact, NVIDIA)
    warming.instance_type("later", acceleratable=True, acceleratorGroup="amd")
    wait_for_targets(warming, artifact, NVIDIA, AMD)
    warming.delete("InstanceType", "a100")
    wait_for_targets(warming, artifact, AMD)
    with if_admitted():
        warming.change("InstanceType", "later", os="windows")
    wait_for_targets(warming, artifact)


@pytest.mark.rule("MP-PLC-01")
@ADDITION
def test_nodes_show_their_flavor_by_labels(warming: PrefetchWorld, artifact: Artifact) -> None:
    """Prefetches name accelerated and general InstanceTypes. An accelerated one must select the
    nodes with its group's label, the generic one every node without an accelerator, and another
    general one those of them with its label.
    """
    turin = "general.feature.gpustack.ai/turin"
    add_instance_types(warming)
    warming.instance_type("turin", acceleratable=False, generalGroup="turin")
    warming.prefetch(artifact, placement={"instanceTypes": ["small"]})
    wait_for_targets(warming, artifact, GENERAL)
    warming.change("ModelPrefetch", "warm", placement={"instanceTypes": ["a100", "mi300"]})
    wait_for_targets(warming, artifact, NVIDIA, AMD)
    warming.label("gpu-1", {turin: "true"})
    warming.prefetch(artifact, "other", placement={"instanceTypes": ["turin"]})
    wait_for_targets(warming, artifact, f"{GENERAL},{turin}=true", name="other")
    warming.label("cpu-1", {turin: "true"})
    wait_for_targets(warming, artifact, f"{GENERAL},{turin}=true", name="other")


@pytest.mark.rule("MP-PLC-02")
def test_a_node_selector_selects_matching_nodes(warming: PrefetchWorld, artifact: Artifact) -> None:
    """A selector has labels and every kind of expression. Nodes begin and cease to match it, are
    cordoned, join and leave. The targets must be the nodes that match all of it now.
    """
    labels = {"nvidia.com/gpu.present": "true", "kubernetes.io/os": "linux"}
    selector: dict[str, Any] = {
        "matchLabels": labels,
        "matchExpressions": [
            {"key": "spare", "operator": "DoesNotExist"},
            {"key": "rack", "operator": "Exists"},
            {"key": "tier", "operator": "NotIn", "values": ["old", "test"]},
            {"key": "kubernetes.io/arch", "operator": "In", "values": ["s390x", "amd64"]},
        ],
    }
    matching = f"nvidia.com/gpu.present=true,{PLATFORM},!spare,rack,tier!=test"
    for node in LABELS:
        warming.label(node, {"rack": ""})
    warming.label("gpu-2", {"spare": "yes"})
    warming.prefetch(artifact, placement={"nodeSelector": selector})
    wait_for_targets(warming, artifact, matching)
    for node, label, value in (
        ("gpu-2", "spare", None),
        ("gpu-1", "tier", "test"),
        ("gpu-2", "rack", None),
    ):
        warming.label(node, {label: value})
        wait_for_targets(warming, artifact, matching)
    metadata = {"name": "gpu-3", "labels": {**labels, "rack": "", "kubernetes.io/arch": "amd64"}}
    warming.world.come_to_rest()
    warming.api.create(
        {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "spec": {"unschedulable": True}}
    )
    warming.did("a matching Node joined, cordoned and not yet ready")
    warming.wait_for_targets(len(labelled(warming, matching)))
    warming.world.come_to_rest()
    warming.api.delete("v1", "Node", "gpu-3")
    warming.did("a matching Node was deleted")
    warming.wait_for_targets(len(labelled(warming, matching)))


@pytest.mark.rule("MP-PLC-03")
def test_placement_defaults_to_the_deployments(warming: PrefetchWorld, artifact: Artifact) -> None:
    """A prefetch has no placement, while deployments come, change and go. It must warm the nodes of
    every role of every deployment in its namespace that names its artifact, and no others.
    """
    world = warming.world
    require_flavors(warming, artifact)
    other = world.artifact("other", repository=world.repository("acme/other"))
    theirs = world.artifact(namespace="team-b")
    with if_admitted():
        warming.deployment("of-another", other, "a100")
        warming.deployment("elsewhere", theirs, "mi300")
    warming.prefetch(artifact, placement=None)
    wait_for_targets(warming, artifact)
    with if_admitted():
        roles = warming.deployment("two-roles", artifact, "a100", "mi300")["spec"]["roles"]
    wait_for_targets(warming, artifact, NVIDIA, AMD)
    warming.deployment("first", artifact, "a100")
    warming.delete("ModelDeployment", "two-roles")
    wait_for_targets(warming, artifact, NVIDIA)
    warming.change("ModelPrefetch", "warm", placement={})
    warming.deployment("second", artifact, "mi300")
    wait_for_targets(warming, artifact, NVIDIA, AMD)
    warming.change("ModelPrefetch", "warm", artifactRef={"name": other.name})
    wait_for_targets(warming, other, NVIDIA)
    warming.change("ModelPrefetch", "warm", artifactRef={"name": artifact.name})
    with may_be_refused() as admission:
        warming.change("ModelDeployment", "second", model={"artifactRef": {"name": other.name}})
    if admission.refused:  # The full operator freezes this reference.
        warming.delete("ModelDeployment", "second")
    wait_for_targets(warming, artifact, NVIDIA)
    with if_admitted():
        warming.change("ModelDeployment", "first", roles=roles[1:])
    wait_for_targets(warming, artifact, AMD)
    warming.delete("ModelDeployment", "first")
    wait_for_targets(warming, artifact)


@pytest.mark.rule("MP-PLC-04")
def test_instance_types_and_node_selector_are_mutually_exclusive(
    warming: PrefetchWorld, artifact: Artifact
) -> None:
    """A prefetch is created or updated with InstanceTypes and a selector, even an empty one.
    Admission must refuse it.
    """
    warming.prefetch(artifact)
    for selector in ({}, {"matchLabels": {"pool": "a"}}):
        both = {"instanceTypes": ["a100"], "nodeSelector": selector}
        with expect_refusal(f"a prefetch with the placement {both}"):
            warming.prefetch(artifact, "both", placement=both)
        with expect_refusal(f"an update to the placement {both}"):
            warming.change("ModelPrefetch", "warm", placement=both)


@pytest.mark.rule("MP-PLC-05", "MP-BUD-07")
@pytest.mark.parametrize(
    "placement",
    [
        {
            "nodeSelector": {
                "matchLabels": {"nvidia.com/gpu.present": "true"},
                "matchExpressions": [
                    {"key": "kubernetes.io/arch", "operator": "In", "values": ["amd64"]}
                ],
            }
        },
        {"instanceTypes": ["a100", "mi300"]},
        None,
    ],
    ids=["selected", "named", "derived"],
)
def test_admission_and_delivery_select_the_same_nodes(
    warming: PrefetchWorld, artifact: Artifact, placement: dict[str, Any] | None
) -> None:
    """A placement is delivered, and then submitted under budgets for half a copy more and less than
    it has targets, and under a store without nodes. Admission must accept only the first.
    """
    with if_admitted():
        if "nodeSelector" not in (placement or {}):
            add_instance_types(warming)
        if placement is None:
            add_deployments(warming, artifact)
    warming.prefetch(artifact, placement=placement)
    warming.world.until(warming.status, "the prefetch has a status", within_seconds=60)
    warming.world.stay_idle(5)  # a first status may precede the worker's sight of the nodes
    nodes = warming.status().get("desiredNodes", 0)
    if nodes < len({*map(node_of, warming.pods())}):
        raise Unsupported("desiredNodes does not count the nodes that get a Pod")
    refused = refusal(warming, "team-b", nodes + 0.5, placement)
    if refused:
        pytest.fail(
            f"delivery has {nodes} targets, but a budget for {nodes}.5 copies is refused: {refused}"
        )
    if nodes and not refusal(warming, "team-c", nodes - 0.5, placement):
        if not refusal(warming, "team-d", 0.5, {"nodeSelector": {}}):
            raise Unsupported("admission enforces no budget, so its count of nodes is not seen")
        pytest.fail(f"delivery has {nodes} targets, but a budget for {nodes - 0.5} is admitted")
    with judging("MP-BUD-07"):
        if nodes:
            warming.store("empty", {"pool": "empty"})
            warming.binding("narrow", stores=("empty",))
            with expect_refusal(
                f"a prefetch of {nodes} nodes under a binding whose store has none"
            ):
                warming.prefetch(
                    artifact, "outside", placement=placement, bindingRef={"name": "narrow"}
                )


def refusal(
    warming: PrefetchWorld, namespace: str, copies: float, placement: dict[str, Any] | None
) -> str:
    """Create a prefetch under a quota of `copies` times its size. Return the refusal, or ""."""
    artifact = warming.world.artifact(namespace=namespace)
    warming.binding(quota=int(copies * artifact.tree.size_bytes), namespace=namespace)
    if placement is None:
        add_deployments(warming, artifact)
    with may_be_refused() as admission:
        warming.prefetch(artifact, namespace=namespace, placement=placement)
    return admission.message


def add_deployments(warming: PrefetchWorld, artifact: Artifact) -> None:
    """Deploy `artifact` on the InstanceTypes a100 and mi300, and another artifact on small."""
    warming.deployment("first", artifact, "a100")
    warming.deployment("second", artifact, "mi300")
    other = warming.world.artifact("other", namespace=artifact.namespace)
    warming.deployment("of-another", other, "small")
