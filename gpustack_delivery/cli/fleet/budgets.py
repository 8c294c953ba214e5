"""The budget that `warm` gives a new binding, and its advice when an existing one is too tight."""

import argparse
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.prefetch import ModelPrefetch
from gpustack_delivery.api_types.quantity import format_binary
from gpustack_delivery.api_types.resources import (
    MODEL_ARTIFACTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    Json,
)
from gpustack_delivery.api_types.stores import ModelStoreBinding
from gpustack_delivery.cli.doctor.objects import ClusterObjects, stored
from gpustack_delivery.cli.shell import command
from gpustack_delivery.decisions.inventory import by_model
from gpustack_delivery.errors import ConfigurationError, ForbiddenError
from gpustack_delivery.kube.objects import get_or_none, list_all
from gpustack_delivery.ports import Kube

_GIB: Final = 1 << 30


def granted_quota(bindings: Sequence[ModelStoreBinding], args: argparse.Namespace) -> int | None:
    """Return a new binding's quota, or None if neither the user nor another binding gives one.

    Its stores may come to share a node with any other binding's, so it grants no more than each.
    """
    require_quota(bindings, args)
    for binding in bindings:
        if args.pin and not binding.spec.allow_pinned:
            raise ConfigurationError(
                f"the binding {binding.metadata.name} does not set allowPinned, so a new one does "
                f"not either; {advice(binding, {'allowPinned': True}, args)}"
            )
    return args.quota or min((one.spec.quota_bytes for one in bindings), default=None)


def require_quota(bindings: Sequence[ModelStoreBinding], args: argparse.Namespace) -> None:
    """Raise ConfigurationError if `--quota` is larger than that of one of the bindings."""
    for binding in bindings:
        if args.quota and args.quota > binding.spec.quota_bytes:
            raise ConfigurationError(
                f"the binding {binding.metadata.name} has a budget of "
                f"{format_binary(binding.spec.quota_bytes)}, which this command never enlarges; "
                f"{quota_advice(binding, args.quota, args)}"
            )


def quota_advice(binding: ModelStoreBinding, quota: int | None, args: argparse.Namespace) -> str:
    """Say how to raise a quota. If the size is unknown, the command has a placeholder for it."""
    return advice(binding, {"quota": {"bytes": format_binary(quota) if quota else "SIZE"}}, args)


def advice(binding: ModelStoreBinding, spec: Json, args: argparse.Namespace) -> str:
    """Say how to widen a binding.

    The command names the cluster: another may have a binding of that name, and none can shrink.
    """
    namespace, name = binding.metadata.key
    cluster = {"--context": args.context, "--kubeconfig": args.kubeconfig}
    patch = command(
        "kubectl patch {} {} {} --type=merge -p {}",
        stored(MODEL_STORE_BINDINGS),
        name,
        ["-n", namespace, *(f"{flag}={value}" for flag, value in cluster.items() if value)],
        json.dumps({"spec": spec}, separators=(",", ":")),
    )
    return f"an administrator can widen it for good with: {patch}"


def prefetched_copies(kube: Kube, namespace: str) -> Counter[str]:
    """Return how many copies the prefetches of a namespace ask for, by their artifacts' names."""
    copies: Counter[str] = Counter()
    for prefetch in map(ModelPrefetch.from_wire, list_all(kube, MODEL_PREFETCHES, namespace)):
        copies[prefetch.spec.artifact_name] += prefetch.status.desired_nodes
    return copies


def needed_bytes(kube: Kube, namespace: str, copies: Mapping[str, int]) -> int | None:
    """Return the size of some artifacts' copies in whole GiB, or None if a size is unknown.

    An artifact that is missing or has no digest takes no room.
    """
    bodies = (get_or_none(kube, MODEL_ARTIFACTS, name, namespace) for name in copies)
    artifacts = [
        one for one in map(ModelArtifact.from_wire, filter(None, bodies)) if one.status.digest
    ]
    stores = None
    with suppress(ForbiddenError):
        stores = list(ClusterObjects(kube).stores.values())
    models = by_model(artifacts, stores, None, None, whole_cluster=False)
    sizes = {one.artifact.metadata.name: one.size_bytes for one in models if one.artifact}
    if not all(size for name, size in sizes.items() if copies[name]):
        return None
    return -(-sum(size * copies[name] for name, size in sizes.items()) // _GIB) * _GIB
