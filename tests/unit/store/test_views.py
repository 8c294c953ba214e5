"""Views present a tree in the Hugging Face cache layout, without changing the tree."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest
from huggingface_hub import hf_hub_download, snapshot_download
from huggingface_hub.errors import LocalEntryNotFoundError

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS
from gpustack_delivery.api_types.sources import RemoteSource, SourceKind
from gpustack_delivery.store import views
from gpustack_delivery.store.views import HubCacheView, compare_view
from spec_tests.waiting import eventually
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import COMMIT, FILES, NodeHarness, read_files


def mount_source(node: NodeHarness, pod: str = "u1") -> Path:
    """Return the source folder of a Pod's mount."""
    (mount,) = [m for m in node.mounts.table() if m.target == node.target(pod)]
    assert mount.read_only
    return Path(mount.root)


def mount_view(node: NodeHarness, digest: str, pod: str = "u1") -> Path:
    """Mount an artifact in the Hugging Face cache layout; return the mount's source."""
    node.mount(digest, pod, layout="HuggingFaceCache")
    return mount_source(node, pod)


def test_the_hubs_client_finds_a_model_by_its_name(node: NodeHarness) -> None:
    digest = node.add_artifact()
    node.start()
    cache = mount_view(node, digest)
    for revision in (None, COMMIT):
        folder = snapshot_download(
            "org/name", revision=revision, cache_dir=cache, local_files_only=True
        )
        assert read_files(Path(folder)) == FILES
    one = hf_hub_download("org/name", "config.json", cache_dir=cache, local_files_only=True)
    assert Path(one).read_bytes() == FILES["config.json"]
    with pytest.raises(LocalEntryNotFoundError):
        snapshot_download("org/name", revision="v2", cache_dir=cache, local_files_only=True)


def test_a_view_without_a_hub_has_the_commit_that_its_spec_names() -> None:
    """Without a resolved commit, `refs/main` has the spec's commit, or else the digest's start.

    An artifact that resolved to its expected digest has no commit in its status.
    """
    tree = Path("published", "f" * 64, "tree")
    manifest = manifest_of(FILES)
    for revision, commit in ((COMMIT, COMMIT), ("main", "f" * 40)):
        member = {"repository": "org/name", "revision": revision}
        source = RemoteSource.from_wire(SourceKind.HUGGING_FACE, member)
        assert HubCacheView.of(tree, manifest, source, "").references == {"main": commit}


def test_a_view_shares_the_trees_files(node: NodeHarness) -> None:
    """The tree is unchanged, passes `verify`, and its bytes are counted once."""
    digest = node.start_with_mount()
    before = sorted(p.relative_to(node.tree(digest)) for p in node.tree(digest).rglob("*"))
    cache = mount_view(node, digest, "u2")
    assert mount_view(node, digest, "u3") == cache
    weights = next(cache.rglob("model.bin"))
    assert weights.stat().st_ino == (node.tree(digest) / "weights/model.bin").stat().st_ino
    after = sorted(p.relative_to(node.tree(digest)) for p in node.tree(digest).rglob("*"))
    assert after == before
    assert main(["verify", "--cache-root", str(node.cache)]) == 0
    stored = sum(map(len, FILES.values()))
    node.advance_until(lambda: node.status()["capacity"]["storedBytes"] == stored, "counted once")


def test_a_mounted_view_keeps_its_tree_across_a_restart_and_is_removed_with_it(
    node: NodeHarness,
) -> None:
    digest = node.add_artifact()
    node.start()
    mount_view(node, digest)
    node.stop()
    for record in (node.cache / "ledger/refs").iterdir():
        record.unlink()
    node.start()
    node.disk.used_bytes = 900_000_000
    node.clock.advance(700)
    node.advance_until(
        lambda: node.condition("CapacityLow").get("status") == "True", "a collection"
    )
    assert node.tree(digest).exists()
    node.unpublish()
    node.clock.advance(700)
    node.advance_until(lambda: not node.tree(digest).exists(), "the tree is collected")
    eventually(lambda: not list((node.cache / "trash").iterdir()), "the trash is empty")
    assert not node.cache_holds("model.bin")


def test_a_modified_view_is_rebuilt(node: NodeHarness) -> None:
    digest = node.add_artifact()
    node.start()
    cache = mount_view(node, digest)
    config = next(cache.rglob("config.json"))
    config.parent.chmod(0o755)
    config.unlink()
    mount_view(node, digest, "u2")
    assert next(mount_source(node, "u2").rglob("config.json")).read_bytes() == FILES["config.json"]
    assert len(list((node.tree(digest).parent / "views").iterdir())) == 2


@pytest.mark.parametrize("change", ["another commit", "no commit", "symlink"])
def test_a_view_whose_ref_has_changed_is_rebuilt(node: NodeHarness, change: str) -> None:
    """The file `refs/main` decides which snapshot `huggingface_hub` loads."""
    digest = node.add_artifact()
    node.start()
    cache = mount_view(node, digest)
    ref = cache / "models--org--name/refs/main"
    moved = ref.rename(node.root / "moved")
    if change == "symlink":
        ref.symlink_to(moved)
    else:
        text = "d" * 40 if change == "another commit" else ".."
        ref.write_text(text)
    if change == "no commit":
        assert compare_view(cache, manifest_of(FILES)).reason == "its ref names no commit"
    ref = mount_view(node, digest, "u2") / "models--org--name/refs/main"
    assert not ref.is_symlink()
    assert ref.read_text() == COMMIT


def test_an_intact_view_is_never_rebuilt(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = node.add_artifact()
    node.start()
    before = mount_view(node, digest).stat().st_ino
    with monkeypatch.context() as patch:
        patch.setattr(views, "compare_folder", Mock(side_effect=OSError(errno.EIO, "failed")))
        code, message = node.publish(digest, "u2", layout="HuggingFaceCache")
    assert code == "INTERNAL"
    assert "cannot be read: failed" in message
    monkeypatch.setattr("gpustack_delivery.node.csi.mounting.MANY_FILES", 0)
    assert mount_view(node, digest, "u2").stat().st_ino == before


def test_only_known_layouts_are_mounted(node: NodeHarness) -> None:
    """An unknown layout is refused, and the message lists the valid ones."""
    digest = node.add_artifact()
    node.start()
    code, message = node.publish(digest, layout="huggingface")
    assert code == "PERMISSION_DENIED"
    assert "Files or HuggingFaceCache" in message
    node.mount(digest, layout="Files")
    assert mount_source(node) == node.tree(digest)


@pytest.mark.parametrize(
    "revision", ["v1.0", "refs/pr/1", "../../../../out", "main", "main/v1", "a" * 3000]
)
def test_only_safe_revisions_become_refs(node: NodeHarness, revision: str) -> None:
    """A revision that cannot be a file under `refs/` is found only as `main`."""
    digest = node.add_artifact()
    body = node.kube.get(MODEL_ARTIFACTS, "qwen", "team-a")
    source = {"repository": "org/name", "revision": revision}
    node.kube.put(MODEL_ARTIFACTS, body | {"spec": {"source": {"huggingFace": source}}})
    node.start()
    cache = mount_view(node, digest)
    references = set(read_files(cache / "models--org--name/refs"))
    plain = revision in {"v1.0", "refs/pr/1", "main"}
    expected = {"main", revision} if plain else {"main"}
    assert references == expected
    assert not node.cache_holds("out")
