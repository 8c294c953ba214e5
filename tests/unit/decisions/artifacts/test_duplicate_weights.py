"""Which weights count as copies, and whether the suggested patterns leave out just those."""

from __future__ import annotations

import json

import pytest

from gpustack_delivery.decisions.artifacts.duplicate_weights import describe_duplicates
from gpustack_delivery.decisions.artifacts.needed_files import describe_patterns
from gpustack_delivery.terminal import one_line
from gpustack_delivery.vocabulary.manifest import ManifestEntry
from gpustack_delivery.vocabulary.patterns import Patterns

SHARDS = "model-00001-of-00002.safetensors model-00002-of-00002.safetensors"


def listing(text):
    """Read words of the form PATH or PATH:MIB; the default size is 100 MiB."""
    words = (word.partition(":") for word in text.split())
    return tuple(
        ManifestEntry(path, int(size or 100) << 20, f"sha256:{0:064}") for path, _, size in words
    )


@pytest.mark.parametrize(
    ("needed", "copies"),
    [
        ("model.safetensors", "pytorch_model.bin tf_model.h5 flax_model.msgpack rust_model.ot"),
        ("model.safetensors", "onnx/model.onnx onnx/config.json:1 openvino/openvino_model.bin"),
        ("model.safetensors", "model.onnx:1 model.onnx_data gemma.gguf"),
        ("pytorch_model.bin", "tf_model.h5 openvino_model.bin openvino_model.xml:1"),
        (f"{SHARDS} params.json:0", "consolidated.safetensors"),
        ("unet/diffusion_pytorch_model.safetensors", "unet/model.onnx unet/openvino_model.bin"),
        (SHARDS, "consolidated.00.pth consolidated.01.pth"),
        (SHARDS, "original/model.safetensors metal/model.bin"),
        (f"{SHARDS} mm_projector.bin", "pytorch_model-1-of-2.bin pytorch_model-2-of-2.bin"),
        ("model.safetensors 2_Dense/pytorch_model.bin", "pytorch_model.bin"),
        ("[a]/model.safetensors a/pytorch_model.bin", "[a]/pytorch_model.bin"),
        ("m-Q4_K_M.gguf:40 mmproj-F16.gguf LICENSE:0", "m-UD-IQ2_M.gguf:20 BF16/m-BF16.gguf"),
        ("m-Q4_0_4_8.gguf:40", "m-IQ2_XXS.gguf:20 m-IQ4_NL.gguf:50 m-Q8_K_XL/m-Q8_K_XL.gguf"),
        (f"{SHARDS} model-00001-of-00001.safetensors", "pytorch_model.bin"),
        ("model.safetensors", "pytorch_model.safetensors"),
        ("pytorch_model.bin", "pytorch_model.safetensors"),
    ],
)
def test_the_patterns_leave_out_the_copies_and_nothing_else(needed, copies):
    """They save what the warning says, and cause no further warning."""
    kept, dropped = listing(f"config.json:0 {needed}"), listing(copies)
    said, _, found = describe_duplicates(kept + dropped).partition("Patterns: ")
    patterns = Patterns(**{said.split()[-1]: tuple(json.loads(found))})
    assert patterns.filter(kept + dropped) == kept
    assert f"save {sum(one.size_bytes for one in dropped) >> 20}.0 MiB" in said
    assert not describe_duplicates(kept)
    assert not describe_patterns(patterns, [one.path for one in kept + dropped])


@pytest.mark.parametrize(
    "files",
    [
        "",
        "text_encoder/model.safetensors text_encoder_2/model.safetensors vae/pytorch_model.bin",
        "unet/diffusion_pytorch_model.safetensors unet/diffusion_pytorch_model.fp16.safetensors",
        "model.safetensors diffusion_pytorch_model.safetensors",
        "model.safetensors adapter_model.bin vision-lora/adapter_model.safetensors optimizer.pt",
        "adapter_model.safetensors original/model.safetensors",
        "model.safetensors pytorch_model.bin:2",
        "model.safetensors mmproj-f16.gguf",
        "m-Q4_0.gguf mmproj-m-f16.gguf mmproj-m-Q8_0.gguf m-lora-f16.gguf",
        "high/m-Q4_0.gguf low/m-Q4_0.gguf",
        "m-Q4_0.gguf lora/m-f16.gguf:2",
        "m-Q4_0.gguf m-Q4_0_lora.gguf:2",
        "m_Q8_0_high.gguf m_Q8_0_low.gguf",
        f"{SHARDS} model.safetensors",
        "onnx/encoder_model.onnx onnx/decoder_model.onnx",
        "model-00001-of-00002.safetensors pytorch_model.bin",
    ],
)
def test_different_weights_are_not_copies(files):
    """Pipelines, adapters, heads and projectors are not, and neither is an incomplete series."""
    assert not describe_duplicates(listing(files))


def test_long_advice_is_not_cut_in_the_middle():
    """A cut could remove a quote, so the advice names fewer copies instead."""
    names = "model.safetensors", "pytorch_model.bin", "training_args.bin:0"
    paths = (f"{'run' * 12}/checkpoint-{step}/{name}" for step in range(16) for name in names)
    said = describe_duplicates(listing(" ".join(paths)), as_flags=True)
    assert one_line(said) == said
    assert f"save {said.count('--ignore=')}00.0 MiB" in said
