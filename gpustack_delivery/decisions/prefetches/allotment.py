"""Divides a namespace's budget among its prefetches, and keeps each within its binding's stores.

Admission sees the cluster only once. Nodes, deployments, stores, bindings and artifacts change
afterwards, so the `Share` of every prefetch is computed again from what is true now. It is the only
source of pins and of the nodes that get a warm-up Pod.

The unit is a *copy*, one digest on one node, which counts once however many prefetches ask for it.
Copies that no prefetch of the namespace asks for do not count, or other tenants' Pods could take a
namespace's pins away. A copy that fits keeps its place for as long as it fits, unless its node
dies before it has begun.

A lapsed copy stays on its disk. Its own prefetch therefore warms no other node in its place, or a
TTL would carry the model across the whole pool.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from itertools import chain
from typing import Final

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.conditions import find
from gpustack_delivery.api_types.node_store import ModelEntry, ModelState
from gpustack_delivery.api_types.prefetch import DEGRADED, ModelPrefetch, PrefetchSpec
from gpustack_delivery.api_types.stores import BindingSpec
from gpustack_delivery.decisions.entitlement import is_entitled, predates_grants

OVER_BUDGET: Final = "OverBudget"
OUTSIDE_STORES: Final = "OutsideStores"

type NodeNames = frozenset[str]


@dataclass(frozen=True, slots=True)
class Request:
    """What one prefetch asks for.

    Attributes:
        binding: None if it is missing.
        digest: the `entitled_digest` of its artifact.
        size_bytes: 0 while it is unknown. No node has the model then, so none can copy it.
        targets: the nodes that the placement selects within the binding's stores.
        outside: the other nodes that it selects.
        lapsed: the nodes whose copy is past its TTL, and so leaves its place to other prefetches.
        entries: what nodes report about the digest.
        pinned_now: the targets on which the digest is pinned already.
        dead: the targets that are down, or have no plugin.
    """

    prefetch: ModelPrefetch
    binding: BindingSpec | None
    digest: str | None
    size_bytes: int
    targets: NodeNames
    outside: NodeNames = frozenset()
    lapsed: NodeNames = frozenset()
    entries: Mapping[str, ModelEntry] = field(default_factory=dict)
    pinned_now: NodeNames = frozenset()
    dead: NodeNames = frozenset()

    @property
    def wanted(self) -> NodeNames:
        """Return the nodes on which the prefetch needs a place in the budget."""
        return self.targets - self.lapsed if self.binding and self.digest else frozenset()

    @property
    def pins(self) -> bool:
        """Return whether the prefetch asks for pins, and its binding allows them."""
        allowed = self.binding is not None and self.binding.allow_pinned
        return allowed and self.prefetch.spec.retention.pinned


@dataclass(frozen=True, slots=True)
class Share:
    """What its binding gives one prefetch.

    Attributes:
        uid: the prefetch's; with `spec` and `digest`, it says for what the share was computed.
        allotted: the targets that may be warmed.
        over_budget: the targets for which the budget has no room.
        lapsed: the targets whose copy is past its TTL.
        pins: whether the digest is pinned on the allotted targets.
    """

    uid: str
    spec: PrefetchSpec
    digest: str | None
    size_bytes: int
    has_binding: bool
    targets: NodeNames
    outside: NodeNames
    allotted: NodeNames
    over_budget: NodeNames
    lapsed: NodeNames
    pins: bool

    def is_for(self, prefetch: ModelPrefetch, digest: str | None) -> bool:
        """Return whether the share was computed for this version of a prefetch and its model."""
        return (self.uid, self.spec, self.digest) == (prefetch.metadata.uid, prefetch.spec, digest)


def entitled_digest(artifact: ModelArtifact | None) -> str | None:
    """Return the digest that may be prefetched for an artifact, or None.

    One that an upgrade has yet to judge keeps its digest, since it may pin an import's only copy.
    """
    if artifact and (is_entitled(artifact.status) or predates_grants(artifact.status)):
        return artifact.status.digest
    return None


def allot(requests: Sequence[Request], last: Mapping[str, Share]) -> dict[str, Share]:
    """Return the shares of all prefetches of one namespace by name, given the previous ones.

    Rules: MP-RES-04, MP-BUD-10.
    """
    budget = _Budget(one.binding.quota_bytes for one in requests if one.binding)
    sizes: dict[str | None, int] = {}
    for request in requests:  # an artifact with only an expected digest may not know the size
        sizes[request.digest] = max(sizes.get(request.digest, 0), request.size_bytes)
    requests = [
        replace(one, size_bytes=sizes[one.digest], lapsed=one.lapsed & one.targets)
        for one in requests
    ]
    allotted: dict[str, set[str]] = {one.prefetch.metadata.name: set() for one in requests}
    for request, node, claim in _by_precedence(requests, last):
        spare_copies = len(request.lapsed) if claim is _Claim.NEW else 0
        if budget.take(request, node, spare_copies=spare_copies):
            allotted[request.prefetch.metadata.name].add(node)
    return {
        name: _share(request, frozenset(nodes))
        for request, (name, nodes) in zip(requests, allotted.items(), strict=True)
    }


def pinned_nodes(shares: Iterable[Share]) -> dict[str, NodeNames]:
    """Return the nodes on which these prefetches pin each digest, even before its copy arrives.

    Rules: MP-PIN-01, MP-PIN-03.
    """
    pinned: dict[str, NodeNames] = {}
    for share in shares:
        if share.pins and share.digest:
            pinned[share.digest] = pinned.get(share.digest, frozenset()) | share.allotted
    return pinned


def _share(request: Request, allotted: NodeNames) -> Share:
    return Share(
        uid=request.prefetch.metadata.uid,
        spec=request.prefetch.spec,
        digest=request.digest,
        size_bytes=request.size_bytes,
        has_binding=request.binding is not None,
        targets=request.targets,
        outside=request.outside,
        allotted=allotted,
        over_budget=request.wanted - allotted,
        lapsed=request.lapsed,
        pins=request.pins,
    )


class _Claim(Enum):
    """Why a copy should get a place in the budget, the strongest reason first.

    A new leader has no previous shares. It recognises the copies that had a place by their pins,
    and next by the nodes' reports.
    """

    HAD_PLACE = auto()
    PINNED = auto()
    REPORTED = auto()
    NEW = auto()


type _Copy = tuple[Request, str, _Claim]
"""A prefetch, one of its nodes, and its claim to a place there."""


def _by_precedence(requests: Sequence[Request], last: Mapping[str, Share]) -> Iterator[_Copy]:
    """Return every wanted copy with its claim, in the order in which copies get a place.

    Dead nodes without a copy get only what is left. A pin or a report may be another namespace's
    doing, so prefetches whose status says that they did not fit go last among equal claims.
    """
    by_claim: dict[_Claim, list[_Copy]] = {claim: [] for claim in _Claim}
    on_dead_nodes: list[_Copy] = []
    for request in sorted(requests, key=lambda one: (_was_short(one), one.prefetch.metadata.name)):
        kept = _kept(request, last.get(request.prefetch.metadata.name))
        ready = {node for node, one in request.entries.items() if one.state is ModelState.READY}
        for node in (*sorted(request.wanted & ready), *sorted(request.wanted - ready)):
            claim = _claim(request, node, kept)
            is_dead = node in request.dead and node not in request.entries
            (on_dead_nodes if is_dead else by_claim[claim]).append((request, node, claim))
    return chain(*by_claim.values(), on_dead_nodes)


def _claim(request: Request, node: str, kept: NodeNames) -> _Claim:
    if node in kept:
        return _Claim.HAD_PLACE
    if request.pins and node in request.pinned_now:
        return _Claim.PINNED
    return _Claim.REPORTED if node in request.entries else _Claim.NEW


def _kept(request: Request, last: Share | None) -> NodeNames:
    """Return the nodes on which a prefetch had a place for a model of this digest and size."""
    if last and (last.digest, last.size_bytes) == (request.digest, request.size_bytes):
        return last.allotted
    return frozenset()


def _was_short(request: Request) -> bool:
    degraded = find(request.prefetch.status.conditions, DEGRADED)
    return degraded is not None and degraded.reason == OVER_BUDGET


class _Budget:
    """The room that is left under the quotas of a namespace's bindings.

    Quotas do not add up: each limits the copies under all bindings that are no larger. Those are
    the combinations that admission accepts in some order, and whether one fits here does not depend
    on the order.
    """

    def __init__(self, quotas: Iterable[int]) -> None:
        self._room = {quota: quota for quota in quotas}
        self._copies: dict[int, set[tuple[str | None, str]]] = {one: set() for one in self._room}

    def take(self, request: Request, node: str, *, spare_copies: int) -> bool:
        """Charge a copy if it fits beside `spare_copies` more; return whether it has a place."""
        if request.binding is None:
            return False
        copy = request.digest, node
        own = request.binding.quota_bytes
        charged = [one for one, paid in self._copies.items() if one >= own and copy not in paid]
        if any(self._room[quota] < request.size_bytes * (1 + spare_copies) for quota in charged):
            return False
        for quota in charged:
            self._room[quota] -= request.size_bytes
            self._copies[quota].add(copy)
        return True
