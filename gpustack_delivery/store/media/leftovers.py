"""Keeps the files of an earlier model from being loaded in place of those that `pull` brings.

A *leftover* is a file that an earlier pull wrote, that still has the content written then, and that
the new model lacks. Only such a file is ever deleted. An earlier pull that shares no path with the
new one, and no folder with weights, has no leftovers: the two are parts of one whole.

Any other file may be the user's. If loaders would take it for the model's weights, `pull` writes
nothing. That is known by the file's name, or because the model's weights have had another name in
this folder. A pull with nothing to write only warns, unless such a file is certain to be preferred.
"""

import posixpath
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Final

from gpustack_delivery.api_types.manifest import Manifest, ManifestEntry
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.host.paths import exists, glob, is_dir, is_symlink, lexists, present_in
from gpustack_delivery.ports import Disk
from gpustack_delivery.store.files import folded, missing_folders
from gpustack_delivery.store.media.pull_records import Pulled, read_pulls, record_of, save_pull

_SAFE: Final = ".safetensors"
_WEIGHTS: Final = (_SAFE, ".bin", ".pt", ".pth", ".ckpt", ".gguf", ".onnx", ".h5", ".msgpack")
# The names that transformers, diffusers, PEFT and vLLM look for when they are given a folder. A
# variant, such as `fp16`, is part of the name.
_LOADED: Final = re.compile(
    r"((diffusion_)?(pytorch_)?model|adapter_model|consolidated|.*-\d+-of-\d+)"
    r"(\.\w+)?\.(safetensors|bin)(\.index(\.\w+)?\.json)?"
)
_INDEX: Final = ".index.json"
_ADAPTER: Final = "adapter_model."
_SHOWN: Final = 3


