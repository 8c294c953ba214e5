"""Which nodes a prefetch targets: by instance type, by selector, or by its model's deployments."""

import pytest

from gpustack_delivery.api_types.consumers import InstanceType
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.prefetch import Placement
from gpustack_delivery.api_types.selector import Requirement, Selector
from gpustack_delivery.decisions.prefetches.placement import (
    covers,
    expand,
    matcher,
    placement_problem,
)

OS = {"kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}
GPU = {"acceleratable.feature.gpustack.ai/nvidia": "true", **OS}
CPU = {"feature.gpustack.ai/acceleratable": "false", **OS}
TURIN = {**CPU, "general.feature.gpustack.ai/turin": "true"}
NODES = {"gpu-2": GPU, "gpu-1": GPU, "cpu": CPU, "turin": TURIN}
ACCELERATED = InstanceType(
    Metadata("a100"), acceleratable=True, accelerator_group="nvidia", os="linux", arch="amd64"
)


@pytest.mark.parametrize(
    ("kind", "labels", "covered"),
    [
        (ACCELERATED, GPU, True),
        (ACCELERATED, CPU, False),
        (ACCELERATED, {**GPU, "kubernetes.io/arch": "arm64"}, False),
        (ACCELERATED, {**GPU, "kubernetes.io/os": "windows"}, False),
        (InstanceType(Metadata("x"), acceleratable=True), GPU, False),
        (InstanceType(Metadata("x"), general_group="generic"), CPU, True),
        (InstanceType(Metadata("x"), general_group="generic"), TURIN, True),
        (InstanceType(Metadata("x")), CPU, True),
        (InstanceType(Metadata("x"), general_group="turin"), CPU, False),
        (InstanceType(Metadata("x"), general_group="turin"), TURIN, True),
        (InstanceType(Metadata("x"), general_group="generic"), {}, False),
    ],
)
def test_an_instance_type_matches_by_group_os_and_architecture(
    kind: InstanceType, labels: dict[str, str], *, covered: bool
) -> None:
    assert covers(kind, labels) is covered


def test_every_kind_of_placement_expands_to_sorted_node_names() -> None:
    kinds = {"a100": ACCELERATED}

    def targets(placement: Placement, *derived: str) -> tuple[str, ...]:
        return expand(matcher(placement, kinds, derived), NODES)

    assert targets(Placement(("unknown", "a100"))) == ("gpu-1", "gpu-2")
    assert targets(Placement(("unknown",)), "a100") == ()
    assert targets(Placement(node_selector=Selector())) == ("cpu", "gpu-1", "gpu-2", "turin")
    assert targets(Placement(), "a100") == ("gpu-1", "gpu-2")
    assert targets(Placement()) == ()


@pytest.mark.parametrize(
    ("placement", "words"),
    [
        (Placement(("a",), Selector()), "sets both instanceTypes and nodeSelector"),
        (Placement((), Selector((Requirement("a", "Near"),))), "operators are"),
    ],
)
def test_an_invalid_placement_matches_no_node(placement: Placement, words: str) -> None:
    assert words in placement_problem(placement)
    assert expand(matcher(placement, {}, ()), NODES) == ()
