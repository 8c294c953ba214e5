"""Warns when the selected files hold the same weights several times, and suggests patterns.

Only names and sizes are known before a download, and wrong advice would break a model. Weights
therefore count as a copy only under a name that a known loader looks for, and at a plausible size.
A format is left out together with the files by which engines detect it, or not at all.
"""

import re
import shlex
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import Patterns, pattern_for
from gpustack_delivery.decisions.admission import MAX_PATTERN_LENGTH, MAX_PATTERNS
from gpustack_delivery.decisions.artifacts.missing_shards import (
    SHARD,
    describe_missing_shards,
    first_gap,
)
from gpustack_delivery.decisions.artifacts.needed_files import MISTRAL_TOKENIZER, PROJECTOR
from gpustack_delivery.decisions.messages import quoted
from gpustack_delivery.decisions.node.reporting import format_size

_MAX_FILES: Final = 10_000  # comparing more would take the worker seconds
_MIN_SAVED_BYTES: Final = 1 << 20
_MAX_ADVICE_LENGTH: Final = 600  # a warning or an Event is cut at about 1,000 characters
_MAX_SIZE_RATIO: Final = 3  # one may have 32 bits a weight and the other 16, or no tied weights

_Sizes = Mapping[str, int]
"""The sizes of files, by their names."""


@dataclass(frozen=True, slots=True)
class _Format:
    """The names under which a loader looks for weights, as regular expressions.

    Attributes:
        loader: the name of the program that needs this format, for the warning.
        companions: the files that are of no use without these weights.
    """

    loader: str
    weights: str
    companions: str = ""


def _shardable(loader: str, stem: str, ending: str) -> _Format:
    weights = rf"{stem}(-\d+-of-\d+)?\.{ending}"
    return _Format(loader, weights, rf"{stem}\.{ending}\.index\.json")


_MISTRAL: Final = _Format(
    "Mistral's loader (vLLM's --load-format mistral)",
    r"consolidated(-\d+-of-\d+|\.\d+)?\.(safetensors|pth?)",
    rf"consolidated\.safetensors\.index\.json|params\.json|{MISTRAL_TOKENIZER.pattern}",
)
_PICKLE: Final = "loaders of PyTorch's .bin"
# For Transformers and for Diffusers: the formats that the library loads, the preferred one first,
# and then the formats of other loaders.
_LIBRARIES: Final = (
    (
        (_shardable("", "model", "safetensors"), _shardable(_PICKLE, "pytorch_model", "bin")),
        (
            _shardable("TensorFlow", "tf_model", "h5"),
            _shardable("Flax", "flax_model", "msgpack"),
            _Format("rust-bert", r"rust_model\.ot"),
            _Format("ONNX", r"model\.onnx([._]data)?"),
            _Format("OpenVINO", r"openvino_model\.bin", r"openvino_model\.xml"),
            _MISTRAL,
        ),
    ),
    (
        (
            _shardable("", "diffusion_pytorch_model", "safetensors"),
            _shardable(_PICKLE, "diffusion_pytorch_model", "bin"),
        ),
        (
            _shardable("Flax", "diffusion_flax_model", "msgpack"),
            _Format("ONNX", r"model\.onnx([._]data)?"),
            _Format("OpenVINO", r"openvino_model\.bin", r"openvino_model\.xml"),
        ),
    ),
)
# The subfolders in which publishers put the root folder's model in another format.
_EXPORTS: Final = {
    "onnx/": _Format("ONNX", r"(encoder_|decoder_)?model\.onnx([._]data)?"),
    "openvino/": _Format("OpenVINO", r"openvino_model\.bin"),
    "metal/": _Format("Metal", r"model\.bin"),
    "original/": _Format(
        "the publisher's own code", r"consolidated\.\d+\.pth|model(-+\d+-of-\d+)?\.safetensors"
    ),
}
# llama.cpp's names. A file that was cut into parts has to be joined before it can be loaded.
_GGUF: Final = re.compile(
    r"(?P<model>.*?)[-_.](?P<quantization>(ud-)?([it]?q\d(_(\d|k|nl|x{0,2}[sml])){0,3}"
    r"|(bf|fp?)(16|32)|mxfp4(_moe)?))(-\d+-of-\d+)?\.gguf(?P<part>\.part\d+of\d+|-split-[a-z])?",
    re.IGNORECASE,
)
_USUAL_QUANTIZATION: Final = "Q4_K_M"  # what llama.cpp and Ollama download if none is named


