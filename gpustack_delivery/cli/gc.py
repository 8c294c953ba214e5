"""`gpustack-delivery gc`: previews a node's garbage collection, or removes content right away.

`--dry-run` shows what a collection would remove and why, and changes nothing. It reads the cache,
the mount table and, if the node's name is known, its NodeModelStore. `--remove` deletes an unused
model. `--remove-partials` deletes unfinished downloads, which the plugin would keep for a day.
Both ask the process that has locked the cache, which is normally the plugin.
"""

import argparse
import os
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.node_store import NodeModelStore, NodeStoreSpec, Watermarks
from gpustack_delivery.api_types.resources import NODE_MODEL_STORES, Json
from gpustack_delivery.cli.cluster_flags import add_kubeconfig_argument, kubeconfig_of
from gpustack_delivery.cli.locations import add_cache_root, add_kubelet_dir
from gpustack_delivery.decisions.addresses import require_object_name
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.decisions.settings import MAX_HIGH_PERCENT
from gpustack_delivery.errors import ConfigurationError, NotFoundError
from gpustack_delivery.host.linux import KernelDisk, KernelMounts, SystemClock
from gpustack_delivery.kube.client import connect
from gpustack_delivery.ports import Disk
from gpustack_delivery.store.layout import CacheRoot, digest_folders
from gpustack_delivery.store.owner.client import OwnerClient
from gpustack_delivery.store.owner.requests import RemovePartial, RemoveTree, Request
from gpustack_delivery.store.partials import unfinished_imports
from gpustack_delivery.store.planning import (
    PARTIAL,
    CollectionInputs,
    Verdict,
    effective_watermarks,
    plan,
)
from gpustack_delivery.store.selecting import matching, published_digests, select_among
from gpustack_delivery.store.trash import damaged_trees
from gpustack_delivery.terminal import say, whole_number, write_data

EXAMPLES: Final = """\
  gpustack-delivery gc --dry-run              # in the plugin's Pod
  gpustack-delivery gc --dry-run --high 60 --low 50
  gpustack-delivery gc --remove sha256:4f1c…  # a model that is neither mounted nor pinned
  gpustack-delivery gc --remove-partials      # unfinished downloads that are not running
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    node = os.environ.get("KUBERNETES_NODE_NAME", "")
    add("--dry-run", action="store_true", help="show what would be removed, and delete nothing")
    add(
        "--remove",
        nargs="+",
        metavar="DIGEST",
        help="delete these models from this node, unless they are mounted or pinned",
    )
    add(
        "--remove-partials",
        nargs="*",
        metavar="DIGEST",
        help="delete these unfinished downloads, or all, unless they are running",
    )
    add("--ignore-not-found", action="store_true", help="skip a digest that this node lacks")
    add_cache_root(parser)
    add_kubelet_dir(parser)
    add("--node-name", default=node, metavar="NAME", help="default: $KUBERNETES_NODE_NAME")
    add_kubeconfig_argument(parser)
    percent = whole_number(1, MAX_HIGH_PERCENT)
    add("--high", type=percent, metavar="PERCENT", help="simulate this high watermark")
    add("--low", type=percent, metavar="PERCENT", help="simulate this low watermark")
    add("-o", "--output", choices=("text", "json", "yaml"), default="text", help="default: text")


def run(args: argparse.Namespace) -> int:
    """Print what a collection would keep and remove, or delete models or partial downloads.

    Raises:
        ConfigurationError: a flag is missing, or the cache or the node's store cannot be read.
    """
    if args.dry_run == (bool(args.remove) or args.remove_partials is not None):
        raise ConfigurationError(
            "give either --dry-run, to preview the plugin's collection, or --remove DIGEST, or "
            "--remove-partials"
        )
    path = Path(args.cache_root)
    disk = KernelDisk()
    published_digests(path)  # raises unless it is a readable cache of this layout
    if not args.dry_run:
        return _remove(path, args)
    usage = disk.usage(path)
    watermarks, spec = _watermarks_and_spec(args, disk)
    now = SystemClock().now()
    inputs = CollectionInputs(usage, watermarks, set(spec.pinned), now, set(spec.kept))
    verdicts = plan(CacheRoot(path, disk), disk, KernelMounts().table(), inputs)
    if args.output == "text":
        _show_text(verdicts, inputs)
    else:
        write_data(_to_wire(verdicts, inputs), args.output)
    return 0


def _remove(path: Path, args: argparse.Namespace) -> int:
    """Remove models and partial downloads; return 1 if one that was named had to be kept."""

    @cache
    def read_pins() -> frozenset[str]:
        if not args.node_name:
            raise ConfigurationError("name the Node with --node-name, so that its pins can be read")
        return frozenset(_node_spec(args).pinned)

    def select(known: set[str], named: Sequence[str], absent: str) -> Sequence[str]:
        if named and args.ignore_not_found:
            named = [name for name in named if matching(known, name)]
            if not named:
                return ()
        return select_among(known, named, absent)

    owner = OwnerClient(path, read_pins if args.remove else lambda: None)
    requests: list[Request] = []
    if args.remove_partials is not None:
        known = {*digest_folders(owner.root.partial), *unfinished_imports(owner.root)}
        try:
            digests = select(known, args.remove_partials, "no such partial download")
        except ConfigurationError as error:
            raise ConfigurationError(f"--remove-partials: {error}; --dry-run lists them") from None
        requests += map(RemovePartial, sorted(digests))
    if args.remove:
        known = {*published_digests(path), *(one.digest for one in damaged_trees(owner.root.trash))}
        requests += map(RemoveTree, select(known, args.remove, f"not published in {path}"))
    verdicts = [one for request in requests for one in owner.ask(request).verdicts]
    _show_removals(verdicts, args.output)
    named = verdicts if args.remove_partials else [one for one in verdicts if one.kind != PARTIAL]
    return int(not all(verdict.removed for verdict in named))


def _show_removals(verdicts: Sequence[Verdict], output: str) -> None:
    if output == "text":
        _show_verdicts(verdicts)
        say(f"{format_size(sum(verdict.freed_bytes for verdict in verdicts))} freed")
    else:
        write_data({"items": _items(verdicts)}, output)


def _watermarks_and_spec(args: argparse.Namespace, disk: Disk) -> tuple[Watermarks, NodeStoreSpec]:
    """Return the node's watermarks, which --high and --low override, and its spec."""
    if args.high and args.low and not args.node_name:
        return _checked(args.high, args.low), NodeStoreSpec()
    if not args.node_name:
        raise ConfigurationError("name the Node with --node-name, or both --high and --low")
    spec = _node_spec(args)
    found = effective_watermarks(spec, disk, Path(args.kubelet_dir), Path(args.cache_root))
    high = args.high or found.high_percent
    low = args.low or found.low_percent
    return _checked(high, low), spec


