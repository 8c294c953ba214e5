"""Joins artifacts, nodes, prefetches and Pods to show where each model is and what uses it.

The caller may lack the permission to list some of these kinds. Such a kind is passed and returned
as None, which is different from an empty list.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from gpustack_delivery.api_types.artifact import (
    DEGRADED,
    RESOLVED,
    ClaimSource,
    ImageSource,
    ModelArtifact,
    NodeCounts,
)
from gpustack_delivery.api_types.conditions import find, holds
from gpustack_delivery.api_types.grant import ModelGrant
from gpustack_delivery.api_types.node_store import ModelEntry, ModelState, NodeModelStore
from gpustack_delivery.api_types.prefetch import LABEL_PREFETCH, ModelPrefetch
from gpustack_delivery.api_types.sources import RemoteSource, UploadedSource
from gpustack_delivery.decisions.entitlement import NOT_ENTITLED, is_withheld
from gpustack_delivery.decisions.pods.claims import claim_name
from gpustack_delivery.decisions.pods.status import has_ended
from gpustack_delivery.decisions.pods.volumes import (
    model_volumes,
    used_model_volumes,
    volumes_are_mounted,
)


@dataclass(frozen=True, slots=True)
class PodUse:
    """A Pod that names a model; `node` is empty until it is scheduled."""

    namespace: str
    name: str
    node: str
    mounted: bool


@dataclass(frozen=True, slots=True)
class NodeCopy:
    """A model on one node, in any state. It is `stale` if the node is out of service.

    It is `kept` if it is spared from collection because no source has the model.
    """

    node: str
    entry: ModelEntry
    pinned: bool
    stale: bool = False
    kept: bool = False

    @property
    def state(self) -> str:
        """Return the state that the node has reported, or "Unknown" if that report is stale."""
        if self.stale:
            return "Unknown"
        return self.entry.state.value


class Copies:
    """The copies of one digest, summed up once for all the artifacts that have it."""

    def __init__(self, copies: Sequence[NodeCopy] = ()) -> None:
        self.all = copies
        self.ready_nodes = [copy.node for copy in copies if copy.state == ModelState.READY]
        self.size_bytes = max((copy.entry.size_bytes for copy in copies), default=0)
        states = [copy.state for copy in copies]
        self.counts = NodeCounts(
            ready=len(self.ready_nodes),
            downloading=states.count(ModelState.DOWNLOADING),
            failed=states.count(ModelState.FAILED),
        )


@dataclass(slots=True)
class ListedModel:
    """One row of the listing by model: an artifact, or a digest that no visible artifact has.

    `pins` has the names of the prefetches that pin the artifact, and `grants` the
    ModelGrants of its digest.
    """

    artifact: ModelArtifact | None
    digest: str
    copies: Copies | None
    pins: list[str] | None
    pods: list[PodUse] | None
    grants: list[ModelGrant] | None = None

    @property
    def size_bytes(self) -> int:
        """Return the size, 0 if unknown. For an unconfirmed expected digest, only nodes know it."""
        resolved = None
        if self.artifact:
            resolved = self.artifact.status.resolved
        if resolved and resolved.size_bytes:
            return resolved.size_bytes
        return self.copies.size_bytes if self.copies else 0

    @property
    def counts(self) -> NodeCounts:
        """Return the node counts; from the artifact's status if the caller may not list nodes."""
        if self.copies:
            return self.copies.counts
        return self.artifact.status.nodes if self.artifact else NodeCounts()

    @property
    def status(self) -> str:
        """Return a one-word summary of the model's state, in which problems take precedence."""
        if self.artifact is None:
            return "NoArtifact"
        status = self.artifact.status
        if not status.is_resolved:
            condition = find(status.conditions, RESOLVED)
            if condition:
                return condition.reason
            return "Resolving"
        if holds(status.conditions, DEGRADED):
            return DEGRADED
        if is_withheld(status):
            return NOT_ENTITLED
        return _summarize(self.counts)