@dataclass(frozen=True, slots=True)
class _Copy:
    """Duplicate weights in another format, and the ignore patterns that leave them out.

    `original` is a pattern for the weights that are kept.
    """

    loader: str
    original: str
    patterns: Sequence[str]
    size_bytes: int


def describe_weights(
    files: Sequence[ManifestEntry],
    written: Patterns,
    read: Callable[[ManifestEntry], bytes],
    *,
    as_flags: bool = False,
) -> str | None:
    """Warn of missing shards, or else of duplicate weights and how to omit them; or return None.

    Args:
        files: the selected files.
        written: the patterns that selected them.
        read: returns the content of a selected index file, such as `model.safetensors.index.json`.
        as_flags: write the patterns for a command line instead of an artifact.
    """
    missing = describe_missing_shards(files, written, read)
    if missing:
        return missing  # what looks like a copy may be the only complete weights
    if len(files) > _MAX_FILES:
        return None
    sizes = {file.path: file.size_bytes for file in files}
    of_formats = _describe_formats(sizes, written, as_flags=as_flags)
    return of_formats or _describe_quantizations(sizes, as_flags=as_flags)


def _describe_formats(sizes: _Sizes, written: Patterns, *, as_flags: bool) -> str | None:
    # Flags are added to a command, but an artifact's list is replaced, so it is shown whole.
    patterns = [] if as_flags else list(written.ignore)
    copies = []
    for copy in sorted(_find_copies(sizes), key=lambda copy: -copy.size_bytes):
        if _fit([*patterns, *copy.patterns]):
            patterns += copy.patterns
            copies.append(copy)
    saved_bytes = sum(copy.size_bytes for copy in copies)
    if saved_bytes < _MIN_SAVED_BYTES:
        return None
    loaders = ", ".join(sorted({copy.loader for copy in copies}))
    if as_flags:
        how = f"add {_flags('ignore', patterns)}"
    else:
        how = _in_artifact("ignore", patterns)
    return (
        f"the weights seem to be selected in several formats: if you need none for {loaders}, "
        f"{_saving(copies[0].original, saved_bytes, sizes)}: {how}"
    )


def _find_copies(sizes: _Sizes) -> Iterator[_Copy]:
    folders: dict[str, dict[str, int]] = defaultdict(dict)
    for path, size_bytes in sizes.items():
        name = path.rpartition("/")[2]
        folders[path.removesuffix(name)][name] = size_bytes
    for folder, files in folders.items():
        if "config.json" not in files or folder.startswith(tuple(_EXPORTS)):
            continue
        for own, others in _LIBRARIES:
            kept = next((one for one in own if _can_be_loaded(one, files)), None)
            if kept is None:
                continue
            weights = _matching(kept.weights, files)
            original = _pattern(folder + min(weights))
            for other in (*own[own.index(kept) + 1 :], *others):
                copy = _files_of_copy(other, weights, files)
                if copy:
                    patterns = sorted({_pattern(folder + name) for name in copy})
                    yield _Copy(other.loader, original, patterns, sum(copy.values()))
            if not folder:
                yield from _find_exports(original, weights, folders, sizes)
            break


def _files_of_copy(other: _Format, weights: _Sizes, files: _Sizes) -> _Sizes:
    """Return the files that duplicate `weights` in the format `other`, if they can be left out."""
    if not _have_similar_sizes(weights, _matching(other.weights, files)):
        return {}
    # Some of Mistral's models have no tokenizer but Mistral's own, which needs its format.
    has_own_tokenizer = any(map(MISTRAL_TOKENIZER.fullmatch, files))
    if other is _MISTRAL and has_own_tokenizer and "tokenizer.json" not in files:
        return {}
    return _matching(f"{other.weights}|{other.companions}", files)


def _find_exports(
    original: str, weights: _Sizes, folders: Mapping[str, _Sizes], sizes: _Sizes
) -> Iterator[_Copy]:
    for folder, export in _EXPORTS.items():
        if _have_similar_sizes(weights, _matching(export.weights, folders.get(folder, {}))):
            size_bytes = sum(size for path, size in sizes.items() if path.startswith(folder))
            yield _Copy(export.loader, original, [folder], size_bytes)