def _node_spec(args: argparse.Namespace) -> NodeStoreSpec:
    require_object_name("--node-name", args.node_name)
    kube = connect(kubeconfig_of(args))
    try:
        return NodeModelStore.from_wire(kube.get(NODE_MODEL_STORES, args.node_name)).spec
    except NotFoundError:
        raise ConfigurationError(f"there is no NodeModelStore {args.node_name}") from None
    finally:
        kube.close()


def _checked(high: int, low: int) -> Watermarks:
    if low >= high:
        raise ConfigurationError(f"--low must be less than --high: {low} and {high}")
    return Watermarks(high, low)


def _show_verdicts(verdicts: Sequence[Verdict]) -> None:
    for verdict in verdicts:
        if verdict.removed:
            action = "remove"
            size = format_size(verdict.freed_bytes)
        else:
            action = "keep  "
            size = format_size(verdict.size_bytes)
        say(f"{action} {verdict.digest} {verdict.kind}, {size}: {verdict.reason}")


def _show_text(verdicts: Sequence[Verdict], inputs: CollectionInputs) -> None:
    _show_verdicts(verdicts)
    usage = inputs.usage
    marks = inputs.watermarks
    used = usage.used_bytes * 100 / usage.total_bytes
    freed = format_size(sum(verdict.freed_bytes for verdict in verdicts))
    count = sum(verdict.removed for verdict in verdicts)
    say(
        f"{used:.1f}% used, watermarks {marks.high_percent}% and {marks.low_percent}%: "
        f"{count} of {len(verdicts)} would be removed, {freed} freed"
    )


def _to_wire(verdicts: Sequence[Verdict], inputs: CollectionInputs) -> Json:
    return {
        "totalBytes": inputs.usage.total_bytes,
        "usedBytes": inputs.usage.used_bytes,
        "watermarks": inputs.watermarks.to_wire(),
        "items": _items(verdicts),
    }


def _items(verdicts: Sequence[Verdict]) -> list[Json]:
    return [
        {
            "digest": verdict.digest,
            "kind": verdict.kind,
            "removed": verdict.removed,
            "reason": verdict.reason,
            "sizeBytes": verdict.size_bytes,
            "freedBytes": verdict.freed_bytes,
        }
        for verdict in verdicts
    ]
