"""Warns when the selected files hold the same weights several times, and suggests patterns.

Only names and sizes are known before a download. Wrong advice would break a model, so weights count
as a copy only if a naming convention says so and their size is plausible. A pipeline's components,
adapters and projectors have folders or names of their own, and are never compared with each other.
"""

from __future__ import annotations

import glob
import json
import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from gpustack_delivery.decisions.artifacts.needed_files import PROJECTOR, SHARD, find_gap, set_of
from gpustack_delivery.decisions.node.reporting import format_size
from gpustack_delivery.vocabulary.manifest import ManifestEntry

_MAX_FILES: Final = 10_000  # comparing more would take the worker seconds
_MIN_SAVED_BYTES: Final = 1 << 20
_MAX_PATTERNS: Final = 16  # half of what an artifact may have
_MAX_PATTERN_LENGTH: Final = 256
_MAX_ADVICE_LENGTH: Final = 660  # a warning or an Event is cut at about 1,000 characters
_MAX_SIZE_RATIO: Final = 8  # between 32 and 4 bits a weight
_PREFERRED: Final = ("safetensors", "bin")
_FORMATS: Final = (*_PREFERRED, "pt", "pth", "ckpt", "h5", "msgpack", "ot", "onnx", "gguf")
_FRAMEWORK: Final = re.compile(r"(pytorch|tf|flax|rust|openvino)_model|^consolidated\.?$")
_FORMAT_FOLDER: Final = re.compile(r"(original|metal|onnx|openvino|coreml)/")
_QUANTIZATION: Final = re.compile(
    r"(^|[-_.])(ud-)?([it]?q\d(_?(\d|k|nl|x{0,2}[sml])){0,3}|(bf|fp?)(16|32))$", re.IGNORECASE
)


@dataclass(frozen=True, slots=True)
class _Weights:
    """Files that are loaded together; `stem` is their name without a shard's number and format."""

    folder: str
    stem: str
    format: str
    files: Sequence[ManifestEntry]
    size_bytes: int

    @property
    def model(self) -> tuple[str, str]:
        """Return a key that the same weights have in every format."""
        return self.folder, _FRAMEWORK.sub("model", self.stem)

    @property
    def is_export(self) -> bool:
        return self.format == "onnx" or self.stem.startswith("openvino")

    @property
    def is_worth_keeping(self) -> bool:
        # Transformers does not look for this name, which a conversion by hand often leaves.
        is_misnamed = self.files[0].path.rpartition("/")[2] == "pytorch_model.safetensors"
        return self.format in _PREFERRED and not (self.is_export or is_misnamed)

    @property
    def is_gguf_model(self) -> bool:
        return self.format == "gguf" and not PROJECTOR.fullmatch(self.files[0].path)


def describe_duplicates(files: Sequence[ManifestEntry], *, as_flags: bool = False) -> str:
    """Say how much could be saved, and by which patterns; "" if the files hold no copies.

    Args:
        as_flags: write the patterns for a command line instead of an artifact.
    """
    if len(files) > _MAX_FILES:
        return ""
    weights = list(_find_weights(files))
    if all(one.format == "gguf" for one in weights):
        kind, verb, found = "allow", "use only", "quantizations"
        kept, patterns, saved_bytes = _keep_one_quantization(weights, files)
    else:
        kind, verb, found = "ignore", "add", "formats"
        kept, patterns, saved_bytes = _keep_one_format(weights, files)
    if kept is None or saved_bytes < _MIN_SAVED_BYTES or not _fit(patterns):
        return ""
    if as_flags:
        advice = _flags(kind, patterns)
    else:
        verb = f"recreate the artifact and {verb}"
        advice = f"{kind}Patterns: {json.dumps(patterns, ensure_ascii=False)}"
    total = format_size(sum(file.size_bytes for file in files))
    return (
        f"the weights are selected in several {found}: to keep {_glob(kept.files[0].path)!a:.200} "
        f"and save {format_size(saved_bytes)} of {total}, {verb} {advice}"
    )


def _flags(kind: str, patterns: Iterable[str]) -> str:
    return " ".join(f"--{kind}={shlex.quote(pattern)}" for pattern in patterns)


def _fit(patterns: Collection[str]) -> bool:
    """Return whether an artifact accepts these patterns, and a warning can show them whole."""
    return (
        len(patterns) <= _MAX_PATTERNS
        and all(len(pattern) <= _MAX_PATTERN_LENGTH for pattern in patterns)
        and len(_flags("ignore", patterns)) <= _MAX_ADVICE_LENGTH
    )