def _can_be_loaded(one: _Format, files: _Sizes) -> bool:
    """Return whether a folder has one whole file of a format, or all its shards and their index."""
    weights = _matching(one.weights, files)
    totals = {shard["total"] for shard in map(SHARD.fullmatch, weights) if shard}
    if not totals:
        return bool(weights)
    # With the shards of two uploads, the names do not tell which are current.
    return len(totals) == 1 and not first_gap(weights) and bool(_matching(one.companions, files))


def _matching(expression: str, files: _Sizes) -> _Sizes:
    return {name: size for name, size in files.items() if re.fullmatch(expression, name)}


def _have_similar_sizes(one: _Sizes, other: _Sizes) -> bool:
    smaller, larger = sorted((sum(one.values()), sum(other.values())))
    return 0 < larger <= smaller * _MAX_SIZE_RATIO


def _describe_quantizations(sizes: _Sizes, *, as_flags: bool) -> str | None:
    choices = _find_quantizations(sizes)
    usable = [name for name, paths in choices.items() if _is_whole_gguf(paths)]
    if not usable:
        return None
    usable.sort(key=lambda name: sum(sizes[path] for path in choices[name]))
    if _USUAL_QUANTIZATION in usable:
        kept = choices.pop(_USUAL_QUANTIZATION)
    else:
        of_medium_size = usable[(len(usable) - 1) // 2]
        kept = choices.pop(of_medium_size)
    copies = {path for paths in choices.values() for path in paths}
    saved_bytes = sum(sizes[path] for path in copies)
    # Every other file is named, so that the new list selects nothing that the old one did not.
    patterns = sorted({_pattern(path) for path in sizes if path not in copies})
    if saved_bytes < _MIN_SAVED_BYTES or not _fit(patterns):
        return None
    if as_flags:
        how = f"use only {_flags('allow', patterns)}"
    else:
        how = _in_artifact("allow", patterns)
    return (
        "the weights seem to be selected in several quantizations: if you need one, "
        f"{_saving(_pattern(kept[0]), saved_bytes, sizes)}: {how}"
    )


def _find_quantizations(paths: Iterable[str]) -> dict[str, list[str]]:
    """Return the files of each quantization, for the GGUF model that has the most of them."""
    models: dict[tuple[str, str], dict[str, list[str]]] = defaultdict(dict)
    for path in paths:
        folder, _, name = path.rpartition("/")
        found = _GGUF.fullmatch(name)
        if found is None or PROJECTOR.fullmatch(path):
            continue
        quantization = found["quantization"].upper()
        above, _, own = folder.rpartition("/")
        if own.upper().endswith(quantization):  # a folder for the shards of this quantization
            folder = above
        models[folder, found["model"]].setdefault(quantization, []).append(path)
    return max(models.values(), key=len, default={})


def _is_whole_gguf(paths: Sequence[str]) -> bool:
    is_one_series = len(set(map(_pattern, paths))) == 1
    return is_one_series and paths[0].endswith(".gguf") and not first_gap(paths)


def _saving(kept: str, saved_bytes: int, sizes: _Sizes) -> str:
    total = format_size(sum(sizes.values()))
    return (
        f"you can keep {quoted(kept[-100:])} and save {format_size(saved_bytes)} of {total}, "
        "which changes the digest"
    )


def _flags(kind: str, patterns: Iterable[str]) -> str:
    return " ".join(f"--{kind}={shlex.quote(pattern)}" for pattern in patterns)


def _in_artifact(kind: str, patterns: Iterable[str]) -> str:
    return f"create a new artifact with {kind}Patterns: [{', '.join(map(quoted, patterns))}]"


def _fit(patterns: Sequence[str]) -> bool:
    """Return whether file patterns are few and short enough for an artifact and for a warning."""
    return (
        len(patterns) <= MAX_PATTERNS
        and all(len(pattern) <= MAX_PATTERN_LENGTH for pattern in patterns)
        and len(_flags("ignore", patterns)) <= _MAX_ADVICE_LENGTH
    )


def _pattern(path: str) -> str:
    """Return a pattern for a file, or for the series of which it is a shard."""
    pattern = pattern_for(path)
    shard = SHARD.fullmatch(pattern)
    if shard:
        start, end = shard.span("number")
        return f"{pattern[:start]}{'?' * (end - start)}{pattern[end:]}"
    return pattern
