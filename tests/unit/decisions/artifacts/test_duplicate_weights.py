"""Warnings about weights that a repository has in several formats, and the suggested patterns."""

import re
import shlex
from dataclasses import replace

import pytest
import yaml

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import EVERYTHING, Patterns
from gpustack_delivery.decisions.artifacts.duplicate_weights import describe_weights
from gpustack_delivery.decisions.artifacts.needed_files import describe_left_out
from gpustack_delivery.terminal import one_line

INDEX = "model.safetensors.index.json:0"
SHARDS = f"model-00001-of-00002.safetensors:50 model-00002-of-00002.safetensors:50 {INDEX}"


def listing(text):
    """Return manifest entries for words of the form PATH or PATH:MIB; the default is 100 MiB."""
    words = (word.partition(":") for word in text.split())
    return tuple(
        ManifestEntry(path, int(size or 100) << 20, f"sha256:{0:064}") for path, _, size in words
    )


def describe(files, written=EVERYTHING, **options):
    return describe_weights(written.filter(files), written, lambda _index: b"{}", **options)


def follow_in_artifact(said, written):
    """Return the patterns `written`, with the allow or ignore list that the warning suggests."""
    kind, patterns = re.search(r"(allow|ignore)Patterns: (.*)", said).groups()
    return replace(written, **{kind: tuple(yaml.safe_load(patterns))})


def follow_in_command(said, written):
    """Return the patterns `written`, changed by the flags that the warning `said` suggests.

    Suggested --ignore flags are added, and suggested --allow flags replace the earlier ones.
    """
    verb, flags = re.search(r": (add|use only) (--.*)", one_line(said)).groups()
    patterns = tuple(flag.partition("=")[2] for flag in shlex.split(flags))
    if verb == "add":
        return replace(written, ignore=written.ignore + patterns)
    return replace(written, allow=patterns)


@pytest.mark.parametrize("as_flags", [False, True])
@pytest.mark.parametrize(
    ("needed", "copies"),
    [
        ("model.safetensors", "pytorch_model.bin tf_model.h5 flax_model.msgpack rust_model.ot"),
        ("model.safetensors", "onnx/model.onnx onnx/config.json:1 openvino/openvino_model.bin"),
        ("model.safetensors other.gguf", "model.onnx:1 model.onnx_data"),
        ("pytorch_model.bin", "tf_model.h5 openvino_model.bin openvino_model.xml:1"),
        (f"{SHARDS} tokenizer.json:0", "consolidated.safetensors params.json:0 tekken.json:0"),
        (SHARDS, "consolidated.00.pth consolidated.01.pth params.json:0"),
        (SHARDS, "original/model.safetensors original/config.json:0 metal/model.bin"),
        (
            f"{SHARDS} mm_projector.bin",
            "pytorch_model-1-of-2.bin pytorch_model-2-of-2.bin pytorch_model.bin.index.json:0",
        ),
        ("u/config.json:0 u/diffusion_pytorch_model.safetensors", "u/model.onnx"),
        ("model.safetensors 2_Dense/pytorch_model.bin", "pytorch_model.bin"),
        ("[a]/config.json:0 [a]/model.safetensors a/pytorch_model.bin", "[a]/pytorch_model.bin"),
        ("\x9b\u202e/config.json:0 \x9b\u202e/model.safetensors", "\x9b\u202e/tf_model.h5"),
        ("m-Q4_K_M.gguf:40 mmproj-F16.gguf LICENSE:0", "m-UD-IQ2_M.gguf:20 BF16/m-BF16.gguf"),
        ("m-Q4_0.gguf:40", "m-IQ2_XXS.gguf:20 m-IQ4_NL.gguf:50 m-Q8_K_XL/m-Q8_K_XL.gguf"),
        ("m.Q2_K.gguf", "m.Q4_K_M.gguf.part1of2 m.Q4_K_M.gguf.part2of2 m.Q8_0.gguf-split-a"),
        ("m-Q8_0-00001-of-00002.gguf m-Q8_0-00002-of-00002.gguf", "m-F16.gguf:400"),
        ("m\x9b\u202e-Q4_K_M.gguf", "m\x9b\u202e-F16.gguf"),
    ],
)
def test_following_the_advice_leaves_out_the_copies_and_nothing_else(needed, copies, as_flags):
    """The new patterns save the stated size, keep the user's exclusions, and end the warnings."""
    kept = listing(f"config.json:0 {needed}")
    dropped = listing(copies)
    files = kept + dropped + listing("notes.md ignored.json not-allowed.json")
    written = Patterns(("[!n]*", "notes*"), ("*.md", "ignored.json"))
    said = describe(files, written, as_flags=as_flags)
    assert said.isprintable()
    follow = follow_in_command if as_flags else follow_in_artifact
    followed = follow(said, written)
    assert followed.filter(files) == kept
    assert f"save {sum(one.size_bytes for one in dropped) >> 20}.0 MiB" in said
    assert not describe(files, followed)
    assert not describe_left_out(followed, [one.path for one in files])


