"""The unmodified ModelScope SDK can download from the emulated hub."""

import os
import random
import re
import subprocess
import sys
from pathlib import Path

import pytest
from modelscope_hub import HubApi
from modelscope_hub.errors import HubError

from emulator.hubs import ModelScopeHub

FILES = {
    "config.json": b'{"a": 1}',
    "weights/model.safetensors": random.Random(7).randbytes(3_000_000),  # noqa: S311 - no secret
}


@pytest.fixture(autouse=True)
def _isolate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the SDK a cache and settings of its own, and no proxy."""
    for name in list(os.environ):
        if name.upper().startswith("MODELSCOPE_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("MODELSCOPE_CACHE", str(tmp_path / "cache"))


def _downloaded(folder: Path) -> dict[str, bytes]:
    return {
        path.relative_to(folder).as_posix(): path.read_bytes()
        for path in sorted(folder.rglob("*"))
        if path.is_file() and not path.name.startswith(".")
    }


def _download(hub: ModelScopeHub, folder: Path, token: str = "", revision: str = "") -> Path:
    api = HubApi(token=token or None, endpoint=hub.url)
    found = api.download_repo("org/name", "model", local_dir=str(folder), revision=revision or None)
    return Path(str(found))


def test_the_sdk_downloads_a_repository(tmp_path: Path) -> None:
    """All files arrive unchanged, and the weights come from the content host."""
    with ModelScopeHub() as hub:
        hub.add_repository("org/name", FILES)
        assert _downloaded(_download(hub, tmp_path / "model")) == FILES
        assert {entry.host for entry in hub.requests.entries("*safetensors*")} >= {"cdn"}


def test_the_requested_revision_is_downloaded(tmp_path: Path) -> None:
    """A tag leads to its commit after the branch has moved on."""
    with ModelScopeHub() as hub:
        repository = hub.add_repository("org/name", {"config.json": b"1"})
        first = repository.resolve("master")
        assert first is not None
        repository.tag("v1", first.id)
        repository.commit({"config.json": b"2"}, branch="master")
        old = _download(hub, tmp_path / "old", revision="v1")
        assert _downloaded(old) == {"config.json": b"1"}
        assert _downloaded(_download(hub, tmp_path / "new")) == {"config.json": b"2"}


def test_private_repository_needs_a_token(tmp_path: Path) -> None:
    with ModelScopeHub() as hub:
        hub.add_repository("org/name", FILES, private=True, readers=["ann"])
        hub.add_token("ms-ann", "ann")
        with pytest.raises(HubError):
            _download(hub, tmp_path / "nobody")
        assert _downloaded(_download(hub, tmp_path / "ann", token="ms-ann")) == FILES


@pytest.mark.slow
def test_the_sdk_finds_a_mount_where_the_manual_puts_it(tmp_path: Path) -> None:
    """With `local_files_only`, it writes nothing, as it must not in a read-only mount."""
    manual = (Path(__file__).parents[3] / "docs/mounting.md").read_text("utf-8")
    (path,) = re.findall(r"`/(cache/models/Qwen/\S+)`", manual)
    (tmp_path / path).mkdir(parents=True)
    (tmp_path / path / "config.json").write_text("{}")
    before = set((tmp_path / "cache").rglob("*"))
    with ModelScopeHub() as hub:
        # In a process of its own, because the SDK reads MODELSCOPE_CACHE only once.
        program = (
            "from modelscope_hub.compat import snapshot_download as get\n"
            f"print(get('Qwen/Qwen2.5-0.5B-Instruct', endpoint='{hub.url}', local_files_only=True))"
        )
        found = subprocess.check_output([sys.executable, "-c", program], text=True).strip()  # noqa: S603
        assert not hub.requests.entries()
    assert Path(found) == tmp_path / path
    assert set((tmp_path / "cache").rglob("*")) == before
