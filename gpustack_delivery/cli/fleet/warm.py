"""`gpustack-delivery warm ARTIFACT -l LABELS`: prefetches a model to nodes, and follows that.

It looks for a ModelStore, a ModelStoreBinding and a ModelPrefetch that serve, and creates those
that are missing, in this order. A repeated command thus finds what an interrupted one has made.
"""

import argparse
import hashlib
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.conditions import find
from gpustack_delivery.api_types.prefetch import PROGRESSING, ModelPrefetch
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
from gpustack_delivery.api_types.sources import CachedSource, UploadedSource
from gpustack_delivery.api_types.stores import ModelStore, ModelStoreBinding
from gpustack_delivery.cli.cluster_flags import add_cluster_arguments
from gpustack_delivery.cli.fleet.budgets import (
    advice,
    granted_quota,
    needed_bytes,
    prefetched_copies,
    quota_advice,
    require_quota,
)
from gpustack_delivery.cli.fleet.session import add_dry_run, note, session
from gpustack_delivery.cli.volume import find_mountable
from gpustack_delivery.cli.wait import duration, follow
from gpustack_delivery.cli.wait.observing import NamedObject, Poller, kind_named
from gpustack_delivery.decisions.addresses import require_object_name
from gpustack_delivery.decisions.node.configuration import winner
from gpustack_delivery.decisions.prefetches import allotment
from gpustack_delivery.decisions.prefetches.admission import OVER_BUDGET, PIN_NOT_ALLOWED
from gpustack_delivery.decisions.readiness import Readiness, Stage, of_prefetch
from gpustack_delivery.errors import ConfigurationError, DeliveryError, ForbiddenError, KubeError
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.kube.objects import get_artifact, get_or_none, list_all
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.terminal import add_output_argument, write_data

EXAMPLES: Final = """\
  gpustack-delivery warm qwen -n team-a -l pool=gpu
  gpustack-delivery warm qwen -n team-a -l pool=gpu --pin --quota 2Ti
  gpustack-delivery warm qwen -n team-a -l pool=gpu --dry-run -o yaml > warm.yaml  # for git
"""
_OWN_NAME: Final = re.compile(r"warm-[0-9a-f]{8}$")
"""How the names end of the stores and bindings that this command creates."""

type _Judge = Callable[[ModelPrefetch], Readiness]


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


@dataclass(frozen=True, slots=True)
class _Plan:
    """The prefetch that the command follows, and what has to be created before it."""

    pool: _Pool | None
    missing: Sequence[tuple[Resource, Json]]
    binding: Json | None
    prefetch: Json
    is_reused: bool


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add("artifact", type=_artifact, metavar="ARTIFACT", help="the ModelArtifact's name")
    nodes = parser.add_mutually_exclusive_group(required=True).add_argument
    nodes("-l", "--selector", type=_selector, metavar="LABELS", help="the nodes, such as pool=gpu")
    nodes("--all", dest="selector", action="store_const", const={}, help="all nodes")
    add("--pin", action="store_true", help="protect the copies from garbage collection")
    add("--binding", metavar="NAME", help="the ModelStoreBinding (default: one for these nodes)")
    quota = "a new binding's budget (default: the smallest existing one, or else what is needed)"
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

        def wait_for(
            kind: Resource, name: str, nodes: int = 0, judge: _Judge = of_prefetch
        ) -> None:
            named = [NamedObject(kind, name)]
            follow(Poller(kube, namespace, named, "", nodes, judge_prefetch=judge), clock, deadline)

        artifact = _cacheable(kube, namespace, args.artifact) if not args.dry_run else None
        if artifact and isinstance(artifact.spec.source, UploadedSource) and not args.no_wait:
            if not artifact.status.nodes.ready:  # only a node's report gives its size
                wait_for(MODEL_ARTIFACTS, args.artifact, nodes=1)
        elif artifact and not artifact.status.is_resolved:
            wait_for(MODEL_ARTIFACTS, args.artifact)
        plan = _plan(kube, namespace, args)
        _apply(kube, namespace, plan, args)
        objects = _own_objects(kube, plan) if args.output else []
        if not (args.dry_run or args.no_wait):
            name = plan.prefetch["metadata"]["name"]
            wait_for(MODEL_PREFETCHES, name, judge=partial(_judge, kube, plan, args))
    if args.output:
        write_data({"apiVersion": "v1", "kind": "List", "items": objects}, args.output)
    return 0


def _cacheable(kube: Kube, namespace: str, name: str) -> ModelArtifact:
    artifact = get_artifact(kube, name, namespace)
    if artifact is None:
        raise ConfigurationError(f"there is no ModelArtifact {name} in the namespace {namespace}")
    if not isinstance(artifact.spec.source, CachedSource):
        raise ConfigurationError(f"{name} is a claim or an image, which nodes do not cache")
    return artifact