def _find_weights(files: Iterable[ManifestEntry]) -> Iterator[_Weights]:
    sets = defaultdict(list)
    for file in files:
        sets[set_of(file.path)].append(file)
    for key, members in sorted(sets.items()):
        path, *_, ending = key if len(key) > 1 else key[0].rpartition(".")
        if ending in _FORMATS and not find_gap(one.path for one in members):
            folder, _, stem = path.rpartition("/")
            yield _Weights(folder, stem, ending, members, sum(one.size_bytes for one in members))


def _keep_one_format(
    weights: Sequence[_Weights], files: Sequence[ManifestEntry]
) -> tuple[_Weights | None, list[str], int]:
    """Return the largest weights to keep, the patterns to ignore, and the bytes that they save."""
    usable = [one for one in weights if one.is_worth_keeping]
    best = {one.model: one for one in sorted(usable, key=_popularity)}
    copies: set[str] = set()
    folders: set[str] = set()
    originals = []
    for one in weights:
        folder = _FORMAT_FOLDER.match(f"{one.folder}/")
        kept = best.get(("", "model") if folder or _is_root_gguf(one) else one.model)
        if kept is None and one.is_export and one.model[1] == "model":
            kept = best.get((one.folder, "diffusion_model"))  # an export drops that prefix
        if (
            kept is not None
            and not _may_be_loaded_instead(one, kept)
            and _have_similar_sizes(kept, one)
        ):
            originals.append(kept)
            copies.update(file.path for file in one.files)
            folders.update([folder[0]] if folder else [])

    outside = [file for file in files if not file.path.startswith(tuple(folders))]
    needed = {_any_of_its_format(file.path) for file in outside if file.path not in copies}
    saved = Counter(
        {top: sum(one.size_bytes for one in files if one.path.startswith(top)) for top in folders}
    )
    for file in outside:
        if file.path in copies:
            short = _any_of_its_format(file.path)
            saved[_glob(file.path) if short in needed else short] += file.size_bytes
    shown = dict(saved.most_common(_MAX_PATTERNS))
    while not _fit(shown):
        shown.popitem()
    largest = max(originals, key=lambda one: one.size_bytes, default=None)
    return largest, sorted(shown), sum(shown.values())


def _keep_one_quantization(
    weights: Sequence[_Weights], files: Sequence[ManifestEntry]
) -> tuple[_Weights | None, list[str], int]:
    """Return a GGUF model of medium size, the patterns to allow, and the bytes that they save."""
    models: dict[tuple[str, str], list[_Weights]] = defaultdict(list)
    for one in sorted(weights, key=lambda one: one.size_bytes):
        if one.is_gguf_model:
            above, _, name = one.folder.rpartition("/")
            folder = above if _QUANTIZATION.search(name) else one.folder
            models[folder, _QUANTIZATION.sub("", one.stem)].append(one)
    choices = max(models.values(), key=len, default=[])
    if len({one.stem for one in choices}) < max(len(choices), 2):
        return None, [], 0  # the same name in two folders may be two components
    kept = choices[(len(choices) - 1) // 2]
    copies = {file for one in choices if one is not kept for file in one.files}
    patterns = {
        _glob(file.path) if file.path.endswith(".gguf") else _any_of_its_format(file.path)
        for file in files
        if file not in copies
    }
    return kept, sorted(patterns), sum(file.size_bytes for file in copies)


def _popularity(one: _Weights) -> tuple[bool, bool]:
    """Return a sort key that is highest for the weights that most engines load."""
    is_vendors = one.stem.startswith("consolidated")
    return not is_vendors, one.format == "safetensors"


def _may_be_loaded_instead(one: _Weights, kept: _Weights) -> bool:
    """Return whether the names leave open which of the two an engine loads.

    An upload with another number of shards leaves the old ones behind, and only the content of the
    index says which series is current.
    """
    is_as_good = one.is_worth_keeping and _popularity(one) == _popularity(kept)
    return is_as_good and one.model == kept.model


def _is_root_gguf(one: _Weights) -> bool:
    return one.is_gguf_model and not one.folder


def _have_similar_sizes(one: _Weights, other: _Weights) -> bool:
    smaller, larger = sorted((one.size_bytes, other.size_bytes))
    return larger <= smaller * _MAX_SIZE_RATIO


def _any_of_its_format(path: str) -> str:
    stem, _, ending = path.rpartition("/")[2].rpartition(".")
    return f"*.{glob.escape(ending)}" if stem else glob.escape(path)


def _glob(path: str) -> str:
    """Return a pattern for a file, or for the series of which it is a shard."""
    path = glob.escape(path)
    if shard := SHARD.fullmatch(path):
        start, end = shard.span("number")
        return f"{path[:start]}{'?' * (end - start)}{path[end:]}"
    return path
