"""The models that `upload` reads: a plain folder's, or those of an export.

Every file is hashed before the cluster is asked for anything. The node will take files that it
already has without their content, so otherwise an export with a listing alone would get its
namespaces a model of somebody else.
"""

import argparse
from collections.abc import Callable
from pathlib import Path

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.api_types.patterns import FileSelection
from gpustack_delivery.cli.revisions import hub_kind, patterns_of, select, warn, warn_of_weights
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.host.hashing import Hashing
from gpustack_delivery.sources.folder_checks import doubts
from gpustack_delivery.sources.folders import list_folder, read_folder
from gpustack_delivery.store.layout import hex_of
from gpustack_delivery.store.markers import decode_listing
from gpustack_delivery.store.media.format import COPY_BYTES, LISTING, LISTING_BYTES, Members
from gpustack_delivery.store.media.reading import is_export, read_medium
from gpustack_delivery.terminal import progress_bar

type _Progress = Callable[[int, int], None]


def read_models(args: argparse.Namespace) -> list[Manifest]:
    """Hash the folder or the export that the command line names, and return its models.

    Raises:
        ConfigurationError: it is no model, or is incomplete or damaged.
        HostError, OSError: it cannot be read.
    """
    with progress_bar("hashing") as show:
        if not is_export(Path(args.source)):
            return [_read_folder(args, show)]
        manifests = _read_export(args.source, show)
    takes = FileSelection(patterns_of(args)).takes
    for manifest in manifests:
        for path in manifest.by_path:
            if not takes(path):
                raise ConfigurationError(f"the export has {path!r}, which the patterns leave out")
    return manifests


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


def _read_export(source: str, show: _Progress) -> list[Manifest]:
    manifests: dict[str, Manifest | None] = {}
    unseen: dict[str, ManifestEntry] = {}
    hashing = Hashing()
    done_bytes = total_bytes = 0
    with read_medium(source) as members:
        for name, size_bytes, content in members:
            folder, _, path = name.partition("/")
            manifests.setdefault(folder, None)
            if path == LISTING:
                manifest = decode_listing(content.read(LISTING_BYTES), f"sha256:{folder}")
                if manifest:
                    manifests[folder] = manifest
                    unseen |= {f"{folder}/tree/{one.path}": one for one in manifest.entries}
                    total_bytes += manifest.size_bytes
            elif entry := unseen.pop(name, None):
                hasher = hashing.start(entry.algorithm, entry.size_bytes)
                while piece := content.read(COPY_BYTES):
                    hasher.update(piece)
                    done_bytes += len(piece)
                    show(done_bytes, total_bytes)
                if size_bytes != entry.size_bytes or hasher.hexdigest() != entry.hex:
                    raise ConfigurationError(f"{name!r} is damaged in {source}: copy it again")
    missing = [f"{one}/{LISTING}" for one, manifest in manifests.items() if manifest is None]
    missing += [name for name, entry in unseen.items() if entry.size_bytes]
    if missing:
        raise ConfigurationError(
            f"{missing[0]!r} is missing or damaged in {source}: finish the pull or the copy; "
            "links do not count, so copy with `cp -rL` or `tar -h --hard-dereference`"
        )
    return [manifest for manifest in manifests.values() if manifest]
