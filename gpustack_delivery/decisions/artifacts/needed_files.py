"""Warns when the selected weights need files that the patterns drop.

Such a model resolves and mounts normally. It fails only in the inference engine, or runs without
its chat template. Each function below covers one way in which engines find the files that belong to
their weights. A path that ends in a slash is a folder that was not listed, because the patterns
keep nothing in it.
"""

import re
from collections.abc import Iterable, Iterator, Sequence, Set
from typing import Final

from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.decisions.artifacts.missing_shards import SHARD, guess_missing_shards
from gpustack_delivery.decisions.artifacts.unused_patterns import describe_unused
from gpustack_delivery.decisions.messages import abbreviate, quoted

_MAX_REPORTED: Final = 10
# GGUF is left out, because a GGUF file contains its own configuration, tokenizer and template.
_WEIGHTS: Final = re.compile(
    r"(?!(?:.*/)?(?:optimizer|scheduler|scaler|rng_state(?:_\d+)?)\.pth?$)"  # a trainer's state
    r".*(\.(safetensors|onnx|pt|pth|ckpt|engine|plan|msgpack|h5)|model[^/]*\.(bin|xml|pb))"
)
_RANK: Final = re.compile(r"(.*(?:consolidated\.|rank))\d+\.(pth|engine|safetensors)")
_BESIDE_WEIGHTS: Final = re.compile(
    r"(?!train|ds_|deepspeed)[\w.-]*config[\w.-]*\.(json|pbtxt)|config\.ya?ml"
    r"|(model_index|modules|tokenizer|normalizer|chat_template)\.json"
    r"|(shared_|source_|target_)?vocabulary\.(json|txt)|(source|target)\.spm|.*\.jinja"
    r"|tokens\.(json|txt)|am\.mvn|seg_dict|.*\.onnx\.json"  # of speech models
    r"|((colbert|sparse)_linear|spk_dict)\.pt|(mm_projector|non_lora_trainables)\.bin"  # heads
)
_SLOW_TOKENIZER: Final = re.compile(
    r"vocab\.(json|txt)|(merges|dict)\.txt|bpe\.codes|(added_tokens|special_tokens_map)\.json"
    r"|.*\.model(\.v\w+)?|tekken\.json|.*\.tiktoken"
)
MISTRAL_TOKENIZER: Final = re.compile(r"tekken\.json|tokenizer\.(mm\.)?model\.v\w+")
_MODEL_CODE: Final = re.compile(r"(configuration|modell?ing|tokenization|\w*processing)_\w+\.py")
_SCRIPT: Final = re.compile(r"(train|finetun|convert|eval|test|demo|example|setup|infer|run|app).*")
_TEMPLATES: Final = "additional_chat_templates"
_MODULE: Final = re.compile(r"\d+_[A-Z]\w*")
_COMPONENT: Final = re.compile(
    r"(scheduler|tokenizer|text_encoder|image_encoder|feature_extractor|processor|unet|transformer"
    r"|vae)(_\d)?"
)
PROJECTOR: Final = re.compile(r".*mmproj[^/]*\.gguf")


def describe_patterns(patterns: Patterns, paths: Sequence[str]) -> str | None:
    """Return all warnings about what patterns select from these paths, None if there are none."""
    checks = describe_unused, describe_left_out, guess_missing_shards
    return "; ".join(filter(None, (check(patterns, paths) for check in checks))) or None


def describe_left_out(patterns: Patterns, paths: Sequence[str]) -> str | None:
    """Warn if the patterns drop all weights, or files that kept weights need; or return None."""
    kept = set(filter(patterns.keeps, paths))
    dropped = [path for path in paths if path not in kept]
    weights = set(filter(_is_weights, kept))
    if not weights:
        # An allow list that keeps no weights is usually deliberate, for example to get only a
        # tokenizer. But "*.bin" or "*.pt" is meant to select weights, even if it matches only a
        # trainer's state files.
        wanted = not patterns.allow or any(path.endswith((".bin", ".pt", ".pth")) for path in kept)
        lost = list(filter(_is_weights, dropped))
        if wanted and lost:
            return f"the patterns leave out all weights: {_name(lost)}"
        return None
    needed = {*_parts(weights, dropped), *_triton_versions(kept, dropped)}
    loaded = set(filter(_WEIGHTS.fullmatch, weights))
    if loaded:
        folders = {folder for path in loaded for folder in _folders_above(path)}
        needed.update(_beside(folders, kept, dropped), _sub_models(folders, kept, dropped))
    if not needed:
        return None
    names = _name([path for path in dropped if path in needed])
    return f"the patterns keep weights but leave out {names}, which loading them may need"


