"""`gpustack-delivery upload SOURCE`: brings a folder or an export into a node's cache.

For each model it creates the grants first, since they protect the copy from collection. They also
record the chosen node, to which a repeated command returns. Standard output gets the artifacts.
"""

import argparse
import re
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from math import inf
from pathlib import Path
from typing import Final

import yaml

from gpustack_delivery.api_types.grant import UPLOADED_TO, GrantSpec, uploaded_to
from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.node_store import NodeModelStore
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS, MODEL_GRANTS, NODES, Json
from gpustack_delivery.api_types.wire import present
from gpustack_delivery.cli.cluster_flags import add_cluster_arguments
from gpustack_delivery.cli.doctor.objects import ClusterObjects
from gpustack_delivery.cli.fleet.local import files_of, read_models
from gpustack_delivery.cli.fleet.plugins import Plugins, add_plugin_namespace
from gpustack_delivery.cli.fleet.sending import send
from gpustack_delivery.cli.fleet.session import add_dry_run, note, session
from gpustack_delivery.cli.revisions import HUBS, add_pattern_arguments, hub_kind
from gpustack_delivery.cli.wait.display import open_display
from gpustack_delivery.cli.wait.observing import Observation
from gpustack_delivery.decisions.addresses import require_object_name
from gpustack_delivery.decisions.admission import validate_artifact
from gpustack_delivery.decisions.health import NodeState, judge_store, mountable_models
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.decisions.readiness import Stage
from gpustack_delivery.errors import ConfigurationError, DeliveryError, HostError
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.ports import Kube
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.media.format import PIPE
from gpustack_delivery.terminal import add_output_argument, non_empty, write_data

EXAMPLES: Final = """\
  gpustack-delivery upload ./qwen3 -n team-a --repository Qwen/Qwen3-32B | kubectl apply -f -
  gpustack-delivery upload /media/disk --grant team-a --grant team-b  # all models of an export
  gpustack-delivery upload models.tar -n team-a --node gpu-1 --dry-run
"""
_SHOW_SECONDS: Final = 0.2


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    source = "a model's folder, or an export: a folder or an archive"
    add("source", type=non_empty, metavar="SOURCE", help=source)
    grant = "a namespace that may use the model, beside that of -n; repeatable"
    add("--grant", action="append", default=[], metavar="NAMESPACE", help=grant)
    add("--node", metavar="NAME", help="default: one that has the model, or else the most room")
    add("--name", help="of the artifact (default: the repository's, or else the folder's)")
    repository = "the artifact's source (default: local/NAME)"
    add("--repository", type=non_empty, metavar="REPOSITORY[@REVISION]", help=repository)
    add("--hub", choices=HUBS, default="", help="the hub of the files (default: huggingface)")
    add_pattern_arguments(parser)
    add("--expected-digest", type=non_empty, metavar="DIGEST", help="upload only this model")
    add_dry_run(parser, "hash the files and choose the node, but send and grant nothing")
    add_output_argument(parser)
    add_plugin_namespace(parser)
    add_cluster_arguments(parser, namespace="none; the model is granted to this namespace")


def run(args: argparse.Namespace) -> int:
    """Upload and grant each model, and print its artifact for each namespace."""
    namespaces = sorted({args.namespace, *args.grant} - {None})
    if not namespaces:
        raise ConfigurationError("name the namespace that is to use the model, with -n or --grant")
    for namespace in args.grant:
        require_object_name("--grant", namespace)
    if args.source == PIPE:
        raise ConfigurationError("SOURCE is read twice, so it cannot be a pipe: name a file")
    _artifact(args, f"sha256:{'0' * 64}", namespaces[0], alone=True)  # checks the flags early
    with session(args) as (kube, _):
        Plugins(kube, args)  # fails before the hashing, which can take an hour
        try:
            manifests = _chosen_models(args)
            items = [_upload(kube, args, one, namespaces) for one in manifests]
        except OSError as error:
            raise HostError(f"{args.source} cannot be read: {error.strerror or error}") from error
    for item in items:
        alone = len(items) == 1
        artifacts = (_artifact(args, item["digest"], one, alone=alone) for one in item["grantedTo"])
        item["artifacts"] = list(artifacts)
    if args.output:
        write_data({"items": items}, args.output)
    else:
        documents = [artifact for item in items for artifact in item["artifacts"]]
        sys.stdout.write(yaml.safe_dump_all(documents, sort_keys=False))
    return 0


def _chosen_models(args: argparse.Namespace) -> list[Manifest]:
    found = read_models(args)
    chosen = [one for one in found if args.expected_digest in {None, one.digest}]
    if not chosen:
        digests = ", ".join(one.digest for one in found)
        raise DeliveryError(f"{args.source} has {digests}, and not {args.expected_digest}")
    if len(chosen) > 1 and (args.name or args.repository):
        raise ConfigurationError(
            f"--name and --repository are for one model, and {args.source} has {len(chosen)}: "
            "choose one with --expected-digest"
        )
    return chosen