def _summarize(counts: NodeCounts) -> str:
    if counts.failed:
        return ModelState.FAILED.value
    if counts.downloading:
        return ModelState.DOWNLOADING.value
    if counts.ready:
        return ModelState.READY.value
    return RESOLVED


@dataclass(slots=True)
class ListedCopy:
    """One row of the listing by node: a digest, its artifacts, and the Pods there that use it.

    `copy` is None if the caller may not list NodeModelStores, or the download has not begun.
    The rows of a digest's copies share one list as their `named_by`.
    """

    node: str
    copy: NodeCopy | None
    named_by: list[ListedModel] = field(default_factory=list)
    pods: list[PodUse] = field(default_factory=list)

    @property
    def state(self) -> str:
        """Return the state that the node reports, or else infer one from the Pods."""
        if self.copy:
            return self.copy.state
        if any(pod.mounted for pod in self.pods):
            return ModelState.READY.value
        if self.named_by[0].copies is None:
            return "Unknown"
        return "Absent"


def by_model(
    artifacts: Sequence[ModelArtifact],
    stores: Sequence[NodeModelStore] | None,
    prefetches: Sequence[ModelPrefetch] | None,
    pods: Iterable[Mapping[str, Any]] | None,
    *,
    whole_cluster: bool,
    out_of_service: Collection[str] = (),
    grants: Sequence[ModelGrant] | None = None,
) -> list[ListedModel]:
    """Return a row for each artifact, then for each other digest of a Pod, a node or a grant.

    Args:
        out_of_service: the nodes whose reports are stale, because they or their plugins are down.
    """
    copies = _copies_by_digest(stores or (), out_of_service)
    granted = _grants_by_digest(grants or ())

    def listed(artifact: ModelArtifact | None, digest: str) -> ListedModel:
        model = ListedModel(artifact, digest, copies=None, pins=None, pods=None)
        if stores is not None:
            model.copies = copies.get(digest, Copies())
        if prefetches is not None:
            model.pins = []
        if pods is not None:
            model.pods = []
        if grants is not None:
            model.grants = granted.get(digest, [])
        return model

    # An artifact that has yet to resolve names the copy that was imported for it.
    named = {
        a.metadata.key: listed(a, a.status.digest or a.spec.expected_digest) for a in artifacts
    }
    unnamed: dict[str, ListedModel] = {}
    for prefetch in prefetches or ():
        model = named.get((prefetch.metadata.namespace, prefetch.spec.artifact_name))
        if model and model.pins is not None and prefetch.spec.retention.pinned:
            model.pins.append(prefetch.metadata.name)
    direct = _mounted_directly(artifacts)
    for pod in filter(_is_consumer, pods or ()):
        metadata = pod["metadata"]
        node = pod["spec"].get("nodeName", "")
        use = PodUse(metadata["namespace"], metadata["name"], node, volumes_are_mounted(pod))
        for name, digest in set(_references(pod, direct)):
            model = named.get((use.namespace, name))
            if digest and (model is None or model.digest not in {"", digest}):
                model = unnamed.setdefault(digest, listed(None, digest))
            if model and model.pods is not None:
                model.pods.append(use)
    others = granted.keys() | (copies.keys() if whole_cluster else ())
    for digest in others - {model.digest for model in named.values()}:
        unnamed.setdefault(digest, listed(None, digest))
    return [named[key] for key in sorted(named)] + [unnamed[digest] for digest in sorted(unnamed)]


def _grants_by_digest(grants: Iterable[ModelGrant]) -> dict[str, list[ModelGrant]]:
    found: dict[str, list[ModelGrant]] = {}
    for grant in grants:
        found.setdefault(grant.spec.manifest_digest, []).append(grant)
    return found