def _name(paths: Sequence[str]) -> str:
    return abbreviate(list(map(quoted, paths)), limit=_MAX_REPORTED)


def _is_weights(path: str) -> bool:
    return path.endswith(".gguf") or bool(_WEIGHTS.fullmatch(path))


def _folders_above(path: str) -> Iterator[str]:
    while path:
        path = path.rpartition("/")[0]
        yield path


def _set_of(path: str) -> tuple[str, ...]:
    """Return a key that all files of one set of weights share."""
    shard = SHARD.fullmatch(path)
    if shard:
        return shard.group("stem", "total", "format")
    rank = _RANK.fullmatch(path)
    if rank:
        return rank.groups()
    path = re.sub(r"(?<=\.onnx)[._]data(_\d+)?$", "", path)  # ONNX's external data
    path = re.sub(r"\.xml$", ".bin", path)  # OpenVINO's graph and its weights
    return (re.sub(r"(^|(?<=/))variables/.*", "saved_model.pb", path),)  # TensorFlow's


def _parts(weights: Set[str], dropped: Iterable[str]) -> Iterator[str]:
    """Yield the dropped parts of the kept weights: shards, their index, and a GGUF projector."""
    sets = set(map(_set_of, weights))
    for shard in filter(None, map(SHARD.fullmatch, weights)):
        stem, dot, variant = shard["stem"].rpartition(".")  # as in model.fp16-00001-of-00002.bin
        sets.add((f"{shard['stem']}.{shard['format']}.index.json",))
        sets.add((f"{stem}.{shard['format']}.index{dot}{variant}.json",))
    ggufs = [path for path in weights if path.endswith(".gguf")]
    lacks_projector = bool(ggufs) and not any(map(PROJECTOR.fullmatch, ggufs))
    for path in dropped:
        if _set_of(path) in sets or (lacks_projector and PROJECTOR.fullmatch(path)):
            yield path


def _beside(folders: Set[str], kept: Set[str], dropped: Sequence[str]) -> Iterator[str]:
    """Yield dropped configuration, tokenizer, template and code files beside or above weights."""
    split = [path.rpartition("/") for path in (*kept, *dropped)]
    with_code = {folder for folder, _, name in split if _MODEL_CODE.fullmatch(name)}
    kept_names = (path.rpartition("/") for path in kept)
    of_mistral = {folder for folder, _, name in kept_names if name.startswith("consolidated")}
    for path in dropped:
        folder, _, name = path.rpartition("/")
        if folder in of_mistral and (name == "params.json" or MISTRAL_TOKENIZER.fullmatch(name)):
            yield path
        # A model's own code may import any module beside it.
        is_code = folder in with_code and name.endswith(".py") and not _SCRIPT.fullmatch(name)
        if folder in folders and (is_code or _is_read(path, kept)):
            yield path


def _is_read(path: str, kept: Set[str]) -> bool:
    """Return whether a loader would read this supporting file, given the files that are kept.

    `config.json` replaces `params.json`, and `tokenizer.json` replaces the older tokenizer files.
    """
    folder, slash, name = path.rpartition("/")
    if name == "params.json":
        return f"{folder}{slash}config.json" not in kept
    if _SLOW_TOKENIZER.fullmatch(name):
        return f"{folder}{slash}tokenizer.json" not in kept
    return bool(_BESIDE_WEIGHTS.fullmatch(name))


def _sub_models(folders: Set[str], kept: Set[str], dropped: Sequence[str]) -> Iterator[str]:
    """Yield the needed files that were dropped from a model's subfolders.

    These subfolders hold named chat templates, the modules of sentence-transformers such as
    `1_Pooling`, or the components of a diffusers pipeline.
    """
    # One file in the root may hold a whole pipeline, which then needs no component.
    pipelines = {
        above
        for above, _, name in (folder.rpartition("/") for folder in folders)
        if _COMPONENT.fullmatch(name)
    }
    for path in dropped:
        folder, _, name = path.rpartition("/")
        above, _, own = folder.rpartition("/")
        is_module = above in folders and (own == _TEMPLATES or _MODULE.fullmatch(own))
        if not (is_module or (above in pipelines and _COMPONENT.fullmatch(own))):
            continue
        if not name or _is_read(path, kept) or (_is_weights(path) and folder not in folders):
            yield path


def _triton_versions(kept: Set[str], dropped: Iterable[str]) -> Iterator[str]:
    """Yield the files in a Triton model's version folders, if the patterns keep no version."""
    in_version = re.compile(r"(.*/|)\d+/.*")
    served = {found[1] for found in map(in_version.fullmatch, kept) if found}
    for found in filter(None, map(in_version.fullmatch, dropped)):
        if f"{found[1]}config.pbtxt" in kept and found[1] not in served:
            yield found[0]
