"""Warns of shards that a source lacks, as it does while an upload is unfinished.

A model's index names the files that engines load, so it decides. The numbers in the shards' names
prove nothing: some complete models have fewer shards than their names say. They are used only for
a series that no index covers, such as a split GGUF file, and that warning is worded as a guess.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence, Set
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.decisions.messages import abbreviate, quoted
from gpustack_delivery.errors import DeliveryError

SHARD: Final = re.compile(
    r"(?P<stem>.*)[-_](?P<number>\d{1,6})-of-(?P<total>\d{1,6})\.(?P<format>\w+)"
)
# A variant's index is named like model.safetensors.index.fp16.json.
_INDEX: Final = re.compile(r".*\.(?P<format>safetensors|bin|h5|msgpack)\.index(\.\w+)?\.json")
_WEIGHT_MAP: Final = re.compile(rb'"weight_map"\s*+:\s*+\{([^{}]*+)\}')
_VALUE: Final = re.compile(rb'"\s*+:\s*+"([^"\\]{1,255})"')
_WEIGHTS: Final = (".safetensors", ".bin", ".h5", ".msgpack", ".gguf", ".pt", ".pth")
_MAX_INDEXES: Final = 8  # each costs a request
_MAX_INDEX_BYTES: Final = 16 << 20
_MAX_SHARDS: Final = 1_000
_MAX_NAME_LENGTH: Final = 200
_REMEDY: Final = "check that its upload has finished"


def describe_missing_shards(
    files: Sequence[ManifestEntry], patterns: Patterns, read: Callable[[ManifestEntry], bytes]
) -> str | None:
    """Warn of shards that a selected `*.index.json` names and the source lacks, or return None.

    Args:
        files: the selected files.
        patterns: the patterns that selected them.
        read: returns the content of a selected file. If it fails, no further index is read, and
            the failure is not reported, because it says nothing about the model.
    """
    paths = {file.path for file in files}
    with_weights = {_folder_of(path) for path in paths if path.endswith(_WEIGHTS)}
    indexes = [
        file
        for file in files
        if _INDEX.fullmatch(file.path) and file.size_bytes <= _MAX_INDEX_BYTES
    ]
    indexes.sort(key=lambda index: (index.path.count("/"), index.path))
    missing: list[str] = []
    unindexed: set[str] = set()
    for index in indexes[:_MAX_INDEXES]:
        try:
            named = _named_by(index.path, read(index))
        except DeliveryError, OSError:
            break
        folder = _folder_of(index.path)
        if named.isdisjoint(paths) and folder in with_weights:
            # An empty index says nothing of the shards, nor does one that a conversion left behind.
            kind = _kind_of(min(named, default=index.path.rpartition(".index")[0]))
            unindexed.update(path for path in paths if _kind_of(path) == kind)
        else:
            missing += sorted(filter(patterns.keeps, named - paths))
    if missing:
        return f"the source lacks {_name_some(missing)}, which the model's index names: {_REMEDY}"
    # A shard that the patterns leave out may well be at the source.
    gaps = _find_gaps(patterns, sorted(unindexed))
    return _describe_guess([gap for gap in gaps if patterns.keeps(gap)])


def guess_missing_shards(patterns: Patterns, paths: Sequence[str]) -> str | None:
    """Warn of the first missing shard in each selected series without an index, or return None."""
    indexes = filter(None, map(_INDEX.fullmatch, paths))
    indexed = {(_folder_of(index[0]), index["format"]) for index in indexes}
    unindexed = [path for path in paths if _kind_of(path) not in indexed]
    return _describe_guess(_find_gaps(patterns, unindexed))


def _find_gaps(patterns: Patterns, paths: Iterable[str]) -> list[str]:
    series = defaultdict(list)
    for path in paths:
        if not path.endswith(_WEIGHTS):
            continue
        shard = SHARD.fullmatch(path)
        if shard:
            series[shard.group("stem", "total", "format")].append(path)
    selected = (shards for shards in series.values() if any(map(patterns.keeps, shards)))
    return list(filter(None, map(first_gap, selected)))


def _describe_guess(gaps: Sequence[str]) -> str | None:
    if not gaps:
        return None
    return f"going by the shards' numbers, the source may lack {_name_some(gaps)}: {_REMEDY}"


def first_gap(paths: Iterable[str]) -> str | None:
    """Return the path of the first shard that is missing from a numbered series, or None."""
    shards = {int(found["number"]): found for found in map(SHARD.fullmatch, paths) if found}
    if not shards:
        return None
    first = shards[min(shards)]
    total = int(first["total"])
    # A series that counts from 0 may end at its total, as gpt-oss does, or just before it.
    if 0 in shards:
        expected = range(total)
    else:
        expected = range(1, total + 1)
    number = next((number for number in expected if number not in shards), None)
    if number is None:
        return None
    start, end = first.span("number")
    if first["number"].startswith("0"):
        width = end - start
    else:
        width = 1
    return f"{first[0][:start]}{number:0{width}}{first[0][end:]}"


def _named_by(index: str, content: bytes) -> Set[str]:
    """Return the shard paths in an index file's `weight_map`, except those with JSON escapes.

    The index is searched and not parsed, because parsed JSON can take over thirty times its size,
    which is more memory than the worker has.
    """
    weight_map = _WEIGHT_MAP.search(content)
    if weight_map is None:
        return set()
    names: set[bytes] = set()
    for value in _VALUE.finditer(content, *weight_map.span(1)):
        names.add(value[1])
        if len(names) == _MAX_SHARDS:
            break
    return {_folder_of(index) + name.decode(errors="replace").removeprefix("./") for name in names}


def _folder_of(path: str) -> str:
    """Return the folder with its final slash, or "" for the root."""
    return path[: path.rfind("/") + 1]


def _kind_of(path: str) -> tuple[str, str]:
    """Return a file's folder and format."""
    return _folder_of(path), path.rpartition(".")[2]


def _name_some(paths: Sequence[str]) -> str:
    return abbreviate([quoted(path[-_MAX_NAME_LENGTH:]) for path in paths])
