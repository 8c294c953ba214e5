"""`gpustack-delivery warm ARTIFACT -l LABELS`: prefetches a model to nodes, and follows that.

It looks for a ModelStore, a ModelStoreBinding and a ModelPrefetch that serve, and creates those
that are missing, in this order. A repeated command thus finds what an interrupted one has made.
"""

import argparse
import hashlib
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass
from math import inf
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.prefetch import ModelPrefetch
from gpustack_delivery.api_types.quantity import format_binary, parse_bytes
from gpustack_delivery.api_types.resources import (
    MODEL_ARTIFACTS,
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    MODEL_STORES,
    NODES,
    Json,
    Resource,
)
from gpustack_delivery.api_types.selector import Selector, parse_selector
from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.api_types.stores import ModelStore, ModelStoreBinding
from gpustack_delivery.cli.cluster_flags import add_cluster_arguments
from gpustack_delivery.cli.doctor.objects import ClusterObjects
from gpustack_delivery.cli.fleet.session import add_dry_run, note, session
from gpustack_delivery.cli.volume import find_mountable
from gpustack_delivery.cli.wait import duration, follow
from gpustack_delivery.cli.wait.observing import NamedObject, Poller
from gpustack_delivery.decisions.addresses import require_object_name
from gpustack_delivery.decisions.inventory import by_model
from gpustack_delivery.decisions.node.configuration import winner
from gpustack_delivery.errors import ConfigurationError, DeliveryError, ForbiddenError
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.kube.objects import get_artifact, list_all
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.terminal import add_output_argument, write_data

EXAMPLES: Final = """\
  gpustack-delivery warm qwen -n team-a -l pool=gpu
  gpustack-delivery warm qwen -n team-a -l pool=gpu --pin --quota 2Ti
  gpustack-delivery warm qwen -n team-a -l pool=gpu --dry-run -o yaml > warm.yaml  # for git
"""
_GIB: Final = 1 << 30


@dataclass(frozen=True, slots=True)
class _Pool:
    """The nodes that a selector names, by their labels, and the cluster's ModelStores."""

    selector: Selector
    nodes: Sequence[dict[str, str]]
    stores: Sequence[ModelStore]

    def is_within(self, names: Sequence[str]) -> bool:
        """Return whether the stores of these names have all the nodes, or would have new ones."""
        selectors = [one.spec.node_selector for one in self.stores if one.metadata.name in names]
        if not self.nodes:
            return self.selector in selectors
        return all(any(one.matches(labels) for one in selectors) for labels in self.nodes)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add("artifact", metavar="ARTIFACT", help="the ModelArtifact's name")
    nodes = parser.add_mutually_exclusive_group(required=True).add_argument
    nodes("-l", "--selector", type=_selector, metavar="LABELS", help="the nodes, such as pool=gpu")
    nodes("--all", dest="selector", action="store_const", const={}, help="all nodes")
    add("--pin", action="store_true", help="protect the copies from garbage collection")
    add("--binding", metavar="NAME", help="the ModelStoreBinding (default: one for these nodes)")
    quota = "the namespace's budget, if it has none yet (default: the model's size on each node)"
    add("--quota", type=_quota, metavar="BYTES", help=quota)
    add("--no-wait", action="store_true", help="do not follow the downloads")
    add("--timeout", type=duration, default=inf, metavar="TIME", help="such as 30m (default: none)")
    add_dry_run(parser, "create nothing; with -o, print the objects to apply")
    add_output_argument(parser)
    add_cluster_arguments(parser)


def run(args: argparse.Namespace, clock: Clock | None = None) -> int:
    """Create the missing objects, and return 0 once the nodes have the model."""
    require_object_name("ARTIFACT", args.artifact)
    clock = clock or SystemClock()
    deadline = clock.monotonic() + args.timeout
    with session(args) as (kube, namespace), redirect_stdout(sys.stderr):

        def wait_for(kind: Resource, name: str) -> None:
            follow(Poller(kube, namespace, [NamedObject(kind, name)], "", 0), clock, deadline)

        if not args.dry_run and not _cacheable(kube, namespace, args.artifact).status.is_resolved:
            wait_for(MODEL_ARTIFACTS, args.artifact)
        prefetch = _existing_prefetch(kube, namespace, args)
        missing = [] if prefetch else _missing_objects(kube, namespace, args)
        for kind, body in missing:
            _create(kube, kind, body, dry_run=args.dry_run)
        objects = [body for _, body in missing]
        if prefetch:
            objects = [_reuse(kube, prefetch, args)]
        if not (args.dry_run or args.no_wait):
            wait_for(MODEL_PREFETCHES, objects[-1]["metadata"]["name"])
    if args.output:
        write_data({"apiVersion": "v1", "kind": "List", "items": objects}, args.output)
    return 0


