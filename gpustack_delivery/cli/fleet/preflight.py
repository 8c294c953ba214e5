"""What `upload` learns from the cluster before the hashing, which can take an hour."""

import argparse
from collections.abc import Iterable

from gpustack_delivery.api_types.resources import (
    MODEL_GRANTS,
    NAMESPACES,
    NODE_MODEL_STORES,
    NODES,
    PODS,
    SELF_ACCESS_REVIEWS,
)
from gpustack_delivery.api_types.wire import present
from gpustack_delivery.errors import ConfigurationError, DeliveryError, NotFoundError
from gpustack_delivery.kube.objects import get_or_none, list_all
from gpustack_delivery.ports import Kube


def require_rights(kube: Kube, args: argparse.Namespace) -> None:
    """Raise DeliveryError if the user lacks a right that is first used after the hashing."""
    needed = [(verb, MODEL_GRANTS, "") for verb in ("list", "create", "patch")]
    needed += [("get", PODS, ""), ("create", PODS, "exec")]  # `kubectl exec` reads the Pod first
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


def require_definitions(kube: Kube) -> None:
    """Raise DeliveryError if the CRDs are older than grants. Helm never upgrades them."""
    try:
        next(list_all(kube, MODEL_GRANTS), None)
    except NotFoundError:
        raise DeliveryError(
            "the cluster's CRDs lack ModelGrant: apply this release's CRDs and upgrade the chart, "
            "then check with `gpustack-delivery doctor`"
        ) from None


def require_namespaces(kube: Kube, namespaces: Iterable[str]) -> None:
    """Raise ConfigurationError for a namespace whose grant would go to a later one of its name."""
    for name in namespaces:
        found = get_or_none(kube, NAMESPACES, name)
        if found is None or found["metadata"].get("deletionTimestamp"):
            raise ConfigurationError(
                f"the namespace {name} does not exist, or is being deleted: correct its name, or "
                "create it first"
            )
