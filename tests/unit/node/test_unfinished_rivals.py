"""Unfinished downloads neither wait for each other, nor keep taking each other's bytes."""

import re
import threading
from typing import Any

import pytest

from gpustack_delivery.api_types.wire import optional_time
from gpustack_delivery.decisions.node.room import Room
from gpustack_delivery.errors import AttemptError, FailureReason
from gpustack_delivery.node.collector import Collector
from gpustack_delivery.store.layout import hex_of
from tests.unit.node.harness import NodeHarness
from tests.unit.node.tight_disk import KIB, LAST_FILE, TightDisk


class Halves(TightDisk):
    """A disk with models of 350 KiB, whose second file the hub refuses while they are `broken`."""

    def __init__(self, node: NodeHarness) -> None:
        super().__init__(node)
        self.broken: set[str] = set()
        self.reason = FailureReason.ACCESS_DENIED
        vars(node.hub)["before_read"] = self._fail

    def _fail(self, entry: Any) -> None:
        if entry.path == LAST_FILE and self.node.hub.listed[-1][0][4:] in self.broken:
            raise AttemptError(self.reason)

    def leave_half(self, *names: str) -> None:
        """Let each model's Pod wait beside its first file."""
        for name in names:
            self.add(name, 350, last=170)
            self.broken.add(name)
            assert "AccessDenied" in self.ask(name)
        assert self.halves() >= set(names)

    def halves(self) -> set[str]:
        """Return the models of which an unfinished download has a file."""
        sizes = self.node.plugin._cache.partials.sizes()
        return {name for name, digest in self.digests.items() if sizes.get(digest)}


@pytest.fixture
def disk(node: NodeHarness) -> Halves:
    """Give a running plugin on a disk of 1000 KiB, whose watermarks are 80% and 70%."""
    return Halves(node)


@pytest.mark.parametrize("pinned", ["", "a", "b", "ab"])
def test_one_of_two_that_wait_for_room_is_delivered(disk: Halves, pinned: str) -> None:
    disk.leave_half("a", "b")
    disk.configure(pinned=pinned)
    disk.write_other(300)
    disk.broken.clear()
    disk.advance(60)
    disk.ask("a")
    disk.ask("b")
    disk.advance(10)
    (delivered,) = disk.models()
    assert delivered in (pinned or "ab")
    assert disk.node.hub.fetched.count("weights") == 2
    (other,) = {"a", "b"} - {delivered}
    assert "350.0 KiB more do not fit" in disk.ask(other)


def test_one_of_two_that_begin_at_the_same_moment_is_delivered(
    disk: Halves, monkeypatch: pytest.MonkeyPatch
) -> None:
    both = threading.Barrier(2)
    reserve = Collector.reserve

    def together(*arguments: Any) -> None:
        both.wait(10)
        reserve(*arguments)

    disk.leave_half("a", "b")
    disk.advance(60)
    disk.node.stop()
    disk.write_other(300)
    disk.broken.clear()
    monkeypatch.setattr(Collector, "reserve", together)
    disk.node.start()
    disk.settle()
    assert len(disk.models()) == 1


def test_no_more_is_removed_than_makes_room_and_nothing_in_vain(disk: Halves) -> None:
    disk.leave_half("a", "b", "c")
    disk.advance(600)
    disk.write_other(100)
    disk.add("huge", 750)
    assert disk.ask("huge").endswith("which collection cannot free")  # it promises no start
    assert disk.halves() == {"a", "b", "c"}
    disk.add("new", 300)
    assert disk.ask("new") == ""
    assert len(disk.halves()) == 2


def test_no_download_loses_its_files_if_an_unused_model_soon_makes_the_room(disk: Halves) -> None:
    disk.leave_half("a")
    disk.advance(600)
    disk.add("old", 400)
    disk.use_once("old")
    disk.add("new", 350)
    (until,) = re.findall(r"unused models, which are kept until (\S+),", disk.ask("new"))
    while disk.node.clock.now() < (optional_time(until) or 0) + 10:
        disk.advance(60)
        disk.ask("new")
    assert (disk.models(), disk.halves()) == ({"new"}, {"a"})


