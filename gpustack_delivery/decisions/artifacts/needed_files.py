"""Finds the files that patterns leave out although the weights that they keep need them.

Such a model resolves and mounts, and fails only in the engine, or answers without its template.
The names are those that transformers, diffusers and ONNX save.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Final

from gpustack_delivery.decisions.artifacts.unused_patterns import describe_unused
from gpustack_delivery.vocabulary.patterns import Patterns

_MAX_REPORTED: Final = 6
# GGUF is not here: such a file has its configuration, tokenizer and template inside.
_WEIGHTS: Final = re.compile(r".*(\.safetensors|\.onnx|model[^/]*\.bin)")
_SHARD: Final = re.compile(r"(.*)-\d{5,6}-of-(\d{5,6})\.(safetensors|bin)")
_BESIDE_WEIGHTS: Final = re.compile(
    r"(config|model_index|tokenizer|tokenizer_config|preprocessor_config)\.json"
    r"|chat_template\.(jinja|json)"
    r"|(configuration|modeling|tokenization|processing|image_processing)_\w+\.py"
)
_SLOW_TOKENIZER: Final = re.compile(
    r"vocab\.(json|txt)|merges\.txt|(tokenizer|spiece|sentencepiece\.bpe|tiktoken)\.model|.*\.tiktoken"
)


def describe_patterns(patterns: Patterns, paths: Sequence[str]) -> str:
    """Return all warnings about a repository's patterns, "" if there are none."""
    warnings = describe_unused(patterns, paths), describe_left_out(patterns, paths)
    return "; ".join(filter(None, warnings))


def describe_left_out(patterns: Patterns, paths: Sequence[str]) -> str:
    """Name the files that the kept weights need and that are not kept; "" if there are none."""
    kept = set(filter(patterns.keeps, paths))
    needed = [*map(json.dumps, _left_out(kept, [path for path in paths if path not in kept]))]
    if not needed:
        return ""
    more = len(needed) - _MAX_REPORTED
    names = ", ".join(needed[:_MAX_REPORTED]) + (f" and {more} more" if more > 0 else "")
    return f"the patterns keep weights but leave out {names}, which loading them may need"


def _left_out(kept: set[str], dropped: list[str]) -> Iterator[str]:
    weights = [path for path in kept if _WEIGHTS.fullmatch(path)]
    folders = {"", *(path.rpartition("/")[0] for path in weights)} if weights else set()
    sets = {shard.groups() for shard in map(_SHARD.fullmatch, weights) if shard}
    indexes = {f"{stem}.{suffix}.index.json" for stem, _, suffix in sets}
    data = {f"{path}{end}" for path in weights for end in ("_data", ".data")}
    for path in dropped:
        folder, _, name = path.rpartition("/")
        shard = _SHARD.fullmatch(path)
        has_fast_tokenizer = f"{folder}/tokenizer.json".lstrip("/") in kept
        beside = _BESIDE_WEIGHTS.fullmatch(name) or (
            _SLOW_TOKENIZER.fullmatch(name) and not has_fast_tokenizer
        )
        of_weights = path in indexes or path in data or (shard and shard.groups() in sets)
        if of_weights or (beside and folder in folders):
            yield path
