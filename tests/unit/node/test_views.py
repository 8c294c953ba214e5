"""The Hugging Face cache layout: its client finds the model, and the tree is unchanged."""

from __future__ import annotations

from pathlib import Path

import pytest
from huggingface_hub import hf_hub_download, snapshot_download
from huggingface_hub.errors import LocalEntryNotFoundError

from gpustack_delivery.__main__ import main
from gpustack_delivery.vocabulary.resources import MODEL_ARTIFACTS
from spec_tests.waiting import eventually
from tests.unit.node.stage import COMMIT, FILES, Stage


def mount_source(stage: Stage, pod: str = "u1") -> Path:
    """Return the directory that a Pod's mount shows."""
    (mount,) = [m for m in stage.mounts.table() if m.target == stage.target(pod)]
    assert mount.read_only
    return Path(mount.root)


def mount(stage: Stage, digest: str, pod: str = "u1") -> Path:
    """Mount an artifact in the hub cache's layout; return what the mount shows."""
    stage.mounted(digest, pod, layout="HuggingFaceCache")
    return mount_source(stage, pod)


def test_the_hubs_client_finds_a_model_by_its_name(stage: Stage) -> None:
    """Offline, by default revision and by commit; a revision that is not there stays unknown."""
    digest = stage.artifact(files=FILES)
    stage.start()
    cache = mount(stage, digest)
    for revision in (None, COMMIT):
        folder = snapshot_download(
            "org/name", revision=revision, cache_dir=cache, local_files_only=True
        )
        found = {str(p.relative_to(folder)): p for p in Path(folder).rglob("*") if p.is_file()}
        assert {path: file.read_bytes() for path, file in found.items()} == FILES
    one = hf_hub_download("org/name", "config.json", cache_dir=cache, local_files_only=True)
    assert Path(one).read_bytes() == FILES["config.json"]
    with pytest.raises(LocalEntryNotFoundError):
        snapshot_download("org/name", revision="v2", cache_dir=cache, local_files_only=True)


def test_the_tree_stays_and_takes_no_more_room(stage: Stage) -> None:
    """Both layouts at once show the same files, whole by `verify` and counted once."""
    digest = stage.artifact(files=FILES)
    stage.start()
    stage.mounted(digest)
    before = sorted(p.relative_to(stage.tree(digest)) for p in stage.tree(digest).rglob("*"))
    cache = mount(stage, digest, "u2")
    assert mount(stage, digest, "u3") == cache
    weights = next(cache.rglob("model.bin"))
    assert weights.stat().st_ino == (stage.tree(digest) / "weights/model.bin").stat().st_ino
    after = sorted(p.relative_to(stage.tree(digest)) for p in stage.tree(digest).rglob("*"))
    assert after == before
    assert main(["verify", "--cache-root", str(stage.cache)]) == 0
    stored = sum(map(len, FILES.values()))
    stage.advance_until(lambda: stage.status()["capacity"]["storedBytes"] == stored, "counted once")


def test_a_mounted_view_keeps_its_tree_across_a_restart_and_is_removed_with_it(
    stage: Stage,
) -> None:
    """The mount's own root names the digest; when no Pod mounts it, nothing of it is left."""
    digest = stage.artifact(files=FILES)
    stage.start()
    mount(stage, digest)
    stage.stop()
    for record in (stage.cache / "ledger/refs").iterdir():
        record.unlink()
    stage.start()
    stage.disk.used_bytes = 900_000_000
    stage.clock.advance(700)
    stage.advance_until(
        lambda: stage.condition("CapacityLow").get("status") == "True", "a collection"
    )
    assert stage.tree(digest).exists()
    stage.unpublish()
    stage.clock.advance(700)
    stage.advance_until(lambda: not stage.tree(digest).exists(), "the tree is collected")
    eventually(lambda: not list((stage.cache / "trash").iterdir()), "the trash is empty")
    assert not list(stage.cache.rglob("model.bin"))


def test_a_view_that_somebody_changed_is_made_anew(stage: Stage) -> None:
    """The Pod that mounts the changed one keeps it."""
    digest = stage.artifact(files=FILES)
    stage.start()
    cache = mount(stage, digest)
    config = next(cache.rglob("config.json"))
    config.parent.chmod(0o755)
    config.unlink()
    mount(stage, digest, "u2")
    assert next(mount_source(stage, "u2").rglob("config.json")).read_bytes() == FILES["config.json"]
    assert len(list((stage.tree(digest).parent / "views").iterdir())) == 2


def test_only_known_layouts_are_mounted(stage: Stage) -> None:
    """An unknown layout is refused, and the message lists the valid ones."""
    digest = stage.artifact(files=FILES)
    stage.start()
    code, message = stage.publish(digest, layout="huggingface")
    assert code == "PERMISSION_DENIED"
    assert "Files or HuggingFaceCache" in message
    stage.mounted(digest, layout="Files")
    assert mount_source(stage) == stage.tree(digest)


@pytest.mark.parametrize(
    "revision", ["v1.0", "refs/pr/1", "../../../../out", "main", "main/v1", "a" * 3000]
)
def test_a_revision_is_found_by_its_name_and_leads_nowhere_else(
    stage: Stage, revision: str
) -> None:
    """A revision that cannot be a file under `refs/` is found only as `main`."""
    digest = stage.artifact(files=FILES)
    body = stage.kube.get(MODEL_ARTIFACTS, "qwen", "team-a")
    source = {"repository": "org/name", "revision": revision}
    stage.kube.put(MODEL_ARTIFACTS, body | {"spec": {"source": {"huggingFace": source}}})
    stage.start()
    cache = mount(stage, digest)
    references = {
        str(p.relative_to(cache / "models--org--name/refs"))
        for p in (cache / "models--org--name/refs").rglob("*")
        if p.is_file()
    }
    plain = revision in {"v1.0", "refs/pr/1", "main"}
    assert references == ({"main", revision} if plain else {"main"})
    assert not list(stage.cache.rglob("out"))