def _cacheable(kube: Kube, namespace: str, name: str) -> ModelArtifact:
    artifact = get_artifact(kube, name, namespace)
    if artifact is None:
        raise ConfigurationError(f"there is no ModelArtifact {name} in the namespace {namespace}")
    if not isinstance(artifact.spec.source, RemoteSource):
        raise ConfigurationError(f"{name} is a claim or an image, which nodes do not cache")
    return artifact


def _existing_prefetch(kube: Kube, namespace: str, args: argparse.Namespace) -> Json | None:
    """Return the prefetch of the same artifact to the same nodes, whoever has created it."""
    for body in list_all(kube, MODEL_PREFETCHES, namespace):
        found = ModelPrefetch.from_wire(body)
        if (
            found.spec.artifact_name == args.artifact
            and found.spec.placement.node_selector == Selector.from_wire(args.selector)
            and args.binding in {None, found.spec.binding_name}
            and not found.metadata.terminating
        ):
            return body
    return None


def _reuse(kube: Kube, prefetch: Json, args: argparse.Namespace) -> Json:
    """Add the pin to a prefetch if it is asked for, and return the object. A pin is never taken."""
    name, namespace = prefetch["metadata"]["name"], prefetch["metadata"]["namespace"]
    spec = prefetch["spec"]
    change = "unchanged"
    if args.pin and not ModelPrefetch.from_wire(prefetch).spec.retention.pinned:
        change = "pinned (dry run)" if args.dry_run else "pinned"
        spec["retention"] = spec.get("retention", {}) | {"pinned": True}
        if not args.dry_run:
            patch = {"spec": {"retention": {"pinned": True}}}
            kube.merge_patch(MODEL_PREFETCHES, name, patch, namespace)
    note(f"modelprefetch/{name} {change}")
    return _object(MODEL_PREFETCHES, name, namespace, spec)[1]


def _missing_objects(
    kube: Kube, namespace: str, args: argparse.Namespace
) -> list[tuple[Resource, Json]]:
    """Return a new prefetch, after the binding and the store that it needs and lacks."""
    selector = Selector.from_wire(args.selector)
    key = hashlib.sha256(repr(selector).encode()).hexdigest()[:8]
    found = map(ModelStoreBinding.from_wire, list_all(kube, MODEL_STORE_BINDINGS, namespace))
    bindings = [one for one in found if not one.metadata.terminating]
    budget = max((one.spec.quota_bytes for one in bindings), default=None)
    if budget and (args.quota or 0) > budget:
        raise ConfigurationError(
            f"{namespace} has a budget of {format_binary(budget)}, which this command never "
            "enlarges: raise spec.quota.bytes of its ModelStoreBinding"
        )
    pool = _read_pool(kube, selector)
    binding = args.binding or _choose_binding(bindings, pool, pin=args.pin)
    missing: list[tuple[Resource, Json]] = []
    if binding is None:
        if pool is None:
            raise DeliveryError(
                f"{namespace} has no ModelStoreBinding: ask an administrator to run this command"
            )
        binding = f"warm-{key}"
        stores, missing = _stores_for(pool, binding, args.selector)
        # Bindings do not add up, so one that is as large as the largest enlarges nothing.
        quota = budget or args.quota or _needed_bytes(kube, namespace, args.artifact, pool)
        spec: Json = {"storeRefs": [{"name": name} for name in stores]}
        spec |= {"quota": {"bytes": format_binary(quota)}, "allowPinned": args.pin}
        missing.append(_object(MODEL_STORE_BINDINGS, binding, namespace, spec))
    spec = {"artifactRef": {"name": args.artifact}, "bindingRef": {"name": binding}}
    spec |= {"placement": {"nodeSelector": args.selector}, "retention": {"pinned": args.pin}}
    # The name becomes a label's value, which has at most 63 characters.
    suffix = hashlib.sha256(f"{args.artifact}/{binding}/{key}".encode()).hexdigest()[:8]
    name = f"{args.artifact[:54].rstrip('.-')}-{suffix}"
    return [*missing, _object(MODEL_PREFETCHES, name, namespace, spec)]


