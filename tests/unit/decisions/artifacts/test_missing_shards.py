"""Missing shards are judged by the model's index, and guessed from their numbers without one."""

import json
import re
import tracemalloc
from unittest.mock import Mock

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import EVERYTHING, Patterns
from gpustack_delivery.decisions.artifacts.duplicate_weights import describe_weights
from gpustack_delivery.decisions.artifacts.needed_files import describe_patterns
from gpustack_delivery.errors import ResolutionReason, SourceError

INDEX = "model.safetensors.index.json"
shard = "model-{:05}-of-00130.safetensors".format


def index_of(names):
    return json.dumps({"weight_map": dict(enumerate(names))}).encode()


def warnings(paths, read, patterns=EVERYTHING):
    files = patterns.filter(ManifestEntry(path, 1 << 20, f"sha256:{0:064}") for path in paths)
    found = describe_patterns(patterns, paths), describe_weights(files, patterns, read)
    return "".join(filter(None, found))


@pytest.mark.parametrize(
    ("present", "named", "missing"),
    [
        ([*map(shard, range(125))], [*map(shard, range(125))], []),  # as MiniMax-M2.7 is
        ([*map(shard, range(125))], [*map(shard, range(126))], [shard(125)]),
        ([*map(shard, range(130))], [*map(shard, range(131))], [shard(130)]),
        (
            ["layers-0.safetensors"],
            ["layers-0.safetensors", "mtp.safetensors"],
            ["mtp.safetensors"],
        ),
        (["a/b.safetensors"], ["./a/b.safetensors"], []),
        ([], [shard(1)], [shard(1)]),
        (["model.safetensors"], [shard(1)], []),  # a conversion has left the index behind
    ],
)
@pytest.mark.parametrize("folder", ["", "text_encoder/"])
def test_the_index_and_not_the_numbering_says_which_shards_are_missing(
    present, named, missing, folder
):
    said = warnings([folder + name for name in (INDEX, *present)], lambda _: index_of(named))
    assert re.findall(r'"([^"]+)"', said) == [folder + name for name in missing]


def test_a_leftover_index_does_not_hide_a_gap():
    """If the index names none of the present shards, a gap in their numbers is still reported.

    ExLlamaV2 copies the original model's index beside shards of its own.
    """
    shards = ["output-1-of-3.safetensors", "output-2-of-3.safetensors"]
    said = warnings([INDEX, *shards], lambda _: index_of([shard(1)]))
    assert 'may lack "output-3-of-3.safetensors"' in said


def test_no_duplicate_is_reported_while_shards_are_missing():
    """The advice to ignore a second weight format is withheld if the first one lacks a shard.

    The apparent duplicate may be the only complete copy of the weights.
    """
    paths = ["config.json", "pytorch_model.bin", INDEX, "model-00001-of-00001.safetensors"]
    assert "ignorePatterns" in warnings(paths, lambda _: index_of(paths[3:]))
    assert "ignorePatterns" not in warnings(paths, lambda _: index_of([*paths[3:], "mtp.bin"]))


def test_a_shard_that_the_patterns_drop_is_not_blamed_on_the_source():
    """If an ignore pattern excludes a shard, the warning blames the patterns."""
    shards = [shard(1), shard(2)]
    said = warnings([INDEX, *shards], lambda _: index_of(shards), Patterns(ignore=(shard(2),)))
    assert said.startswith("the patterns keep weights but leave out")
    assert "source" not in said


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\xff",
        b"[]",
        b"{}",
        b"[" * 100_000,
        b'{"weight_map": 1}',
        index_of([1]),
        index_of([[]]),
    ],
    ids=range(8),
)
def test_an_index_that_names_nothing_leaves_it_to_the_numbers(content):
    assert shard(2) in warnings([INDEX, shard(1)], lambda _: content)
    assert not warnings([INDEX, *map(shard, range(130))], lambda _: content)


@pytest.mark.parametrize(
    "content",
    [
        b'{"metadata": [' + b"[[]]," * 100_000 + b'0], "weight_map": {}}',
        index_of(["a"] * 100_000),
        index_of(map(str, range(100_000))),
    ],
    ids=["metadata", "tensors", "shards"],
)
def test_an_index_takes_little_memory(content):
    """Parsing a huge shard index allocates less memory than the size of the file.

    A tenant chooses its content, and the worker that reads it serves all tenants.
    """
    tracemalloc.start()
    try:
        warnings([INDEX], lambda _: content)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < len(content)


@pytest.mark.parametrize("indent", [None, 2])
def test_only_the_weight_map_names_shards(indent):
    """Other keys of the index are ignored, and tensor names may have a colon, as in TensorFlow."""
    index = {"a": "a.bin", "weight_map": {"kernel:0": shard(1)}, "metadata": {"b": "b.bin"}}
    said = warnings([INDEX], lambda _: json.dumps(index, indent=indent).encode())
    assert re.findall(r'"([^"]+)"', said) == [shard(1)]


def test_a_failed_request_is_not_repeated_for_other_indexes():
    """After one shard index fails to download, no other is requested, as each could time out."""
    read = Mock(side_effect=SourceError(ResolutionReason.SOURCE_UNAVAILABLE, "a timeout"))
    assert not warnings([INDEX, shard(1), f"a/{INDEX}"], read)
    assert read.call_count == 1


@pytest.mark.parametrize(
    ("name", "numbers", "missing"),
    [
        ("m-{:05}-of-00003.safetensors", (1, 3), 2),
        ("q4/m-{:05}-of-00003.gguf", (1,), 2),
        ("m-{}-of-11.safetensors", (10, 11), 1),
        ("pytorch_model_{:05}-of-00002.bin", (1,), 2),
        ("m-{:05}-of-00002.safetensors", (0, 2), 1),
        ("m-{:05}-of-00002.safetensors", (0, 1, 2), None),
        ("m-{:05}-of-00002.safetensors", (0, 1), None),
        ("m-{:05}-of-000002.safetensors", (1, 2), None),
        ("train-{:05}-of-00009.parquet", (1,), None),
    ],
)
def test_without_an_index_a_gap_is_a_guess(name, numbers, missing):
    """Without a shard index, a gap in the selected shards' numbers gives a "may lack" warning.

    The numbers may start at 0 or at 1.
    """
    paths = ["other.gguf", *map(name.format, numbers)]
    guessed = re.findall(r'may lack "([^"]+)"', describe_patterns(EVERYTHING, paths) or "")
    expected = [name.format(missing)] if missing else []
    assert guessed == expected
    assert not describe_patterns(Patterns(allow=("other.gguf",)), paths)