def _upload(
    kube: Kube, args: argparse.Namespace, manifest: Manifest, namespaces: Sequence[str]
) -> Json:
    digest = manifest.digest
    plugins = Plugins(kube, args)  # anew, as Pods may have been replaced meanwhile
    grants = [one for one in list_all(kube, MODEL_GRANTS) if _spec(one).manifest_digest == digest]
    node = args.node or _choose_node(kube, plugins, manifest, uploaded_to(grants))
    if node not in plugins.pods:
        raise DeliveryError(f"the node {node} has no ready plugin Pod: name another with --node")
    item = {"digest": digest, "sizeBytes": manifest.size_bytes, "node": node}
    item |= {"grantedTo": list(namespaces), "sentBytes": 0}
    summary = f"{digest}, {format_size(manifest.size_bytes)}, for {', '.join(namespaces)}"
    if args.dry_run:
        note(f"{summary}: would go to {node} (dry run)")
        return item
    _grant(kube, grants, [GrantSpec(one, digest) for one in namespaces], node)
    try:
        sent_bytes = _send(plugins, node, args.source, manifest)
    except HostError as error:
        raise HostError(
            f"{digest[:19]} is not on {node}: {error}; the same command resumes, and --node "
            "chooses another node"
        ) from error
    note(f"{summary}: is on {node}, after sending {format_size(sent_bytes)}")
    return item | {"sentBytes": sent_bytes}


def _spec(grant: Json) -> GrantSpec:
    return GrantSpec.from_wire(grant["spec"])


def _choose_node(kube: Kube, plugins: Plugins, manifest: Manifest, earlier: set[str]) -> str:
    """Return a node that has the model, or else a part of it, or else the most room."""
    objects = ClusterObjects(kube)
    stores = {name: store for name, store in objects.stores.items() if name in plugins.pods}
    for name, store in stores.items():
        if any(entry.digest == manifest.digest for entry in mountable_models(store)):
            return name
    begun = earlier & objects.stores.keys()
    if begun:  # even if its plugin is restarting, since another node would need everything again
        return min(begun)
    # A cordoned node may be about to leave, and would take the only copy with it.
    cordoned = {
        one["metadata"]["name"] for one in objects.all(NODES) if one["spec"].get("unschedulable")
    }
    fitting = [
        name
        for name, store in stores.items()
        if name not in cordoned
        and judge_store(store).state is NodeState.READY
        and _free_bytes(store) + _unused_bytes(store) >= manifest.size_bytes
    ]
    if not fitting:
        raise DeliveryError(
            f"no node in service has room for {format_size(manifest.size_bytes)}: "
            "`gpustack-delivery models -A --by node` shows what fills them"
        )
    return max(fitting, key=lambda name: _free_bytes(stores[name]))


def _free_bytes(store: NodeModelStore) -> int:
    """Estimate the room below the high watermark. The node itself has the last word."""
    capacity = store.status.capacity
    return (
        capacity.total_bytes * (store.spec.watermarks.high_percent - capacity.used_percent) // 100
    )


def _unused_bytes(store: NodeModelStore) -> int:
    unused = (entry for entry in mountable_models(store) if not entry.referenced)
    spared = {*store.spec.pinned, *store.spec.kept}
    return sum(entry.size_bytes for entry in unused if entry.digest not in spared)


def _grant(kube: Kube, existing: Sequence[Json], wanted: Sequence[GrantSpec], node: str) -> None:
    """Create the missing grants, and record the node in all grants of the model."""
    annotations = {"annotations": {UPLOADED_TO: node}}
    for grant in existing:
        if uploaded_to([grant]) != {node}:
            kube.merge_patch(MODEL_GRANTS, grant["metadata"]["name"], {"metadata": annotations})
    for spec in wanted:
        if spec not in map(_spec, existing):
            body = spec.to_object()
            body["metadata"] |= annotations
            kube.create(MODEL_GRANTS, body)
            note(f"modelgrant/{body['metadata']['name']} created")


def _send(plugins: Plugins, node: str, source: str, manifest: Manifest) -> int:
    clock = SystemClock()
    name = manifest.digest[:19]
    shown_at = -inf
    with redirect_stdout(sys.stderr), open_display(clock) as display:

        def show(held_bytes: int) -> None:
            nonlocal shown_at
            if clock.monotonic() - shown_at >= _SHOW_SECONDS:
                shown_at = clock.monotonic()
                text = f"uploading to {node}"
                seen = Observation(name, Stage.WAITING, text, held_bytes, manifest.size_bytes)
                display.show([seen])

        display.show([Observation(name, Stage.WAITING, f"{node} checks what it has")])
        with plugins.talk(node, "import", "--upload", manifest.digest) as remote:
            sent_bytes = send(remote, manifest, files_of(source, manifest), show)
        display.show([Observation(name, Stage.READY, "uploaded")])
    return sent_bytes


def _artifact(args: argparse.Namespace, digest: str, namespace: str, *, alone: bool) -> Json:
    """Return the ModelArtifact by which a namespace mounts a model; `alone` if it is the only one.

    Raises:
        ConfigurationError: the flags make no valid artifact.
    """
    repository, _, revision = (args.repository or "").partition("@")
    title = repository.rpartition("/")[2] or Path(args.source).resolve().name.removesuffix(".tar")
    name = "-".join(re.findall("[a-z0-9]+", title.lower()))[:50].rstrip("-") or "model"
    name = args.name or (name if alone else f"{name}-{hex_of(digest)[:12]}")
    require_object_name("--name", name)
    member = present({"repository": repository or f"local/{name}", "revision": revision})
    spec: Json = {"source": {hub_kind(args).value: member}, "expectedDigest": digest}
    spec |= present({"allowPatterns": list(args.allow), "ignorePatterns": list(args.ignore)})
    for denial in validate_artifact(spec, image_volumes=False):
        raise ConfigurationError(f"the artifact would be refused: {denial.field} {denial.message}")
    metadata = {"name": name, "namespace": namespace}
    return MODEL_ARTIFACTS.type_meta | {"metadata": metadata, "spec": spec}
