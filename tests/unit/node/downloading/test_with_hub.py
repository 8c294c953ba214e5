"""The engine against the emulated hubs, with their redirects and real TCP resets."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from emulator.hubs import HuggingFaceHub, ModelScopeHub, Reset
from gpustack_delivery.adapters.huggingface import HuggingFace
from gpustack_delivery.adapters.modelscope import ModelScope
from gpustack_delivery.node.downloading import TargetFile
from tests.unit.node.downloading.harness import SEGMENT, EngineHarness, pattern

FILES = {
    "config.json": b'{"model_type": "tiny"}',
    "empty.txt": b"",
    "weights/model #1.safetensors": pattern(SEGMENT * 6 + 11),
    "weights/é 🤖%41.safetensors": pattern(SEGMENT * 2, 1),
}


@pytest.mark.parametrize(
    ("server", "client", "branch"),
    [(HuggingFaceHub, HuggingFace, "main"), (ModelScopeHub, ModelScope, "master")],
)
def test_a_download_survives_connection_resets(
    tmp_path: Path,
    server: type[HuggingFaceHub | ModelScopeHub],
    client: type[HuggingFace | ModelScope],
    branch: str,
) -> None:
    """Files with names that need escaping arrive, although a body is reset midway."""
    with closing(EngineHarness(tmp_path, "")) as engine, server(clock=engine.clock) as hub:
        hub.add_repository("org/model", FILES)
        api = client(hub.url, engine.http)
        commit = api.resolve("org/model", branch, None)
        targets = [
            TargetFile(
                entry, api.file_url("org/model", commit, entry.path), engine.tree / entry.path
            )
            for entry in api.list_tree("org/model", commit, None)
        ]
        rule = hub.faults.add(Reset(offset=SEGMENT * 3 + 7), path="*#1.safetensors", times=2)
        engine.fetch(*targets)
    assert rule.hits
    assert {path: engine.content(path) for path in FILES} == FILES
