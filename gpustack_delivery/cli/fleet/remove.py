"""`gpustack-delivery remove MODEL`: deletes a model from the caches of all nodes.

The plan comes from the nodes' statuses, which may be behind. Each plugin therefore decides again,
and keeps a copy that is mounted or pinned by then. Exit status 0 means that no copy is left.
"""

import argparse
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from math import inf
from typing import Final

import msgspec

from gpustack_delivery.api_types.conditions import holds
from gpustack_delivery.api_types.grant import ModelGrant, uploaded_to
from gpustack_delivery.api_types.node_store import (
    MAX_MODELS,
    MODELS_DAMAGED,
    ModelState,
    NodeModelStore,
)
from gpustack_delivery.api_types.prefetch import ModelPrefetch
from gpustack_delivery.api_types.resources import (
    MODEL_ARTIFACTS,
    MODEL_GRANTS,
    MODEL_PREFETCHES,
    PODS,
    Json,
)
from gpustack_delivery.cli.cluster_flags import add_cluster_arguments
from gpustack_delivery.cli.doctor.objects import ClusterObjects
from gpustack_delivery.cli.fleet.plugins import Plugins, add_plugin_namespace
from gpustack_delivery.cli.fleet.session import add_dry_run, note, session
from gpustack_delivery.cli.wait import duration
from gpustack_delivery.cli.wait.observing import kind_named
from gpustack_delivery.decisions.health import CACHE_FAILED, NodeEvidence, NodeState, judge_node
from gpustack_delivery.decisions.inventory import ListedModel, PodUse, all_copies, by_model
from gpustack_delivery.decisions.messages import abbreviate, count
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.decisions.only_copies import has_source
from gpustack_delivery.errors import ConfigurationError, DeliveryError, ForbiddenError, HostError
from gpustack_delivery.host.threads import in_parallel
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.store.selecting import matching, select_among
from gpustack_delivery.terminal import add_output_argument, non_empty, say, write_data, write_table

EXAMPLES: Final = """\
  gpustack-delivery remove qwen -n team-a --dry-run  # the copies, and what holds them
  gpustack-delivery remove team-a/qwen
  gpustack-delivery remove sha256:4f1c09d2a7be --yes -o json
"""
_AT_ONCE: Final = 16


class _Result(StrEnum):
    PLANNED = "Remove"
    REMOVED = "Removed"
    ABSENT = "Absent"
    KEPT = "Kept"
    FAILED = "Failed"


@dataclass(frozen=True, slots=True)
class _Copy:
    """What is to happen, or has happened, to the model on one node."""

    node: str
    result: _Result
    reason: str = ""
    size_bytes: int = 0


class _Verdict(msgspec.Struct, rename="camel"):
    removed: bool
    reason: str
    freed_bytes: int


class _Verdicts(msgspec.Struct):
    """What `gc -o json` prints."""

    items: list[_Verdict]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    model = "an artifact's NAME or NAMESPACE/NAME, or a sha256:… digest of at least 12 digits"
    add("model", type=non_empty, metavar="MODEL", help=model)
    add("-y", "--yes", action="store_true", help="do not ask if no source has the model")
    add(
        "--timeout",
        dest="node_timeout",  # `timeout` would limit the whole command's repeats
        type=duration,
        default="5m",
        metavar="TIME",
        help="per node (default: 5m)",
    )
    add_dry_run(parser, "show the copies and what holds them, and remove nothing")
    add_output_argument(parser)
    add_plugin_namespace(parser)
    add_cluster_arguments(parser)


def run(args: argparse.Namespace) -> int:
    """Say what will be removed, remove it, and return 1 if a copy may be left."""
    with session(args) as (kube, namespace):
        objects = ClusterObjects(kube)
        plugins = Plugins(kube, args)
        prefetches = list(map(ModelPrefetch.from_wire, objects.all(MODEL_PREFETCHES)))
        models = by_model(
            list(objects.artifacts.values()),
            list(objects.stores.values()),
            prefetches,
            None,
            whole_cluster=True,
            grants=list(map(ModelGrant.from_wire, objects.all(MODEL_GRANTS))),
        )
        digest = _digest_of(args.model, namespace, models)
        models = [model for model in models if model.digest == digest]
        copies = list(_plan(objects, plugins, digest, models))
    is_replaceable = _is_replaceable(objects, digest, models)
    _announce(digest, models, prefetches)
    if copies:
        with redirect_stdout(sys.stderr if args.output else sys.stdout):
            write_table([_row(copy) for copy in copies])
    planned = [copy for copy in copies if copy.result is _Result.PLANNED]
    if planned and not is_replaceable:
        note("No source is known to have this model, so these may be its only copies.")
        if not (args.yes or args.dry_run):
            _confirm(f"Remove it from {count(len(planned), 'node')}?")
    if not args.dry_run:
        remove = partial(_remove, plugins, digest, args.node_timeout)
        copies = in_parallel(remove, copies, threads=_AT_ONCE)
    if args.output:
        items = [_to_wire(copy) for copy in copies]
        write_data({"digest": digest, "hasSource": is_replaceable, "items": items}, args.output)
    if args.dry_run:
        note(f"It would be removed from {count(len(planned), 'node')} (dry run).")
        return 0
    return _summarize(copies, note if args.output else say)