@dataclass(frozen=True)
class Leftovers:
    """The leftovers of a folder for one request.

    Args:
        has: returns whether the folder has a file with exactly this content.
        overwrite: whether the leftovers of other requests may be deleted too.
        left_out: returns whether a path is one of the same model's that the patterns leave out.
    """

    folder: Path
    manifest: Manifest
    request: str
    has: Callable[[ManifestEntry], bool]
    overwrite: bool
    left_out: Callable[[str], bool]

    def find(self, coming: Collection[ManifestEntry]) -> set[str]:
        """Return the paths to delete before these files are written.

        Raises:
            ConfigurationError: there is a `conflict`, and files are coming or the model is hidden.
        """
        own, of_others = self._by_owner()
        going = own | of_others if self.overwrite else own
        matters = coming or any(map(self._hides_model, self._rivals() - going))
        if matters and (conflict := self.conflict()):
            raise ConfigurationError(conflict)
        return going

    def conflict(self) -> str | None:
        """Return a message about the files that should not stay and may not be deleted, or None."""
        own, of_others = self._by_owner()
        if rivals := self._rivals() - own - of_others:
            return (
                f"{self.folder} has {_some(rivals)}, which loaders may take for this model's "
                "weights, and which may be yours: move that away, or name an empty folder"
            )
        if of_others and not self.overwrite:
            return (
                f"{self.folder} has {_some(of_others)} from another pull, which this one "
                "does not ask for: name an empty folder, or add --overwrite to delete that"
            )
        return None

    def make_way(self, coming: Collection[ManifestEntry], disk: Disk) -> None:
        """Delete the leftovers, and record the files that are about to be moved into the folder.

        A file is in a record for as long as it may be in the folder, so a kill loses track of none.
        The caller holds the folder's lock.
        """
        deleted = self.find(coming)
        for path in sorted(deleted):
            self._delete(path, disk)
        own = record_of(self.folder, self.request)
        pulls = read_pulls(self.folder)
        for record, before in ({own: Pulled()} | pulls).items():
            written = frozenset(one for one in before.written if one.path not in deleted)
            after = replace(before, written=written)
            if record == own:
                kept = filter(self.has, written)
                after = Pulled(frozenset(self.manifest.by_path), frozenset((*kept, *coming)))
            if after != before:
                save_pull(record, after, disk)

    def _by_owner(self) -> tuple[set[str], set[str]]:
        """Return the leftovers that are this request's alone, and those of other requests."""
        others = read_pulls(self.folder)
        own = others.pop(record_of(self.folder, self.request), Pulled())
        claims = _claims(self.manifest.by_path)
        related = [pulled for pulled in others.values() if claims & _claims(pulled.asked)]
        written = own.written.union(*(pulled.written for pulled in related))
        left = set(filter(self._is_leftover, written))
        alone = {one.path for one in left & own.written}
        alone = alone.difference(*(pulled.asked for pulled in others.values()))
        # An empty folder is no reason to ask for `overwrite`.
        return alone, {one.path for one in left if self.overwrite or self.has(one)} - alone

    def _is_leftover(self, entry: ManifestEntry) -> bool:
        path = entry.path
        if path in self.manifest.by_path:
            return False
        # What is behind a link is outside the folder, and others may use it.
        parents = (self.folder / above for above in Path(path).parents[:-1])
        if any(is_symlink(parent, if_unknown=True) for parent in parents):
            return False
        if self.has(entry):
            return self._is_extra(path)
        # A run that was killed after deleting the file has left its empty folders.
        above = self._existing(path)
        return (
            above not in {self.folder, self.folder / path}
            and is_dir(above)
            and not glob(above, "*")
        )

    def _existing(self, path: str) -> Path:
        """Return a path in the folder, or the nearest of its parents that exists."""
        missing = missing_folders(self.folder / path)
        return missing[0].parent if missing else self.folder / path

    @cached_property
    def _by_folded_path(self) -> dict[str, Path]:
        return {folded(path): self.folder / path for path in self.manifest.by_path}

    def _is_extra(self, path: str) -> bool:
        """Return False if the filesystem takes a path for one of the model's, as macOS may."""
        twin = self._by_folded_path.get(folded(path))
        return not (twin and exists(twin) and twin.samefile(self.folder / path))

    def _rivals(self) -> set[str]:
        """Return the files that are not the model's, and that loaders may take for its weights."""
        weights = [path for path in self.manifest.by_path if path.endswith(_WEIGHTS)]
        found = {*self._preferred(weights), *self._predecessors(weights)}
        others = found - self.manifest.by_path.keys()
        return {path for path in others if not self.left_out(path) and self._is_extra(path)}

    def _preferred(self, weights: Collection[str]) -> Iterator[str]:
        """Yield the files beside the model's weights that loaders look for by name."""
        roles = set(map(_role, weights))
        safe = {_role(path) for path in weights if path.endswith(_SAFE)}
        for path in self._beside(weights):
            name = posixpath.basename(path)
            # Loaders prefer safetensors to pickles.
            is_first = _SAFE in name or _role(path) not in safe
            if is_first and _LOADED.fullmatch(name) and _role(path) in roles:
                yield path

    def _predecessors(self, weights: Collection[str]) -> Iterator[str]:
        """Yield the weights of an earlier revision, whatever their names, if ours have new names.

        A folder had an earlier revision if it has one of the model's paths. Records say which other
        files belong to that. Without one, as after release 0.6.0, any may.
        """
        replaced = {(_role(one), _format(one)) for one in weights if lexists(self.folder / one)}
        renamed = {_format(one) for one in weights if (_role(one), _format(one)) not in replaced}
        if not renamed:
            return
        there = present_in(self.folder, self.manifest.by_path)
        asked = (pulled.asked for pulled in read_pulls(self.folder).values())
        earlier = {path for paths in asked if paths & there for path in paths}
        if there - earlier:
            earlier.update(self._beside(self.manifest.by_path))
        for path in earlier:
            if _format(path) in renamed and lexists(self.folder / path):
                yield path

    def _hides_model(self, rival: str) -> bool:
        """Return whether a rival is the model's shards as one file, or an index of its one file."""
        return not self.manifest.by_path.keys().isdisjoint(
            (rival + _INDEX, rival.removesuffix(_INDEX))
        )

    def _beside(self, paths: Collection[str]) -> Iterator[str]:
        """Yield all that is in the same folders as these paths."""
        for above in set(map(posixpath.dirname, paths)):
            for file in glob(self.folder / above, "*"):
                yield posixpath.join(above, file.name)

    def _delete(self, path: str, disk: Disk) -> None:
        (self.folder / path).unlink(missing_ok=True)
        above = self._existing(path)
        with suppress(OSError):  # the first folder that is not empty ends this
            while above != self.folder:
                above.rmdir()
                above = above.parent
        disk.sync_directory(above)


def _format(path: str) -> tuple[str, bool]:
    """Return the ending of some weights, and whether they are an adapter."""
    return posixpath.splitext(path)[1], _role(path)[1]


def _role(path: str) -> tuple[str, bool]:
    """Return the folder of some weights, and whether they are an adapter, which adds to a model."""
    above, name = posixpath.split(path)
    return above, name.startswith(_ADAPTER)


def _claims(paths: Collection[str]) -> set[str | tuple[str, bool]]:
    """Return these paths, and the `_role` of the weights among them."""
    return {*paths, *(_role(path) for path in paths if path.endswith(_WEIGHTS))}


def _some(paths: set[str]) -> str:
    names = ", ".join(map(repr, sorted(paths)[:_SHOWN]))
    return names if len(paths) <= _SHOWN else f"{names} and {len(paths) - _SHOWN} more"
