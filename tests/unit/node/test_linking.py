"""Files of published trees are linked once the hub proves access, and downloaded otherwise."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.errors import AttemptFault, FailureReason
from gpustack_delivery.node import verifying
from gpustack_delivery.redaction import Token
from spec_tests.waiting import eventually
from tests.unit.node.stage import Stage

WEIGHTS = bytes(range(256)) * 40
FIRST = {"config.json": b"{}", "w/model.bin": WEIGHTS, "w/other.bin": WEIGHTS[::-1]}
SECOND = FIRST | {"config.json": b'{"v": 2}'}


@pytest.fixture
def first(stage: Stage) -> str:
    """Publish the first revision; return its digest."""
    digest = stage.artifact(files=FIRST)
    stage.start()
    stage.mounted(digest)
    stage.hub.fetched.clear()
    return digest


def second_revision(stage: Stage, files: dict[str, bytes] = SECOND) -> str:
    """Publish another revision for another team; return its digest."""
    digest = stage.artifact("next", "team-b", repository="org/next", files=files)
    stage.mounted(digest, "u2", namespace="team-b", name="next", token="theirs")
    return digest


def contents(tree: Path) -> dict[str, bytes]:
    """Return every file below a tree."""
    return {str(p.relative_to(tree)): p.read_bytes() for p in tree.rglob("*") if p.is_file()}


def test_only_what_changed_is_downloaded_and_stored(stage: Stage, first: str) -> None:
    """The hub is asked by the new artifact's own credential, and each byte is stored once."""
    second = second_revision(stage)
    assert stage.hub.fetched == ["config.json"]
    assert sorted(stage.hub.sampled) == [
        ("w/model.bin", Token("theirs")),
        ("w/other.bin", Token("theirs")),
    ]
    assert contents(stage.tree(second)) == SECOND
    assert contents(stage.tree(first)) == FIRST
    for path in ("w/model.bin", "w/other.bin"):
        facts = (stage.tree(second) / path).stat()
        assert facts.st_ino == (stage.tree(first) / path).stat().st_ino
        assert facts.st_mode & 0o777 == 0o444
    stored = 2 * len(WEIGHTS) + len(b"{}") + len(b'{"v": 2}')
    eventually(lambda: stage.status()["capacity"]["storedBytes"] == stored, "shared bytes once")
    assert stage.model(second)["sizeBytes"] == sum(map(len, SECOND.values()))


def test_removing_one_tree_frees_what_it_had_alone(stage: Stage, first: str) -> None:
    """The other tree stays whole, and the metric counts what became free."""
    second = second_revision(stage)
    stage.unpublish("u1")
    stage.clock.advance(700)
    stage.disk.used_bytes = 900_000_000
    stage.advance_until(lambda: not stage.tree(first).exists(), "the first tree is collected")
    removed = "gpustack_model_manager_gc_removed_bytes_total"
    eventually(lambda: stage.metric(removed) == len(b"{}"), "the bytes that became free")
    assert contents(stage.tree(second)) == SECOND
    assert main(["verify", "--cache-root", str(stage.cache)]) == 0


@pytest.mark.parametrize("reason", [FailureReason.ACCESS_DENIED, FailureReason.SOURCE_UNAVAILABLE])
def test_a_file_that_the_hub_does_not_send_is_not_linked(
    stage: Stage, first: str, reason: FailureReason
) -> None:
    """Its listing alone gives nobody a file."""
    stage.hub.sample_fault = AttemptFault(reason, "HTTP 403")
    second = second_revision(stage)
    assert sorted(stage.hub.fetched) == sorted(SECOND)
    assert not shared(stage.tree(first), stage.tree(second))


def test_a_hub_that_sends_something_else_proves_nothing(stage: Stage, first: str) -> None:
    """A hub that lists a digest without having its content fails the download's hash check."""
    digest = stage.artifact("next", "team-b", repository="org/next", files=SECOND)
    stage.hub.sample = lambda *_: b"\0" * 4096  # type: ignore[method-assign]
    stage.stop()
    stage.start()
    stage.mounted(digest, "u2", namespace="team-b", name="next")
    assert sorted(stage.hub.fetched) == sorted(SECOND)
    assert not shared(stage.tree(first), stage.tree(digest))


