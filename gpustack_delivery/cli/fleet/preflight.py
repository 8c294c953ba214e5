"""What `upload` learns from the cluster before the hashing, which can take an hour."""

import argparse
from collections.abc import Iterable
from contextlib import suppress

from gpustack_delivery.api_types.artifact import DEGRADED, ModelArtifact
from gpustack_delivery.api_types.conditions import holds
from gpustack_delivery.api_types.resources import (
    MODEL_ARTIFACTS,
    MODEL_GRANTS,
    NAMESPACES,
    NODE_MODEL_STORES,
    NODES,
    PODS,
    SELF_ACCESS_REVIEWS,
)
from gpustack_delivery.api_types.sources.kinds import SourceKind
from gpustack_delivery.api_types.wire import present
from gpustack_delivery.cli.revisions import warn
from gpustack_delivery.errors import ConfigurationError, DeliveryError, ForbiddenError
from gpustack_delivery.kube.objects import get_or_none, list_all
from gpustack_delivery.ports import Kube


def require_rights(kube: Kube, args: argparse.Namespace) -> None:
    """Raise DeliveryError if the user lacks a right that is first used after the hashing."""
    needed = [(verb, MODEL_GRANTS, "") for verb in ("list", "create", "patch")]
    needed += [("create", PODS, "exec")]
    if not args.node:
        needed += [("list", NODES, ""), ("list", NODE_MODEL_STORES, "")]
    lacking = []
    for verb, kind, subresource in needed:
        namespace = args.plugin_namespace if kind.namespaced else ""
        access = {"verb": verb, "group": kind.group, "resource": kind.plural}
        access |= {"subresource": subresource, "namespace": namespace}
        review = SELF_ACCESS_REVIEWS.type_meta | {"spec": {"resourceAttributes": present(access)}}
        if not kube.create(SELF_ACCESS_REVIEWS, review)["status"].get("allowed"):
            right = f"{verb} {kind.plural}/{subresource}".removesuffix("/")
            lacking.append(f"{right} in {namespace}" if namespace else right)
    if lacking:
        raise DeliveryError(f"you may not {', '.join(lacking)}: ask the cluster's administrator")


def require_namespaces(kube: Kube, namespaces: Iterable[str]) -> None:
    """Raise ConfigurationError for a namespace whose grant would go to a later one of its name."""
    for name in namespaces:
        found = get_or_none(kube, NAMESPACES, name)
        if found is None or found["metadata"].get("deletionTimestamp"):
            raise ConfigurationError(
                f"the namespace {name} does not exist, or is being deleted: correct its name, or "
                "create it first"
            )


def warn_unless_air_gapped(kube: Kube, hub: SourceKind) -> None:
    """Warn that a repository which the hub lacks resolves only while the hub is unreachable.

    Whether the cluster reaches the hub shows only in how its other artifacts have resolved.
    """
    artifacts = []
    with suppress(ForbiddenError):
        found = list_all(kube, MODEL_ARTIFACTS)
        artifacts = [
            ModelArtifact.from_wire(one) for one in found if hub.value in one["spec"]["source"]
        ]
    fell_back = {
        one.status.is_fallback
        for one in artifacts
        if one.status.is_resolved and not holds(one.status.conditions, DEGRADED)
    }
    if fell_back == {True}:
        return
    warn(
        f"{'since' if fell_back else 'if'} this cluster reaches its hub, the artifact will never "
        "resolve, because the hub has no repository local/NAME: name one with the same files with "
        "--repository, or put the model in a bucket or a registry instead (docs/own-weights.md)"
    )