def test_the_advice_names_the_loaders_that_need_the_omitted_format():
    """Mistral's model cards recommend `--load-format mistral`, which needs the omitted files."""
    said = describe(listing(f"config.json:0 {SHARDS} consolidated.safetensors tf_model.h5"))
    assert "--load-format mistral), TensorFlow, you can keep" in said


@pytest.mark.parametrize(
    "files",
    [
        "",
        "text_encoder/model.safetensors text_encoder_2/model.safetensors vae/pytorch_model.bin",
        "diffusion_pytorch_model.safetensors diffusion_pytorch_model.fp16.safetensors",
        "model.safetensors diffusion_pytorch_model.safetensors",
        "model.safetensors adapter_model.bin vision-lora/adapter_model.safetensors optimizer.pt",
        "adapter_model.safetensors original/model.safetensors",
        "voice.safetensors voice.pt voice.onnx",
        "model.safetensors model.pt model.pth model.bin model.ckpt other.gguf",
        "model.safetensors onnx/vocoder.onnx original/codec.pth",
        "own/model.safetensors own/pytorch_model.bin",
        "model.safetensors pytorch_model.bin:25",
        f"{SHARDS} consolidated.safetensors params.json:0 tekken.json:0",
        "model.safetensors mmproj-f16.gguf",
        "m-Q4_0.gguf mmproj-m-f16.gguf mmproj-m-Q8_0.gguf m-lora-f16.gguf",
        "high/m-Q4_0.gguf low/m-Q4_0.gguf",
        "m-Q4_0.gguf lora/m-f16.gguf:2",
        "m-Q4_0.gguf m-Q4_0_lora.gguf:2",
        "m_Q8_0_high.gguf m_Q8_0_low.gguf",
        "m.Q4_0.gguf.part1of2 m.Q4_0.gguf.part2of2 m.Q8_0.gguf.part1of2 m.Q8_0.gguf.part2of2",
        f"{SHARDS} model.safetensors",
        "onnx/encoder_model.onnx onnx/decoder_model.onnx",
    ],
)
def test_uncertain_duplicates_cause_no_warning(files):
    """Files that only look like copies of the weights, or that may be needed, cause no warning."""
    assert not describe(listing(f"config.json:0 {files}"))


@pytest.mark.parametrize(
    "incomplete", [f"model-00001-of-00002.safetensors {INDEX}", SHARDS.removesuffix(INDEX)]
)
def test_the_only_complete_weights_are_not_left_out(incomplete):
    """The PyTorch weights are not called a duplicate if the safetensors lack a shard or index."""
    said = describe(listing(f"config.json:0 pytorch_model.bin {incomplete}")) or ""
    assert "pytorch_model" not in said
    assert ("may lack" in said) == (INDEX in incomplete)


def test_long_advice_is_not_cut_in_the_middle():
    """A warning that would be too long suggests fewer --ignore flags instead of being truncated."""
    names = "config.json:0", "model.safetensors", "pytorch_model.bin", "training_args.bin:0"
    paths = (f"{'run' * 12}/checkpoint-{step}/{name}" for step in range(16) for name in names)
    said = describe(listing(" ".join(paths)), as_flags=True)
    assert one_line(said) == said
    assert f"save {said.count('--ignore=')}00.0 MiB" in said