def _digest_of(text: str, namespace: str, models: Sequence[ListedModel]) -> str:
    """Return the digest that an argument names. An unknown beginning of one stays as it is."""
    if text.startswith("sha256:"):
        known = {model.digest for model in models}
        return select_among(known, [text], "")[0] if matching(known, text) else text
    prefix, _, name = text.rpartition("/")
    if kind_named(prefix) == MODEL_ARTIFACTS:
        prefix = ""
    named = {model.artifact.metadata.key: model for model in models if model.artifact}
    model = named.get((prefix or namespace, name))
    if model is None:
        raise ConfigurationError(
            f"there is no ModelArtifact {name} in the namespace {prefix or namespace}; "
            "`gpustack-delivery models -A` lists the models and their digests"
        )
    if not model.digest:
        raise ConfigurationError(f"the ModelArtifact {name} has no digest, so no node caches it")
    return model.digest


def _plan(
    objects: ClusterObjects, plugins: Plugins, digest: str, models: Sequence[ListedModel]
) -> Iterator[_Copy]:
    """Yield the nodes that list the model, and those that may have it without listing it."""
    grants = (one for one in objects.all(MODEL_GRANTS) if one["spec"]["manifestDigest"] == digest)
    uploaded = uploaded_to(grants)
    pods = _users(objects, digest, models)
    pins = [
        f"{model.artifact.metadata.namespace}/{name}"
        for model in models
        if model.artifact
        for name in model.pins or ()
    ]
    for node in sorted(objects.stores.keys() | plugins.pods.keys()):
        store = objects.stores.get(node)
        entry = objects.entry(node, digest)
        is_pinned = store is not None and any(one.startswith(digest) for one in store.spec.pinned)
        if entry is None:
            doubt = _doubt(store, is_reachable=node in plugins.pods)
            if doubt == CACHE_FAILED:  # without its disk, the node would answer that it has no copy
                yield _Copy(node, _Result.FAILED, doubt)
                continue
            if not doubt and node not in uploaded:
                continue
            if not is_pinned:
                reason = f"if it is there: {doubt or 'an upload may have left it'}"
                yield _Copy(node, _Result.PLANNED, reason)
                continue
        holders = []
        if entry and entry.referenced:
            users = [f"{pod.namespace}/{pod.name}" for pod in pods if pod.node == node]
            holders.append(f"mounted by {abbreviate(users) or 'a Pod'}")
        if is_pinned:
            holders.append(f"pinned by {abbreviate(pins) or 'a prefetch'}")
        size_bytes = entry.size_bytes if entry else 0
        if holders:
            yield _Copy(node, _Result.KEPT, "; ".join(holders), size_bytes)
        elif entry and entry.state is not ModelState.READY:
            yield _Copy(node, _Result.PLANNED, "unless its download is running", size_bytes)
        else:
            yield _Copy(node, _Result.PLANNED, "unused", size_bytes)


def _doubt(store: NodeModelStore | None, *, is_reachable: bool) -> str | None:
    """Return why a node may have a model that it does not list, or None."""
    health = judge_node(NodeEvidence(store), now=inf)
    if store is None or health.outage or health.state is NodeState.NOT_REPORTING:
        return health.outage or health.why
    if not is_reachable:
        return "it has no ready plugin Pod"
    if len(store.status.models.possibly_stale) >= MAX_MODELS:
        return f"the node lists only {MAX_MODELS} models"
    if holds(store.status.conditions, MODELS_DAMAGED):
        return "the node has damaged copies"
    return None