def _judge(kube: Kube, plan: _Plan, args: argparse.Namespace, prefetch: ModelPrefetch) -> Readiness:
    """Give up once only nodes remain that waiting will not warm, or if there is no node."""
    state = of_prefetch(prefetch)
    progressing = find(prefetch.status.conditions, PROGRESSING)
    if progressing is None or prefetch.status.observed_generation < prefetch.metadata.generation:
        return state
    if progressing.reason in {"NoTargets", "NodeUnavailable"} and state.stage is Stage.WAITING:
        text = f"{state.text}; the prefetch stays, and warms each node that comes into service"
        return Readiness(Stage.FAILED, text)
    # A new prefetch was admitted within its stores, even if the worker has yet to see those.
    if progressing.reason == allotment.OUTSIDE_STORES and plan.is_reused:
        return Readiness(Stage.FAILED, progressing.words)
    if progressing.reason == allotment.OVER_BUDGET and plan.binding:
        binding = ModelStoreBinding.from_wire(plan.binding)
        namespace = prefetch.metadata.namespace
        needed = needed_bytes(kube, namespace, prefetched_copies(kube, namespace))
        if needed is None or needed > binding.spec.quota_bytes:  # or else it has just been raised
            return Readiness(Stage.FAILED, f"{state.text}; {quota_advice(binding, needed, args)}")
    return state


def _plan(kube: Kube, namespace: str, args: argparse.Namespace) -> _Plan:
    """Find the objects that serve, and describe those that are missing. It changes nothing."""
    selector = Selector.from_wire(args.selector)
    pool = _read_pool(kube, selector)
    if pool and not (pool.nodes or args.quota):
        raise ConfigurationError("no node matches; for a pool that is empty now, give --quota")
    found = list_all(kube, MODEL_STORE_BINDINGS, namespace)
    bodies = {one["metadata"]["name"]: one for one in found}
    parsed = map(ModelStoreBinding.from_wire, bodies.values())
    bindings = {one.metadata.name: one for one in parsed if not one.metadata.terminating}
    prefetches = _existing_prefetches(kube, namespace, args)
    # A node may have joined the pool outside the stores of an earlier prefetch's binding.
    usable = {one for one in bindings if not pool or pool.is_within(bindings[one].spec.store_names)}
    name = args.binding or min(prefetches.keys() & usable, default=None)
    name = name or _choose_binding(list(bindings.values()), pool, pin=args.pin)
    key = _short_hash(repr(selector))
    missing: list[tuple[Resource, Json]] = []
    if name in bindings:
        require_quota([bindings[name]], args)
    elif name is None:
        if pool is None:
            raise DeliveryError(
                f"{namespace} has no ModelStoreBinding: ask an administrator to run this command"
            )
        quota = granted_quota(list(bindings.values()), args)
        quota = quota or _first_quota(kube, namespace, args.artifact, pool)
        name = f"warm-{key}"
        stores, missing = _stores_for(pool, name, args.selector)
        if name in bodies:  # a binding's stores cannot change
            name = f"warm-{_short_hash(repr((key, stores)))}"
        spec: Json = {"storeRefs": [{"name": store} for store in stores]}
        spec |= {"quota": {"bytes": format_binary(quota)}, "allowPinned": args.pin}
        missing.append(_object(MODEL_STORE_BINDINGS, name, namespace, spec))
        bodies[name] = missing[-1][1]
    spec = {"artifactRef": {"name": args.artifact}, "bindingRef": {"name": name}}
    spec |= {"placement": {"nodeSelector": args.selector}, "retention": {"pinned": args.pin}}
    # The name becomes a label's value, which has at most 63 characters.
    suffix = _short_hash(f"{args.artifact}/{name}/{key}")
    _, new = _object(
        MODEL_PREFETCHES, f"{args.artifact[:54].rstrip('.-')}-{suffix}", namespace, spec
    )
    return _Plan(pool, missing, bodies.get(name), prefetches.get(name, new), name in prefetches)


def _short_hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def _first_quota(kube: Kube, namespace: str, name: str, pool: _Pool) -> int:
    find_mountable(kube, namespace, name)
    quota = needed_bytes(kube, namespace, {name: len(pool.nodes)})
    if not quota:
        raise ConfigurationError(f"neither its source nor a node has {name}, so give --quota")
    return quota


