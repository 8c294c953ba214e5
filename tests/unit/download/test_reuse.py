"""A file that another tree has is hard-linked once the hub proves access, or else downloaded."""

import os
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.errors import AttemptError, FailureReason, HostError
from gpustack_delivery.redaction import Token
from gpustack_delivery.store import ingest
from gpustack_delivery.store.checks import comparing, tree_check
from gpustack_delivery.store.trees import Trees
from spec_tests.waiting import eventually
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import NodeHarness, read_files

WEIGHTS = bytes(range(256)) * 40
FIRST = {"config.json": b"{}", "w/model.bin": WEIGHTS, "w/other.bin": WEIGHTS[::-1]}
SECOND = FIRST | {"config.json": b'{"v": 2}'}


@pytest.fixture
def first(node: NodeHarness) -> str:
    """Download and mount a model's first revision on the node; return its digest."""
    digest = node.start_with_mount(FIRST)
    node.hub.fetched.clear()
    return digest


def second_revision(node: NodeHarness, files: dict[str, bytes] = SECOND) -> str:
    """Download and mount another revision for team-b; return its digest."""
    digest = node.add_artifact("next", "team-b", repository="org/next", files=files, secret="hub")
    node.mount(digest, "u2", namespace="team-b", name="next", token="theirs")
    return digest


def test_only_what_changed_is_downloaded_and_stored(node: NodeHarness, first: str) -> None:
    second = second_revision(node)
    assert node.hub.fetched == ["config.json"]
    assert sorted(node.hub.sampled) == [
        ("w/model.bin", Token("theirs")),
        ("w/other.bin", Token("theirs")),
    ]
    assert read_files(node.tree(second)) == SECOND
    assert read_files(node.tree(first)) == FIRST
    for path in ("w/model.bin", "w/other.bin"):
        info = (node.tree(second) / path).stat()
        assert info.st_ino == (node.tree(first) / path).stat().st_ino
        assert info.st_mode & 0o777 == 0o644
    stored = 2 * len(WEIGHTS) + len(b"{}") + len(b'{"v": 2}')
    eventually(lambda: node.status()["capacity"]["storedBytes"] == stored, "shared bytes once")
    assert node.model(second)["sizeBytes"] == sum(map(len, SECOND.values()))


def test_removing_a_tree_frees_only_its_unshared_files(node: NodeHarness, first: str) -> None:
    second = second_revision(node)
    node.unpublish("u1")
    node.clock.advance(700)
    node.disk.used_bytes = 900_000_000
    node.advance_until(lambda: not node.tree(first).exists(), "the first tree is collected")
    removed = "gpustack_model_manager_gc_removed_bytes_total"
    eventually(lambda: node.metric(removed) == len(b"{}"), "the bytes that became free")
    assert read_files(node.tree(second)) == SECOND
    assert main(["verify", "--cache-root", str(node.cache)]) == 0


@pytest.mark.parametrize("reason", [FailureReason.ACCESS_DENIED, FailureReason.SOURCE_UNAVAILABLE])
def test_a_file_that_the_hub_does_not_send_is_not_linked(
    node: NodeHarness, first: str, reason: FailureReason
) -> None:
    """A cached file is not reused for another model if the hub refuses to send a sample of it.

    Access to the listing is not access to the files.
    """
    node.hub.sample_fault = AttemptError(reason, "HTTP 403")
    second = second_revision(node)
    assert sorted(node.hub.fetched) == sorted(SECOND)
    assert not shared_inodes(node.tree(first), node.tree(second))


def test_a_file_whose_sample_differs_is_not_linked(node: NodeHarness, first: str) -> None:
    """A cached file is not reused if a few bytes fetched from the hub differ from it.

    Otherwise a hub could obtain any cached file by listing its digest.
    """
    node.hub.sample = lambda *_: bytes(4096)  # type: ignore[method-assign]
    digest = second_revision(node)
    assert sorted(node.hub.fetched) == sorted(SECOND)
    assert not shared_inodes(node.tree(first), node.tree(digest))


