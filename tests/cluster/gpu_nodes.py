"""Makes nodes look like GPU nodes: the labels and resources that add-ons put on real ones.

docs/cluster.md names the documentation that each of them is from.
"""

import json
from collections.abc import Callable
from typing import Final

from emulator.gpu import GPU_LABELS, GPU_RESOURCES

_AMD_LABELS: Final = {
    # Node Feature Discovery
    "feature.node.kubernetes.io/pci-1002.present": "true",
    # AMD's node labeller
    "beta.amd.com/gpu.cu-count.64": "1",
    "beta.amd.com/gpu.device-id.6860": "1",
    "beta.amd.com/gpu.family.AI": "1",
    "beta.amd.com/gpu.simd-count.256": "1",
    "beta.amd.com/gpu.vram.16G": "1",
    # GPUStack's device manager
    "feature.gpustack.ai/acceleratable": "true",
    "acceleratable.feature.gpustack.ai/amd": "true",
}
KINDS: Final = ((GPU_LABELS, GPU_RESOURCES), (_AMD_LABELS, {"amd.com/gpu": "8"}))
"""Labels and resources of an NVIDIA node, and of an AMD node."""


def label_gpu_nodes(kubectl: Callable[..., str], nodes: list[str]) -> None:
    """Give the nodes, alternately, the labels and GPU capacity of NVIDIA and AMD nodes."""
    for index, node in enumerate(nodes):
        labels, resources = KINDS[index % len(KINDS)]
        args = [f"{label}={value}" for label, value in labels.items()]
        kubectl("label", "node", node, "--overwrite", *args)
        patch = json.dumps({"status": {"capacity": dict(resources)}})
        kubectl("patch", "node", node, "--subresource=status", "--type=merge", "-p", patch)
