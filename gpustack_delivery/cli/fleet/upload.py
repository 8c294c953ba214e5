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
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS, MODEL_GRANTS, Json
from gpustack_delivery.api_types.sources import UploadedSource
from gpustack_delivery.api_types.wire import present
from gpustack_delivery.cli.cluster_flags import add_cluster_arguments
from gpustack_delivery.cli.fleet.local import files_of, read_models
from gpustack_delivery.cli.fleet.placing import rank_nodes
from gpustack_delivery.cli.fleet.plugins import CutOffError, Plugins, add_plugin_namespace
from gpustack_delivery.cli.fleet.preflight import (
    require_definitions,
    require_namespaces,
    require_rights,
)
from gpustack_delivery.cli.fleet.sending import NoRoomError, send
from gpustack_delivery.cli.fleet.session import add_dry_run, note, session
from gpustack_delivery.cli.revisions import HUBS, add_pattern_arguments, hub_kind
from gpustack_delivery.cli.wait.display import open_display
from gpustack_delivery.cli.wait.observing import Observation
from gpustack_delivery.decisions.addresses import require_object_name
from gpustack_delivery.decisions.admission import validate_artifact
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.decisions.readiness import Stage
from gpustack_delivery.errors import (
    ConfigurationError,
    DeliveryError,
    HostError,
    KubeError,
    as_host_error,
)
from gpustack_delivery.host.linux import SystemClock
from gpustack_delivery.kube.objects import list_all
from gpustack_delivery.net.repeats import Patience, Setback, applying, repeat
from gpustack_delivery.ports import Kube
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.media.format import PIPE
from gpustack_delivery.terminal import add_output_argument, non_empty, write_data

EXAMPLES: Final = """\
  gpustack-delivery upload ./ranker -n team-a | kubectl apply -f -
  gpustack-delivery upload ./qwen3 -n team-a --repository Qwen/Qwen3-32B  # a hub's model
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
    repository = "the hub's repository with the same files (default: none, and no hub is asked)"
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
        require_rights(kube, args)
        require_definitions(kube)
        require_namespaces(kube, namespaces)
        _plugins(kube, args)
        items, count = _upload_all(kube, args, namespaces)
    for item in items:
        alone = (
            count == 1
        )  # counting the failed ones too, so that a repetition gives the same names
        artifacts = (_artifact(args, item["digest"], one, alone=alone) for one in item["grantedTo"])
        item["artifacts"] = list(artifacts)
    if args.output:
        write_data({"items": items}, args.output)
    else:
        documents = [artifact for item in items for artifact in item["artifacts"]]
        sys.stdout.write(yaml.safe_dump_all(documents, sort_keys=False))
    return int(len(items) < count)


def _upload_all(
    kube: Kube, args: argparse.Namespace, namespaces: Sequence[str]
) -> tuple[list[Json], int]:
    """Return the results of the models that were uploaded, and the number of all models."""
    with as_host_error(f"{args.source} cannot be read"):
        manifests, problems = read_models(args)
    count = len(manifests) + len(problems)
    if count > 1 and (args.name or args.repository):
        raise ConfigurationError(
            f"--name and --repository are for one model, and {args.source} has {count}: "
            "choose one with --expected-digest"
        )
    for problem in problems:
        note(f"error: {problem}")
    items = []
    for manifest in manifests:
        try:
            items.append(_upload(kube, args, manifest, namespaces))
        except DeliveryError as error:
            text = error.with_detail if isinstance(error, KubeError) else error
            note(f"error: {manifest.digest[:19]} is not uploaded: {text}")
    return items, count


def _plugins(kube: Kube, args: argparse.Namespace) -> Plugins:
    plugins = Plugins(kube, args)
    if args.node and args.node not in plugins.pods:
        raise DeliveryError(
            f"the node {args.node} has no ready plugin Pod: name another with --node"
        )
    return plugins


def _upload(
    kube: Kube, args: argparse.Namespace, manifest: Manifest, namespaces: Sequence[str]
) -> Json:
    digest = manifest.digest
    # Pods may have been replaced during the hashing, and namespaces deleted.
    plugins = _plugins(kube, args)
    require_namespaces(kube, namespaces)
    nodes = [args.node]
    if not args.node:
        nodes = rank_nodes(kube, plugins, manifest, uploaded_to(_grants_of(kube, digest)))
    item = {"digest": digest, "sizeBytes": manifest.size_bytes, "node": nodes[0]}
    item |= {"grantedTo": list(namespaces), "sentBytes": 0}
    summary = f"{digest}, {format_size(manifest.size_bytes)}, for {', '.join(namespaces)}"
    if args.dry_run:
        note(f"{summary}: would go to {nodes[0]} (dry run)")
        return item
    for node in nodes:
        _grant(kube, _grants_of(kube, digest), [GrantSpec(one, digest) for one in namespaces], node)
        try:
            sent_bytes = _send(plugins, node, args.source, manifest)
        except NoRoomError as error:
            note(f"{node} has no room for {digest[:19]}: {error}")
        except HostError as error:
            raise HostError(
                f"{node}: {error}; the same command resumes, and --node chooses another node"
            ) from error
        else:
            note(f"{summary}: is on {node}, after sending {format_size(sent_bytes)}")
            return item | {"node": node, "sentBytes": sent_bytes}
    raise DeliveryError(f"there is no room on {', '.join(nodes)}")


def _grants_of(kube: Kube, digest: str) -> list[Json]:
    return [one for one in list_all(kube, MODEL_GRANTS) if _spec(one).manifest_digest == digest]


def _spec(grant: Json) -> GrantSpec:
    return GrantSpec.from_wire(grant["spec"])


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
    """Send a model, resuming after a dropped connection, and return the bytes sent."""
    clock = SystemClock()
    name = manifest.digest[:19]
    shown_at = -inf
    sent_bytes = 0
    with redirect_stdout(sys.stderr), open_display(clock) as display:

        def show(piece_bytes: int, held_bytes: int) -> None:
            nonlocal shown_at, sent_bytes
            sent_bytes += piece_bytes
            if clock.monotonic() - shown_at >= _SHOW_SECONDS:
                shown_at = clock.monotonic()
                text = f"uploading to {node}"
                seen = Observation(name, Stage.WAITING, text, held_bytes, manifest.size_bytes)
                display.show([seen])

        def attempt() -> None:
            display.show([Observation(name, Stage.WAITING, f"{node} checks what it has")])
            with (
                as_host_error(f"{source} cannot be read"),
                plugins.talk(node, "import", "--upload", manifest.digest) as remote,
            ):
                send(remote, manifest, files_of(source, manifest), show)

        def show_pause(setback: Setback, _seconds: float) -> None:
            display.show([Observation(name, Stage.WAITING, f"will try again after: {setback.why}")])

        with applying(Patience(clock, on_pause=show_pause)):
            repeat(attempt, lambda end: Setback(str(end)) if isinstance(end, CutOffError) else None)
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
    source: Json = {UploadedSource.kind: {"name": f"local/{name}"}}
    if args.repository:
        member = {"repository": repository} | present({"revision": revision})
        source = {hub_kind(args).value: member}
    spec: Json = {"source": source, "expectedDigest": digest}
    spec |= present({"allowPatterns": list(args.allow), "ignorePatterns": list(args.ignore)})
    for denial in validate_artifact(spec, image_volumes=False):
        raise ConfigurationError(f"the artifact would be refused: {denial.field} {denial.message}")
    metadata = {"name": name, "namespace": namespace}
    return MODEL_ARTIFACTS.type_meta | {"metadata": metadata, "spec": spec}