def _read_pool(kube: Kube, selector: Selector) -> _Pool | None:
    """Return the selected nodes and the stores, or None to a tenant, who may not list them."""
    with suppress(ForbiddenError):
        labels = (one["metadata"].get("labels") or {} for one in list_all(kube, NODES))
        nodes = list(filter(selector.matches, labels))
        return _Pool(selector, nodes, list(map(ModelStore.from_wire, list_all(kube, MODEL_STORES))))
    return None


def _choose_binding(
    bindings: Sequence[ModelStoreBinding], pool: _Pool | None, *, pin: bool
) -> str | None:
    """Return the binding that suits the nodes best, or None if none has them.

    One that forbids the pin is returned too, so that admission refuses it and none is made to
    get around it.
    """
    if pool:
        bindings = [one for one in bindings if pool.is_within(one.spec.store_names)]
    elif len(bindings) > 1:
        names = ", ".join(one.metadata.name for one in bindings)
        raise ConfigurationError(f"choose the binding for these nodes with --binding: {names}")
    ranks = {
        one.metadata.name: (one.spec.allow_pinned or not pin, one.spec.quota_bytes)
        for one in bindings
    }
    return max(ranks, key=ranks.__getitem__, default=None)


def _stores_for(
    pool: _Pool, name: str, selector: Json
) -> tuple[list[str], list[tuple[Resource, Json]]]:
    """Return the names of stores that have all of a pool's nodes, and a new store if need be."""
    for store in pool.stores:
        if store.spec.node_selector == pool.selector:
            return [store.metadata.name], []
    applied = (winner(pool.stores, labels) for labels in pool.nodes)
    names = sorted({store.metadata.name for store in applied if store})
    if pool.is_within(names):
        return names, []
    # Of several stores, the first by name configures a node. The new one must not displace any.
    last = max((store.metadata.name for store in pool.stores), default="")
    if last >= name:
        name = f"{last}-{name}"
    return [name], [_object(MODEL_STORES, name, "", {"nodeSelector": selector})]


def _needed_bytes(kube: Kube, namespace: str, name: str, pool: _Pool) -> int:
    """Return the size of a model on all nodes of a pool, rounded up to whole GiB."""
    if not pool.nodes:
        raise ConfigurationError("no node matches; for a pool that is empty now, give --quota")
    artifact = find_mountable(kube, namespace, name)
    stores = list(ClusterObjects(kube).stores.values())
    (model,) = by_model([artifact], stores, None, None, whole_cluster=False)
    if not model.size_bytes:
        raise ConfigurationError(f"neither its source nor a node has {name}, so give --quota")
    return -(-model.size_bytes * len(pool.nodes) // _GIB) * _GIB


def _object(kind: Resource, name: str, namespace: str, spec: Json) -> tuple[Resource, Json]:
    metadata = {"name": name, "namespace": namespace} if namespace else {"name": name}
    return kind, kind.type_meta | {"metadata": metadata, "spec": spec}


def _create(kube: Kube, kind: Resource, body: Json, *, dry_run: bool) -> None:
    title = f"{kind.kind.lower()}/{body['metadata']['name']}"
    if dry_run:
        note(f"{title} created (dry run)")
        return
    try:
        kube.create(kind, body)
    except ForbiddenError as error:
        raise DeliveryError(
            f"{error.detail or error}; --dry-run -o yaml prints the objects for an administrator"
        ) from None
    note(f"{title} created")


def _selector(text: str) -> Json:
    try:
        return parse_selector(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _quota(text: str) -> int:
    with suppress(ValueError):
        if quota := parse_bytes(text):
            return quota
    raise argparse.ArgumentTypeError(f"must be a quantity such as 500Gi: {text!r}")