def test_damage_does_not_spread(stage: Stage, first: str) -> None:
    """A changed byte in the old tree: the new one gets the file anew, and so does the old one."""
    stage.unpublish("u1")
    damaged = stage.tree(first) / "w/model.bin"
    damaged.chmod(0o644)
    damaged.write_bytes(b"\xff" * 10 + WEIGHTS[10:])
    damaged.chmod(0o444)
    stage.hub.sample = lambda target, span, *_: damaged.read_bytes()[slice(*span)]  # type: ignore
    stage.stop()
    stage.start()
    second = second_revision(stage)
    assert contents(stage.tree(second)) == SECOND
    assert "w/model.bin" in stage.hub.fetched
    assert not stage.tree(first).exists()
    stage.mounted(first)
    assert contents(stage.tree(first)) == FIRST


def test_a_duplicate_file_is_linked_twice(stage: Stage, first: str) -> None:
    """One proof is enough for one content."""
    files = SECOND | {"copy/model.bin": WEIGHTS}
    second = second_revision(stage, files)
    assert stage.hub.fetched == ["config.json"]
    assert len(stage.hub.sampled) == 2
    assert contents(stage.tree(second)) == files
    assert (stage.tree(second) / "copy/model.bin").stat().st_nlink == 3


def test_a_filesystem_without_another_link_costs_a_download(
    stage: Stage, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hard links per file are limited, and some filesystems have none."""

    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EMLINK, os.strerror(errno.EMLINK))

    monkeypatch.setattr(os, "link", refuse)
    second = second_revision(stage)
    assert contents(stage.tree(second)) == SECOND
    assert sorted(stage.hub.fetched) == sorted(SECOND)


def interrupted(stage: Stage) -> str:
    """Stop the plugin while the changed file is on its way; return the digest."""
    stage.hub.gate.clear()
    digest = stage.artifact("next", "team-b", repository="org/next", files=SECOND)
    stage.publish(digest, "u2", namespace="team-b", name="next")
    eventually(lambda: stage.hub.fetching, "the download has begun")
    stage.stop()
    stage.hub.gate.set()
    return digest


def test_links_outlive_a_restart_and_the_tree_they_came_from(stage: Stage, first: str) -> None:
    """They are neither proven nor hashed again, and no byte of them is downloaded."""
    stage.unpublish("u1")
    digest = interrupted(stage)
    (stage.tree(first).parent / "marker").unlink()  # as if it had been collected
    sampled = list(stage.hub.sampled)
    stage.start()
    stage.mounted(digest, "u2", namespace="team-b", name="next")
    assert (stage.hub.sampled, stage.hub.fetched) == (sampled, ["config.json"])
    assert contents(stage.tree(digest)) == SECOND


def test_nothing_of_an_unfinished_tree_is_a_published_file(stage: Stage, first: str) -> None:
    """Files that a download writes have one link, so no version can change a published tree."""
    interrupted(stage)
    partial = stage.cache / "partial"
    written = [p for p in partial.glob("*/*/tree/**/*") if p.is_file()]
    assert written
    assert all(p.stat().st_nlink == 1 for p in written)
    assert len(list(partial.glob("*/*/state/*.link"))) == 2


def test_verify_reads_shared_files_once(
    stage: Stage,
    first: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each tree has all of its files in the sums, and damage in one is named for every tree."""
    second = second_revision(stage)
    compare = Mock(side_effect=verifying.compare)
    monkeypatch.setattr(verifying, "compare", compare)
    assert main(["verify", "--cache-root", str(stage.cache)]) == 0
    assert capsys.readouterr().out.startswith("2 trees, 6 files, ")
    assert compare.call_count == 4
    shared_file = stage.tree(first) / "w/model.bin"
    shared_file.chmod(0o644)
    with shared_file.open("r+b") as file:
        file.write(b"\xff")
    shared_file.chmod(0o444)
    assert main(["verify", "--cache-root", str(stage.cache)]) == 1
    out = capsys.readouterr().out
    assert all(f"{digest}: 'w/model.bin': its content" in out for digest in (first, second))


def shared(one: Path, other: Path) -> set[int]:
    """Return the inodes that stand in both trees."""
    inodes: Callable[[Path], set[int]] = lambda tree: {  # noqa: E731
        p.stat().st_ino for p in tree.rglob("*") if p.is_file()
    }
    return inodes(one) & inodes(other)
