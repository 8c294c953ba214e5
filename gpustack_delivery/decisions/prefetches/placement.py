"""Selects a prefetch's target nodes, for both admission and the controller.

A placement names InstanceTypes or has a node selector. An empty one uses the InstanceTypes on which
the namespace's deployments run the artifact. An InstanceType matches nodes by the flavor labels
that the device manager sets.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from gpustack_delivery.api_types.consumers import InstanceType, ModelDeployment
from gpustack_delivery.api_types.prefetch import Placement
from gpustack_delivery.decisions.messages import INVALID_SELECTOR

ACCELERATABLE: Final = "feature.gpustack.ai/acceleratable"
ACCELERATOR_PREFIX: Final = "acceleratable.feature.gpustack.ai/"
GENERAL_PREFIX: Final = "general.feature.gpustack.ai/"
GENERIC: Final = "generic"
BOTH_KINDS: Final = "placement sets both instanceTypes and nodeSelector"
_ACCELERATOR_TYPES: Final = (
    "placement.acceleratorTypes belongs to a later version of gpustack-operator and is not "
    "supported; write placement.instanceTypes with the names of InstanceTypes, or "
    f"placement.nodeSelector with a label such as {ACCELERATOR_PREFIX}GROUP=true"
)
_OS: Final = "kubernetes.io/os"
_ARCH: Final = "kubernetes.io/arch"

type Labels = Mapping[str, str]
type Nodes = Mapping[str, Labels]
"""The labels of the cluster's nodes by name, except terminating nodes."""


def covers(kind: InstanceType, labels: Labels) -> bool:
    """Return whether a node with these labels belongs to an InstanceType.

    Rule: MP-PLC-01.
    """
    if kind.acceleratable:
        wanted = {ACCELERATOR_PREFIX + kind.accelerator_group: "true"}
    else:
        wanted = {ACCELERATABLE: "false"}
        if kind.general_group and kind.general_group != GENERIC:
            wanted[GENERAL_PREFIX + kind.general_group] = "true"
    if kind.os:
        wanted[_OS] = kind.os
    if kind.arch:
        wanted[_ARCH] = kind.arch
    return all(labels.get(key) == value for key, value in wanted.items())


def derive(deployments: Iterable[ModelDeployment], artifact_name: str) -> tuple[str, ...]:
    """Return the names of the InstanceTypes on which these deployments run an artifact.

    Rule: MP-PLC-03.
    """
    using = (found for found in deployments if artifact_name in found.artifact_names)
    return tuple(sorted({name for found in using for name in found.instance_types}))


def placement_problem(placement: Placement) -> str | None:
    """Return why a placement is invalid, None if it is valid.

    Rule: MP-PLC-04.
    """
    if placement.has_accelerator_types:
        return _ACCELERATOR_TYPES
    if placement.instance_types and placement.node_selector is not None:
        return f"{BOTH_KINDS}; keep one of them"
    if placement.node_selector is not None and not placement.node_selector.is_valid:
        return f"placement.{INVALID_SELECTOR}"
    return None


def matcher(
    placement: Placement, kinds: Mapping[str, InstanceType], derived: Iterable[str]
) -> Callable[[Labels], bool]:
    """Return a placement as a predicate on node labels.

    Rules: MP-PLC-01, MP-PLC-02, MP-PLC-03, MP-PLC-05.

    Args:
        placement: the prefetch's; an invalid one matches no node.
        kinds: the cluster's InstanceTypes by name; a name that is not among them adds no node.
        derived: the InstanceTypes to use if the placement is empty.
    """
    if placement_problem(placement):
        return lambda _labels: False
    if placement.node_selector is not None:
        return placement.node_selector.matches
    named = [kinds[name] for name in placement.instance_types or derived if name in kinds]
    return lambda labels: any(covers(kind, labels) for kind in named)


def expand(matches: Callable[[Labels], bool], nodes: Nodes) -> tuple[str, ...]:
    """Return the sorted names of the matching nodes."""
    return tuple(sorted(name for name, labels in nodes.items() if matches(labels)))