def test_hashing_a_local_file_counts_as_progress(
    node: NodeHarness, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The progress in a mount call's message includes cached files that are hashed for reuse.

    Hashing a large model takes minutes, and waiting calls need an estimate.
    """
    hashed = threading.Event()
    go_on = threading.Event()

    def compare_and_block(*arguments, **_):
        damage = comparing.compare(*arguments)
        hashed.set()
        go_on.wait(20)
        return damage

    monkeypatch.setattr(ingest, "compare", compare_and_block)
    digest = node.add_artifact("next", repository="org/next", files={"same.bin": WEIGHTS})
    node.publish(digest, "u2", name="next")
    assert hashed.wait(20)
    _, message = node.publish(digest, "u2", name="next")
    go_on.set()
    assert "10.0 KiB of 10.0 KiB" in message


def test_a_corrupt_file_is_downloaded_again_instead_of_linked(
    node: NodeHarness, first: str
) -> None:
    node.unpublish("u1")
    damaged = b"\xff" * 10 + WEIGHTS[10:]
    (node.tree(first) / "w/model.bin").write_bytes(damaged)
    node.hub.sample = lambda _, start, end: damaged[start:end]  # type: ignore
    second = second_revision(node)
    assert read_files(node.tree(second)) == SECOND
    assert "w/model.bin" in node.hub.fetched
    assert not node.tree(first).exists()
    node.mount(first)
    assert read_files(node.tree(first)) == FIRST


def test_a_duplicate_file_is_linked_twice(node: NodeHarness, first: str) -> None:
    files = SECOND | {"copy/model.bin": WEIGHTS}
    second = second_revision(node, files)
    assert node.hub.fetched == ["config.json"]
    assert len(node.hub.sampled) == 2
    assert read_files(node.tree(second)) == files
    assert (node.tree(second) / "copy/model.bin").stat().st_nlink == 3


def test_a_failure_on_any_thread_fails_the_attempt_after_all_have_ended(
    node: NodeHarness, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for path in ("w/model.bin", "w/other.bin"):
        (node.tree(first) / path).write_bytes(bytes(len(WEIGHTS)))
    node.hub.sample = lambda *_: bytes(4096)  # type: ignore[method-assign]
    monkeypatch.setattr(Trees, "discard_damaged", Mock(side_effect=HostError("no trash")))
    digest = node.add_artifact("next", repository="org/next", files=SECOND)
    eventually(lambda: "no trash" in node.publish(digest, "u2", name="next")[1], "the failure")
    assert not [thread for thread in threading.enumerate() if "/reuse-" in thread.name]


def begin_second_revision(node: NodeHarness) -> str:
    """Start a download that reuses cached weights and blocks on a new file; return its digest."""
    node.hub.gate.clear()
    digest = node.add_artifact("next", "team-b", repository="org/next", files=SECOND)
    node.publish(digest, "u2", namespace="team-b", name="next")
    eventually(lambda: node.hub.fetching, "the download has begun")
    return digest


@pytest.mark.parametrize("killed", [False, True])
def test_an_idle_download_keeps_no_links_to_another_tree(
    node: NodeHarness, first: str, monkeypatch: pytest.MonkeyPatch, *, killed: bool
) -> None:
    """A stopped or killed download drops its hard links to the files of another cached model.

    Otherwise removing that model would free no space.
    """
    digest = begin_second_revision(node)
    weights = node.tree(first) / "w/model.bin"
    if killed:
        monkeypatch.setattr(ingest, "drop_reused", lambda _: None)
    partials = node.plugin._cache.partials
    node.stop()
    assert weights.stat().st_nlink == 1 + killed
    node.hub.sample_fault = AttemptError(FailureReason.ACCESS_DENIED, "HTTP 403")
    partials.discard_orphans({digest})  # as the plugin does when it starts
    assert weights.stat().st_nlink == 1
    node.hub.gate.set()
    node.start()
    node.mount(digest, "u2", namespace="team-b", name="next")
    assert sorted(node.hub.fetched) == sorted(SECOND)


def test_a_file_that_is_found_damaged_during_a_download_is_not_published(
    node: NodeHarness, first: str
) -> None:
    digest = begin_second_revision(node)
    weights = node.tree(first) / "w/model.bin"
    before = weights.stat()
    weights.write_bytes(WEIGHTS[::-1])
    os.utime(weights, ns=(before.st_atime_ns, before.st_mtime_ns))
    node.plugin._cache.trees.discard_damaged(
        node.plugin._cache.trees.marker(first), "as the third revision would"
    )
    node.hub.gate.set()
    node.advance_until(
        lambda: node.publish(digest, "u2", namespace="team-b", name="next")[0] == "OK"
    )
    assert read_files(node.tree(digest)) == SECOND


@pytest.mark.usefixtures("first")
@pytest.mark.parametrize("holds", ["another revision", "a whole partial"])
def test_knowing_a_digest_gives_no_access_to_shared_or_partial_files(
    node: NodeHarness, holds: str
) -> None:
    if holds == "a whole partial":
        node.hub.sample_fault = AttemptError(FailureReason.SOURCE_UNAVAILABLE)
        node.disk.fail_sync = lambda path: path.name == "published"
        digest = node.add_artifact("next", repository="org/next", files=SECOND)
        eventually(lambda: node.publish(digest, "u2", name="next", token="a")[0] == "UNAVAILABLE")
        node.disk.fail_sync = lambda _: False
        node.unpublish("u2")
        assert read_files(next(node.cache.glob("partial/*/*/tree"))) == SECOND
    digest = node.add_granted("named", files=SECOND)
    node.advance_until(lambda: "no node holds" in node.publish(digest, "u3", name="named")[1])
    assert not node.tree(digest).exists()


def test_verify_reads_shared_files_once(
    node: NodeHarness,
    first: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    second = second_revision(node)
    compare = Mock(side_effect=comparing.compare)
    monkeypatch.setattr(tree_check, "compare", compare)
    assert main(["verify", "--cache-root", str(node.cache)]) == 0
    assert capsys.readouterr().out.startswith("2 trees, 6 files, ")
    assert compare.call_count == 4
    shared_file = node.tree(first) / "w/model.bin"
    with shared_file.open("r+b") as file:
        file.write(b"\xff")
    assert main(["verify", "--cache-root", str(node.cache)]) == 1
    out = capsys.readouterr().out
    assert all(f"{digest}: 'w/model.bin': its content" in out for digest in (first, second))


def shared_inodes(one: Path, other: Path) -> set[int]:
    """Return the inodes that both trees have."""
    return {p.stat().st_ino for p in one.rglob("*")} & {p.stat().st_ino for p in other.rglob("*")}


def test_a_damaged_file_invalidates_every_tree_that_links_it(node: NodeHarness, first: str) -> None:
    for number in range(10):
        files = FIRST | {"config.json": b"%d" % number}
        name = f"next-{number}"
        node.mount(node.add_artifact(name, repository=f"org/{name}", files=files), name, name=name)
    trees = node.plugin._cache.trees
    trees.discard_damaged(
        trees.marker(first), "a bad sector", manifest_of(FIRST).by_path["w/model.bin"]
    )
    assert not trees.markers()


def test_other_trees_are_checked_once_for_all_reused_files(
    node: NodeHarness, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before a tree is published, one check for damage covers all the files that it reuses.

    Otherwise every tree of the node would be read once per file.
    """
    doubted = Mock(return_value=False)
    monkeypatch.setattr(Trees, "watch_damage", lambda _: doubted)
    second_revision(node)
    assert doubted.call_count == 1