def _users(objects: ClusterObjects, digest: str, models: Sequence[ListedModel]) -> list[PodUse]:
    """Return the Pods that use a mounted model in its artifacts' namespaces, where visible."""
    if not any(copy.entry.referenced for copy in all_copies(models)):
        return []
    artifacts = [model.artifact for model in models if model.artifact]
    pods: list[Json] = []
    for namespace in sorted({artifact.metadata.namespace for artifact in artifacts}):
        with suppress(ForbiddenError):
            pods += list_all(objects.kube, PODS, namespace)
    used = by_model(artifacts, None, None, pods, whole_cluster=False)
    return [pod for model in used if model.digest == digest for pod in model.pods or ()]


def _is_replaceable(objects: ClusterObjects, digest: str, models: Sequence[ListedModel]) -> bool:
    """Return whether a source has the model, and no node is told to keep it as the only copy."""
    if any(digest in store.spec.kept for store in objects.stores.values()):
        return False
    imported_at = max((copy.entry.imported_time or 0.0 for copy in all_copies(models)), default=0.0)
    return has_source([model.artifact for model in models if model.artifact], imported_at)


def _announce(
    digest: str, models: Sequence[ListedModel], prefetches: Sequence[ModelPrefetch]
) -> None:
    keys = [model.artifact.metadata.key for model in models if model.artifact]
    note(f"{digest}, named by {abbreviate(['/'.join(key) for key in keys]) or 'no artifact'}")
    granted = sorted({grant.spec.namespace for model in models for grant in model.grants or ()})
    if granted:
        note(f"It is granted to {abbreviate(granted)}.")
    for prefetch in prefetches:
        namespace, name = prefetch.metadata.key
        if (namespace, prefetch.spec.artifact_name) in keys and not prefetch.spec.retention.pinned:
            note(f"The ModelPrefetch {namespace}/{name} may download it again.")


def _confirm(question: str) -> None:
    if not sys.stdin.isatty():
        raise ConfigurationError("nothing was removed: export the model first, or add --yes")
    sys.stderr.write(f"{question} (y/N): ")
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in {"y", "yes"}:
        raise DeliveryError("nothing was removed")


def _remove(plugins: Plugins, digest: str, timeout_seconds: float, copy: _Copy) -> _Copy:
    if copy.result is not _Result.PLANNED:
        return copy
    done = _ask(plugins, digest, timeout_seconds, copy)
    note(f"{done.node}: {done.result.lower()}")
    return done


def _ask(plugins: Plugins, digest: str, timeout_seconds: float, copy: _Copy) -> _Copy:
    words = (f"--remove={digest}", f"--remove-partials={digest}", "--ignore-not-found")
    try:
        said = plugins.run(copy.node, "gc", *words, "-o=json", timeout_seconds=timeout_seconds)
        verdicts = msgspec.json.decode(said, type=_Verdicts).items
    except (HostError, msgspec.DecodeError) as error:
        return replace(copy, result=_Result.FAILED, reason=str(error))
    kept = [verdict.reason for verdict in verdicts if not verdict.removed]
    if kept:
        return replace(copy, result=_Result.KEPT, reason="; ".join(kept))
    result = _Result.REMOVED if verdicts else _Result.ABSENT
    return _Copy(copy.node, result, size_bytes=sum(verdict.freed_bytes for verdict in verdicts))


def _summarize(copies: Sequence[_Copy], tell: Callable[[str], None]) -> int:
    removed = [copy for copy in copies if copy.result is _Result.REMOVED]
    freed = format_size(sum(copy.size_bytes for copy in removed))
    tell(f"Removed from {count(len(removed), 'node')}, {freed} freed.")
    left = [copy for copy in copies if copy.result in {_Result.KEPT, _Result.FAILED}]
    for copy in left:
        note(f"{copy.node}: {'kept' if copy.result is _Result.KEPT else 'failed'}, {copy.reason}")
    return int(bool(left))


def _row(copy: _Copy) -> dict[str, str]:
    action = {_Result.KEPT: "keep", _Result.FAILED: "skip"}.get(copy.result, "remove")
    size = format_size(copy.size_bytes) if copy.size_bytes else "-"
    return {"NODE": copy.node, "SIZE": size, "ACTION": action, "REASON": copy.reason}


def _to_wire(copy: _Copy) -> Json:
    described = {"node": copy.node, "result": copy.result.value, "reason": copy.reason}
    return described | {"sizeBytes": copy.size_bytes}