def test_an_import_need_not_wait_for_an_unused_model(
    disk: Halves, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.leave_half("a")
    disk.advance(600)
    disk.add("old", 400)
    disk.use_once("old")
    digest = f"sha256:{'a' * 64}"
    monkeypatch.setattr(disk.node.plugin._cache.partials, "is_imported", digest.__eq__)
    assert disk.node.plugin._collector.reserve_import(digest, Room(350 * KIB, 1, 350 * KIB))
    assert (disk.models(), disk.halves()) == ({"old"}, set())


@pytest.mark.parametrize("restart", [False, True])
def test_a_download_whose_source_fails_gives_way_at_the_stated_time(
    disk: Halves, *, restart: bool
) -> None:
    disk.leave_half("a")
    disk.add("new", 700)
    (until,) = re.findall(r"unfinished downloads, which are kept until (\S+)", disk.ask("new"))
    if restart:
        disk.node.stop()
        disk.node.start()
    while disk.node.clock.now() < (optional_time(until) or 0):
        assert disk.ask("a")
        assert until in disk.ask("new")
        disk.advance(200)
    disk.advance(5)
    assert disk.models() == {"new"}


def test_a_download_whose_source_is_no_longer_configured_gives_way(disk: Halves) -> None:
    disk.leave_half("a")
    disk.reason = FailureReason.INVALID_REQUEST
    disk.add("new", 700)
    disk.advance(600)
    disk.ask("a")
    assert disk.node.plugin._cache.digest_records.get(disk.digests["a"]).reason is disk.reason
    assert disk.ask("new") == ""


def test_an_invalid_configuration_of_the_whole_node_costs_no_download_its_files(
    disk: Halves,
) -> None:
    disk.leave_half("a")
    disk.add("new", 700)
    disk.node.configure(generation=99, hub={"caBundleConfigMap": "missing"})
    disk.advance(600)
    assert "InvalidRequest" in disk.ask("a")
    assert disk.node.unpublish("a") == ("OK", "")  # as with a Secret, it does not resume at once
    disk.configure()
    assert "unfinished downloads" in disk.ask("new")


def test_a_pinned_download_gives_way_to_no_unpinned_one(disk: Halves) -> None:
    disk.leave_half("a")
    disk.configure(pinned=["a"])
    disk.advance(3600)
    disk.add("new", 700)
    assert "waits for 180.0 KiB of pinned models" in disk.ask("new")


def test_two_broken_downloads_take_each_others_bytes_ever_more_rarely(disk: Halves) -> None:
    """Each loss doubles the time for which a download keeps its files, from ten minutes on."""
    disk.write_other(300)
    disk.leave_half("a")
    disk.add("b", 350, last=170)
    disk.broken.add("b")
    losses = []
    for _ in range(12):
        disk.advance(3600)
        before = disk.node.hub.fetched.count("weights")
        disk.ask("a")
        disk.ask("b")
        losses.append(disk.node.hub.fetched.count("weights") - before)
    assert sum(losses[:4]) >= 4
    assert sum(losses[-4:]) <= 1


def test_a_look_measures_the_disk_once_however_many_wait(
    disk: Halves, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.write_other(750)
    reads: list[None] = []
    counts = []
    table = disk.node.mounts.table
    monkeypatch.setattr(disk.node.mounts, "table", lambda: (reads.append(None), table())[1])
    for names in ("a", "bcd"):
        for name in names:
            disk.add(name, 100)
            assert hex_of(disk.digests[name])[:12] in disk.ask(name)
        reads.clear()
        disk.node.plugin._reporter.resumer.review_waits_for_room()
        counts.append(len(reads))
    assert counts == [1, 1]