def _existing_prefetches(kube: Kube, namespace: str, args: argparse.Namespace) -> dict[str, Json]:
    """Return the prefetches that ask for the same as this command, by their bindings.

    One with `minReady` is Available too early, and one with a TTL may never be again.
    """
    same = {}
    for body in list_all(kube, MODEL_PREFETCHES, namespace):
        found = ModelPrefetch.from_wire(body)
        if (
            found.spec.artifact_name == args.artifact
            and found.spec.placement.node_selector == Selector.from_wire(args.selector)
            and not found.spec.min_ready
            and found.spec.retention.ttl_seconds is None
            and not found.metadata.terminating
        ):
            same[found.spec.binding_name] = body
    return same


def _apply(kube: Kube, namespace: str, plan: _Plan, args: argparse.Namespace) -> None:
    """Create the missing objects. If the binding refuses the prefetch, say how to widen it."""
    try:
        for kind, body in plan.missing:
            _create(kube, kind, body, dry_run=args.dry_run)
        if plan.is_reused:
            _reuse(kube, plan.prefetch, args)
        else:
            _create(kube, MODEL_PREFETCHES, plan.prefetch, dry_run=args.dry_run)
    except KubeError as error:
        refusal = error.detail or str(error)
        binding = ModelStoreBinding.from_wire(plan.binding) if plan.binding else None
        if binding and PIN_NOT_ALLOWED in refusal:
            refusal += f"; {advice(binding, {'allowPinned': True}, args)}"
        elif binding and OVER_BUDGET in refusal:
            needed = None  # a tenant cannot count the nodes
            if plan.pool:
                copies = prefetched_copies(kube, namespace)
                copies[args.artifact] += 0 if plan.is_reused else len(plan.pool.nodes)
                needed = needed_bytes(kube, namespace, copies)
            refusal += f"; {quota_advice(binding, needed, args)}"
        elif isinstance(error, ForbiddenError):
            refusal += "; --dry-run -o yaml prints the objects for an administrator"
        raise DeliveryError(refusal) from None


def _reuse(kube: Kube, prefetch: Json, args: argparse.Namespace) -> None:
    """Add the pin to a prefetch and to its body, if it is asked for. A pin is never taken."""
    name, namespace = prefetch["metadata"]["name"], prefetch["metadata"]["namespace"]
    prefetch["spec"].pop("minReady", None)  # the server's default, which the first output lacked
    change = "unchanged"
    if args.pin and not ModelPrefetch.from_wire(prefetch).spec.retention.pinned:
        change = "pinned (dry run)" if args.dry_run else "pinned"
        prefetch["spec"]["retention"] = {"pinned": True}
        if not args.dry_run:
            patch = {"spec": {"retention": {"pinned": True}}}
            kube.merge_patch(MODEL_PREFETCHES, name, patch, namespace)
    note(f"modelprefetch/{name} {change}")


def _own_objects(kube: Kube, plan: _Plan) -> list[Json]:
    """Return the prefetch, after the stores and the binding that this command made for it.

    Those that exist already are included, because a GitOps tool deletes what leaves its manifest.
    """
    found: list[tuple[Resource, Json]] = []
    if plan.binding:
        binding = ModelStoreBinding.from_wire(plan.binding)
        new = {
            body["metadata"]["name"]: body for kind, body in plan.missing if kind == MODEL_STORES
        }
        for name in filter(_OWN_NAME.search, binding.spec.store_names):
            try:
                if store := new.get(name) or get_or_none(kube, MODEL_STORES, name):
                    found.append((MODEL_STORES, store))
            except ForbiddenError:
                note(f"The output lacks modelstore/{name}, which you may not read.")
        if _OWN_NAME.search(binding.metadata.name):
            found.append((MODEL_STORE_BINDINGS, plan.binding))
    return [
        _object(kind, one["metadata"]["name"], one["metadata"].get("namespace", ""), one["spec"])[1]
        for kind, one in (*found, (MODEL_PREFETCHES, plan.prefetch))
    ]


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
        leading = len(last) - len(last.lstrip("z"))
        name = f"{'z' * (leading + 1)}-{name}"
    return [name], [_object(MODEL_STORES, name, "", {"nodeSelector": selector})]


def _object(kind: Resource, name: str, namespace: str, spec: Json) -> tuple[Resource, Json]:
    metadata = {"name": name, "namespace": namespace} if namespace else {"name": name}
    return kind, kind.type_meta | {"metadata": metadata, "spec": spec}


def _create(kube: Kube, kind: Resource, body: Json, *, dry_run: bool) -> None:
    title = f"{kind.kind.lower()}/{body['metadata']['name']}"
    if dry_run:
        note(f"{title} created (dry run)")
        return
    kube.create(kind, body)
    note(f"{title} created")


def _artifact(text: str) -> str:
    word, _, name = text.rpartition("/")
    return name if kind_named(word) == MODEL_ARTIFACTS else text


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