def _copies_by_digest(
    stores: Iterable[NodeModelStore], out_of_service: Collection[str]
) -> dict[str, Copies]:
    copies: dict[str, list[NodeCopy]] = defaultdict(list)
    for store in stores:
        node = store.metadata.name
        pins = set(store.spec.pinned)
        for entry in store.status.models.possibly_stale:
            pinned = entry.digest in pins
            kept = entry.digest in store.spec.kept
            copies[entry.digest].append(NodeCopy(node, entry, pinned, node in out_of_service, kept))
    return {digest: Copies(found) for digest, found in copies.items()}


def all_copies(models: Iterable[ListedModel]) -> Iterator[NodeCopy]:
    """Yield each copy of the listed models once."""
    for copies in {model.copies for model in models if model.copies}:
        yield from copies.all


def by_node(models: Iterable[ListedModel]) -> list[ListedCopy]:
    """Regroup the listing by node, with each node's largest model first.

    A node is included if a Pod there uses a model, even if its NodeModelStore is not visible.
    """
    found: dict[tuple[str, str], ListedCopy] = {}
    named_by: dict[str, list[ListedModel]] = {}
    for model in models:
        if not model.digest:
            continue
        if model.digest not in named_by:
            shared = named_by[model.digest] = []
            for copy in all_copies([model]):
                found[copy.node, model.digest] = ListedCopy(copy.node, copy, shared)
        named_by[model.digest].append(model)
        for pod in model.pods or ():
            if not pod.node:
                continue
            row = found.setdefault((pod.node, model.digest), ListedCopy(pod.node, None))
            if not (row.named_by and row.named_by[-1] is model):
                row.named_by.append(model)
            row.pods.append(pod)
    return sorted(found.values(), key=lambda row: (row.node, -row.named_by[0].size_bytes))


def describe_source(artifact: ModelArtifact | None) -> tuple[str | None, str | None]:
    """Return an artifact's repository, claim or image for display, and its requested revision."""
    match artifact and artifact.spec.source:
        case RemoteSource(kind=kind, repository=repository, revision=revision):
            if kind.is_model_hub:
                return repository, revision or None
            return f"{kind}:{repository}", revision or None
        case UploadedSource(repository=name):
            return f"{UploadedSource.kind}:{name}", None
        case ClaimSource(claim_name=claim, path=path):
            return f"claim:{claim}/{path}".rstrip("/"), None
        case ImageSource(reference=reference):
            name, _, digest = reference.partition("@")
            return f"image:{name}", digest or None
    return None, None


def _is_consumer(pod: Mapping[str, Any]) -> bool:
    """Return whether a Pod counts as a model's user: it has not ended and is not a prefetch's."""
    return not has_ended(pod) and LABEL_PREFETCH not in (pod["metadata"].get("labels") or {})


def _mounted_directly(artifacts: Iterable[ModelArtifact]) -> dict[tuple[str, str], list[str]]:
    """Index the names of artifacts by namespace and their claim or image."""
    found: dict[tuple[str, str], list[str]] = defaultdict(list)
    for artifact in artifacts:
        namespace, name = artifact.metadata.key
        match artifact.spec.source:
            case ClaimSource(claim_name=source) | ImageSource(reference=source):
                found[namespace, source].append(name)
    return found


def _references(
    pod: Mapping[str, Any], direct: Mapping[tuple[str, str], list[str]]
) -> Iterator[tuple[str, str]]:
    """Yield the artifact of each of a Pod's volumes, with the digest if the volume states it."""
    # A waiting Pod is listed under every model that it names, even in a volume that cannot work.
    if volumes_are_mounted(pod):
        ours = used_model_volumes(pod)
    else:
        ours = model_volumes(pod)
    yield from ((volume.artifact, volume.digest) for volume in ours)
    for volume in pod["spec"].get("volumes") or ():
        source = claim_name(volume) or (volume.get("image") or {}).get("reference", "")
        yield from ((name, "") for name in direct.get((pod["metadata"]["namespace"], source), ()))
