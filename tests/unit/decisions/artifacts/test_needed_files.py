"""What patterns leave out that the kept weights need."""

from __future__ import annotations

import re

import pytest

from gpustack_delivery.decisions.artifacts.needed_files import describe_patterns
from gpustack_delivery.vocabulary.patterns import Patterns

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
    """A second format, a slow tokenizer beside a fast one, and a GGUF file alone need nothing."""
    assert re.findall(r'"([^"]+)"', describe_patterns(Patterns(allow, ignore), PATHS)) == named
