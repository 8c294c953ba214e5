"""The engine against the emulated hubs, with their redirects and real TCP resets."""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from emulator.hubs import HuggingFaceHub, HuggingFaceQuirks, ModelScopeHub, ModelScopeQuirks, Reset
from gpustack_delivery.api_types.patterns import FileSelection
from gpustack_delivery.download import locations
from gpustack_delivery.sources.huggingface import HuggingFace
from gpustack_delivery.sources.modelscope import ModelScope
from tests.unit.download.harness import SEGMENT, EngineHarness, entry, pattern

FILES = {
    "config.json": b'{"model_type": "tiny"}',
    "tokenizer.json": b"[" + b"1, " * SEGMENT + b"1]",
    "empty.txt": b"",
    "weights/model #1.safetensors": pattern(SEGMENT * 6 + 11),
    "weights/é 🤖%41.safetensors": pattern(SEGMENT * 2, 1),
}
BEHIND_A_CACHE = HuggingFaceQuirks(resolve_cache=True, compresses=True)
NO_REDIRECTS = ModelScopeQuirks(redirects=False)
NO_RANGES = ModelScopeQuirks(redirects=False, ignores_ranges=True)


@pytest.mark.parametrize(
    ("server", "client", "branch"),
    [
        (HuggingFaceHub, HuggingFace, "main"),
        (partial(HuggingFaceHub, quirks=BEHIND_A_CACHE), HuggingFace, "main"),
        (ModelScopeHub, ModelScope, "master"),
        (partial(ModelScopeHub, quirks=NO_REDIRECTS), ModelScope, "master"),
        (partial(ModelScopeHub, quirks=NO_RANGES), ModelScope, "master"),
    ],
)
@pytest.mark.parametrize("small_bytes", [SEGMENT, locations.SMALL_FILE_BYTES])
def test_a_download_survives_connection_resets(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    small_bytes: int,
    server: Callable[..., HuggingFaceHub | ModelScopeHub],
    client: type[HuggingFace | ModelScope],
    branch: str,
) -> None:
    monkeypatch.setattr(locations, "SMALL_FILE_BYTES", small_bytes)
    with closing(EngineHarness(tmp_path, "")) as engine, server(clock=engine.clock) as hub:
        hub.add_repository("org/model", FILES)
        api = client(hub.url, engine.http)
        commit = api.resolve("org/model", branch, None)
        engine.url_of = partial(api.file_url, "org/model", commit)
        targets = api.list_tree("org/model", commit, None, FileSelection())
        rule = hub.faults.add(Reset(offset=SEGMENT * 3 + 7), path="*#1.safetensors", times=2)
        engine.fetch(*targets)
    assert rule.hits
    assert not [seen for seen in hub.requests.entries() if seen.status >= 400]
    assert {path: engine.content(path) for path in FILES} == FILES


def test_a_large_file_costs_one_request_to_the_hub(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hub is asked once for the file's CDN URL, which is reused after a connection breaks."""
    monkeypatch.setattr(locations, "SMALL_FILE_BYTES", SEGMENT)
    content = pattern(SEGMENT * 20)
    with HuggingFaceHub() as hub:
        hub.add_repository("org/model", {"model.bin": content})
        rule = hub.faults.add(Reset(offset=SEGMENT * 3 + 7), times=1)
        with closing(EngineHarness(tmp_path, f"{hub.url}/org/model/resolve/main")) as engine:
            running = engine.start(entry("model.bin", content))
            assert running.outcome(step_seconds=0.01) is None
    assert rule.hits
    assert [seen.range for seen in hub.requests.entries(host="hub")] == [""]
