"""The models that `upload` reads: a plain folder's, or those of an export.

Every file is hashed before anything is granted or sent. The node will take files that it
already has without their content, so otherwise an export with a listing alone would get its
namespaces a model of somebody else.
"""

import argparse
from collections.abc import Callable, Collection
from pathlib import Path
from typing import IO

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.api_types.patterns import FileSelection
from gpustack_delivery.cli.revisions import hub_kind, patterns_of, select, warn, warn_of_weights
from gpustack_delivery.errors import ConfigurationError, DeliveryError
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.sources.folder_checks import doubts
from gpustack_delivery.sources.folders import list_folder, read_folder
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import decode_listing
from gpustack_delivery.store.media.format import COPY_BYTES, LISTING, LISTING_BYTES, Members
from gpustack_delivery.store.media.reading import is_export, read_medium
from gpustack_delivery.terminal import progress_bar

type _Progress = Callable[[int, int], None]


def read_models(args: argparse.Namespace) -> tuple[list[Manifest], list[str]]:
    """Hash the models that the command line names; return the sound ones and the others' problems.

    Raises:
        ConfigurationError: it has no sound model.
        DeliveryError: it has no model with the expected digest.
        HostError, OSError: it cannot be read.
    """
    with progress_bar("hashing") as show:
        if not is_export(Path(args.source)):
            manifest = _read_folder(args, show)
            _require_expected(args, [manifest.digest])
            return [manifest], []
        manifests, problems = _read_export(args, show)
    if not manifests:
        raise ConfigurationError("; ".join(problems))
    return manifests, problems


def files_of(source: str, manifest: Manifest) -> Members:
    """Yield the name, size and content of a model's files, and of an export's other files too."""
    if is_export(Path(source)):
        with read_medium(source) as members:
            for name, size_bytes, content in members:
                yield name.removeprefix(f"{hex_of(manifest.digest)}/tree/"), size_bytes, content
        return
    for entry in manifest.entries:
        with Path(source, entry.path).open("rb", buffering=0) as file:
            yield entry.path, entry.size_bytes, file


def _read_folder(args: argparse.Namespace, show: _Progress) -> Manifest:
    folder, kind, patterns = Path(args.source), hub_kind(args), patterns_of(args)
    entries = tuple(read_folder(folder, patterns, kind, on_progress=show))
    for entry in entries:
        if (folder / entry.path).stat().st_size != entry.size_bytes:
            raise ConfigurationError(f"{entry.path!r} is a pointer of Git LFS: run `git lfs pull`")
    manifest = select(args, entries, list_folder(folder, kind, patterns))
    warn_of_weights(args, entries, lambda entry: (folder / entry.path).read_bytes())
    for doubt in doubts(folder, [entry.path for entry in entries], kind):
        warn(doubt)
    return manifest


def _require_expected(args: argparse.Namespace, digests: Collection[str]) -> None:
    if args.expected_digest not in {None, *digests}:
        found = ", ".join(digests)
        raise DeliveryError(f"{args.source} has {found}, and not {args.expected_digest}")


def _read_export(args: argparse.Namespace, show: _Progress) -> tuple[list[Manifest], list[str]]:
    takes = FileSelection(patterns_of(args)).takes
    manifests: dict[str, Manifest | None] = {}
    problems: dict[str, str] = {}
    unseen: dict[str, ManifestEntry] = {}
    hashing = Hashing()
    done_bytes = total_bytes = 0

    def is_intact(entry: ManifestEntry, size_bytes: int, content: IO[bytes]) -> bool:
        nonlocal done_bytes
        if size_bytes != entry.size_bytes:
            return False
        hasher = hashing.start(entry.algorithm, entry.size_bytes)
        while piece := content.read(COPY_BYTES):
            hasher.update(piece)
            done_bytes += len(piece)
            show(done_bytes, total_bytes)
        return hasher.hexdigest() == entry.hex

    with read_medium(args.source) as members:
        for name, size_bytes, content in members:
            folder, _, path = name.partition("/")
            digest = f"sha256:{folder}"
            manifests.setdefault(digest, None)
            if digest in problems or args.expected_digest not in {None, digest}:
                continue
            if path == LISTING and (found := decode_listing(content.read(LISTING_BYTES), digest)):
                manifests[digest] = found
                unseen |= {f"{folder}/tree/{one.path}": one for one in found.entries}
                total_bytes += found.size_bytes
                if unwanted := [one for one in found.by_path if not takes(one)]:
                    problems[digest] = f"it has {unwanted[0]!r}, which the patterns leave out"
            elif (entry := unseen.pop(name, None)) and not is_intact(entry, size_bytes, content):
                problems[digest] = f"{name!r} is damaged in {args.source}: copy it again"
            if args.expected_digest and manifests[digest] and done_bytes == total_bytes:
                break  # the rest is other models, which may even be cut off
    _require_expected(args, manifests)
    chosen = [args.expected_digest] if args.expected_digest else list(manifests)
    missing = [f"{one.removeprefix('sha256:')}/{LISTING}" for one in chosen if not manifests[one]]
    for name in missing + [name for name, entry in unseen.items() if entry.size_bytes]:
        problems.setdefault(
            f"sha256:{name.partition('/')[0]}",
            f"{name!r} is missing or damaged in {args.source}: finish the pull or the copy; "
            "links do not count, so copy with `cp -rL` or `tar -h --hard-dereference`",
        )
    sound = [one for digest, one in manifests.items() if one and digest not in problems]
    return sound, [f"{digest[:19]} is not uploaded: {text}" for digest, text in problems.items()]
