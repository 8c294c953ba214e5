"""Warnings about files that the selected weights need but the patterns exclude."""

import re

import pytest

from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.decisions.artifacts.needed_files import describe_patterns

PATHS = [
    *("README.md", "chat_template.jinja", "config.json", "merges.txt", "modeling_tiny.py"),
    *("model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"),
    *("model.safetensors.index.json", "model.gguf", "onnx/model.onnx", "onnx/model.onnx_data"),
    *("original/config.json", "pytorch_model-00001-of-00001.bin", "pytorch_model.bin.index.json"),
    *("tokenizer.json", "train.py"),
]


@pytest.mark.parametrize(
    ("allow", "ignore", "named"),
    [
        (("*.json", "*.safetensors"), (), ["chat_template.jinja", "modeling_tiny.py"]),
        ((), ("*.bin", "*.index.json"), ["model.safetensors.index.json"]),
        ((), ("*-00002-of-*",), ["model-00002-of-00002.safetensors"]),
        ((), ("tokenizer.json", "*.txt"), ["merges.txt", "tokenizer.json"]),
        ((), ("*_data",), ["onnx/model.onnx_data"]),
        ((), ("*.bin", "*.bin.index.json", "original/", "onnx/", "*.md", "*.txt", "train.py"), []),
        (("*.gguf",), (), []),
        (("tokenizer.json",), (), []),
    ],
)
def test_needed_files_are_named(allow, ignore, named):
    """The warning names each excluded file that the selected weights need.

    It names neither a second weight format nor a slow tokenizer beside a fast one. A GGUF file
    needs no other file here.
    """
    said = describe_patterns(Patterns(allow, ignore), PATHS) or ""
    assert re.findall(r'"([^"]+)"', said) == named


@pytest.mark.parametrize(
    ("kept", "needed", "spare"),
    [
        ("m.safetensors", "generation_config.json processor_config.json", "trainer_state.json"),
        ("m.safetensors", "video_preprocessor_config.json hf_quant_config.json", "ds_config.json"),
        ("m.safetensors", "quantize_config.json config_sentence_transformers.json", "README.md"),
        ("adapter_model.safetensors", "adapter_config.json", "training_args.bin"),
        ("m.safetensors", "spm.model added_tokens.json special_tokens_map.json", "a.png"),
        ("m.safetensors", "additional_chat_templates/tool_use.jinja", "docs/a.jinja"),
        ("m.safetensors", "additional_chat_templates/ 1_Pooling/", "onnx/"),
        ("m.safetensors", "modeling_x.py rotary.py video_processing_x.py", "convert.py"),
        ("consolidated.safetensors", "params.json tekken.json tokenizer.model.v3", "a.py"),
        ("consolidated.pth config.json tokenizer.json", "params.json tekken.json", ""),
        ("model.safetensors config.json tokenizer.json", "", "params.json tekken.json"),
        ("model.safetensors config.json", "tekken.json", "params.json"),
        ("consolidated.00.pth", "consolidated.01.pth params.json", "checklist.chk"),
        ("m.safetensors", "colbert_linear.pt sparse_linear.pt spk_dict.pt", "optimizer.pt"),
        ("m.safetensors", "mm_projector.bin non_lora_trainables.bin", "pytorch_model.bin"),
        ("m.safetensors", "ice_text.model dict.txt", "requirements.txt"),
        ("model.onnx", "am.mvn tokens.json tokens.txt seg_dict model.onnx.json", "a.wav"),
        ("rank0.engine", "rank1.engine config.json", "build.log"),
        ("model.bin", "vocabulary.txt shared_vocabulary.json source.spm", "notes.txt"),
        ("q4-00001-of-00002.gguf", "q4-00002-of-00002.gguf", "q8-00001-of-00002.gguf config.json"),
        ("q4.gguf", "mmproj-f16.gguf", "q8.gguf"),
        ("q4.gguf mmproj-f16.gguf", "", "mmproj-f32.gguf"),
        ("o/a.onnx", "o/a.onnx_data_1 o/a.onnx.data o/genai_config.json", "o/b.onnx_data"),
        ("openvino_model.xml", "openvino_model.bin", "pytorch_model.bin"),
        ("1/saved_model.pb", "1/variables/variables.index", "2/variables/variables.index"),
        ("m.safetensors", "modules.json 1_Pooling/config.json 2_Dense/model.bin", "onnx/a.onnx"),
        ("m.safetensors 2_Dense/m.safetensors", "", "2_Dense/pytorch_model.bin"),
        ("unet/m.safetensors", "model_index.json vae/ scheduler/scheduler_config.json", "a.ckpt"),
        ("unet/m.safetensors", "tokenizer_2/merges.txt text_encoder/model.bin", "unet/model.bin"),
        ("all.safetensors", "", "vae/ scheduler/scheduler_config.json"),
        ("m.fp16-00001-of-00001.safetensors", "m.safetensors.index.fp16.json", "m.index.json"),
        ("a/1/model.onnx b/config.pbtxt", "a/config.pbtxt b/1/.keep", "a/2/model.onnx"),
    ],
)
def test_the_files_that_each_engine_needs_are_named(kept, needed, spare):
    paths = f"{kept} {needed} {spare}".split()
    said = describe_patterns(Patterns(tuple(kept.split())), paths) or ""
    assert re.findall(r'"([^"]+)"', said) == needed.split()


def test_ignoring_the_only_weights_causes_a_warning():
    """The warning names the weights if `*.bin` is ignored in a repository without safetensors."""
    said = describe_patterns(Patterns(ignore=("*.bin",)), ["config.json", "pytorch_model.bin"])
    assert said == 'the patterns leave out all weights: "pytorch_model.bin"'


@pytest.mark.parametrize(("allow", "named"), [(("*.json", "*.bin"), True), (("*.json",), False)])
def test_an_allow_list_that_selects_no_weights_is_reported(allow, named):
    """`*.bin` asks for weights but matches only training_args.bin. `*.json` alone is fine."""
    paths = ["config.json", "training_args.bin", "model.safetensors"]
    said = describe_patterns(Patterns(allow), paths) or ""
    assert ("leave out all weights" in said) is named


@pytest.mark.parametrize("patterns", [Patterns(ignore=("*.safetensors",)), Patterns(("*.pt*",))])
def test_the_state_of_a_trainer_is_not_taken_for_weights(patterns):
    """Patterns that keep optimizer.pt but no model get the warning that they select no weights."""
    state = ["optimizer.pt", "scheduler.pt", "scaler.pt", "last/rng_state_0.pth"]
    said = describe_patterns(patterns, ["config.json", "model.safetensors", *state])
    assert said == 'the patterns leave out all weights: "model.safetensors"'
