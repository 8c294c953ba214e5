"""A tight disk: unused models give way in time, and a refused download waits only for room."""

import errno
import json
import re
from pathlib import Path

import pytest

from gpustack_delivery.api_types.wire import format_time
from gpustack_delivery.decisions.node.room import BLOCKED, Holders, Room, Shortage
from gpustack_delivery.errors import KubeError
from gpustack_delivery.node.collector import Collector
from gpustack_delivery.ports import FilesystemUsage
from gpustack_delivery.store.files import disk_error
from gpustack_delivery.store.layout import hex_of
from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness
from tests.unit.node.tight_disk import KIB, TightDisk

GRACE = 600
GIB = 1 << 30


@pytest.fixture
def disk(node: NodeHarness) -> TightDisk:
    """Give a running plugin on a disk of 1000 KiB, whose watermarks are 80% and 70%."""
    return TightDisk(node)


def refused(disk: TightDisk, name: str) -> str:
    """Let a Pod ask for a model until its backoff is eight minutes; return what it is told."""
    for backoff in (60, 120, 240):
        assert "InsufficientCapacity" in disk.ask(name)
        disk.advance(backoff)
    return disk.ask(name)


def make_unremovable(disk: TightDisk, patch: pytest.MonkeyPatch, name: str) -> None:
    """Let every move of a model to the trash fail."""
    rename = Path.rename

    def refuse(path: Path, target: Path) -> Path:
        if path == disk.node.tree(disk.digests[name]).parent:
            raise PermissionError
        return rename(path, target)

    patch.setattr(Path, "rename", refuse)


def test_an_unused_model_gives_way_to_another_writer_within_ten_seconds(disk: TightDisk) -> None:
    disk.leave_unused(a=300, b=300)
    disk.write_other(250)
    disk.advance(10)
    assert disk.models() == {"b"}
    assert not disk.node.model(disk.digests["a"])


def test_pods_that_hold_each_others_room_are_told_so(disk: TightDisk) -> None:
    """Each Pod has two models, and either would fit alone. A running Pod has a third."""
    node = disk.node
    sizes = {"a1": 250, "b1": 250, "running": 50, "a2": 300, "b2": 300}

    def ask(name: str) -> str:
        target = node.target(name[0]).parent.with_name(name) / "mount"
        target.parent.mkdir(exist_ok=True)
        volume = {"volume_id": f"csi-{name}", "target_path": str(target)}
        for _ in range(2):
            _, told = node.publish(disk.digests[name], name[0], name=name, **volume)
            disk.settle()
        return told

    for name, size in sizes.items():
        disk.add(name, size)
        ask(name)
    disk.advance(10)
    for name in ("a2", "b2"):
        assert f"500.0 KiB {BLOCKED}, which are kept until such a Pod is moved" in ask(name)
        assert "50.0 KiB of models that Pods mount" in ask(name)
    for name in ("b1", "b2"):
        target = node.target("b").parent.with_name(name) / "mount"
        assert node.unpublish("b", volume_id=f"csi-{name}", target_path=str(target)) == ("OK", "")
    for _ in range(3):
        assert ask("a2")
        disk.advance(GRACE / 3 + 5)
    assert ask("a2") == ""


def test_a_model_gives_way_when_its_grace_ends(disk: TightDisk) -> None:
    disk.add("a", 600)
    disk.use_once("a")
    disk.write_other(300)
    disk.advance(GRACE - 10)
    assert disk.models() == {"a"}
    disk.advance(20)
    assert disk.models() == set()


def test_models_give_way_while_the_api_server_fails(
    disk: TightDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise KubeError("the API server is away")

    disk.leave_unused(a=300, b=300)
    monkeypatch.setattr(disk.node.kube, "update", fail)
    disk.use_once("b")
    disk.ask("b")
    disk.advance(70)  # the pause between two reports is now a minute
    disk.write_other(250)
    disk.advance(10)
    assert disk.models() == {"b"}


@pytest.mark.parametrize("waiting", [False, True])
def test_a_quiet_node_writes_nothing_while_a_log_grows(disk: TightDisk, *, waiting: bool) -> None:
    disk.leave_unused(a=100)
    disk.write_other(512)
    if waiting:
        disk.add("b", 100)
        disk.add("c", 250)
        disk.ask("b")
        refused(disk, "c")
    disk.advance(10)
    before = disk.node.status(), len(disk.node.disk.synced)
    for _ in range(20):
        disk.node.disk.used_bytes += 100
        disk.advance(5)
    assert (disk.node.status(), len(disk.node.disk.synced)) == before


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("maker", ["gc", "writer", "watermark", "larger disk"])
def test_a_wait_ends_when_there_is_room(disk: TightDisk, maker: str, *, restart: bool) -> None:
    disk.add("old", 300)
    disk.add("new", 300)
    disk.write_other(250)
    disk.ask("old")
    refused(disk, "new")
    disk.leave("old")
    if restart:
        disk.node.stop()
    if maker == "writer":
        disk.write_other(0)
    elif maker == "watermark":
        disk.configure(high=90)
    elif maker == "larger disk":
        disk.node.disk.total_bytes *= 2
    if restart:
        disk.node.start()
    if maker == "gc":
        assert disk.remove("old")
    disk.advance(10)
    assert "new" in disk.models()


def test_a_pod_is_told_what_holds_its_room_and_until_when(disk: TightDisk) -> None:
    disk.add("old", 500)
    disk.add("new", 500)
    disk.ask("old")
    assert "waits for 500.0 KiB of models that Pods mount" in refused(disk, "new")
    disk.configure(pinned=["old"])
    disk.leave("old")
    assert "waits for 500.0 KiB of pinned models" in disk.ask("new")
    disk.configure(pinned=[])
    until = format_time(disk.node.clock.now() + GRACE)
    disk.advance(10)
    told = disk.ask("new")
    assert f"waits for 500.0 KiB of unused models, which are kept until {until}" in told
    assert not re.search(f"team-a|org/|{hex_of(disk.digests['old'])[:8]}", told)
    assert disk.node.model(disk.digests["new"])["message"] in told
    for _ in range(6):
        assert disk.models() == {"old"}
        disk.ask("new")
        disk.advance(GRACE / 6)
    assert disk.models() == {"new"}


def test_a_wait_that_an_earlier_release_recorded_ends_too(disk: TightDisk) -> None:
    disk.add("new", 500)
    disk.write_other(500)
    refused(disk, "new")
    disk.node.stop()
    (path,) = disk.node.cache.glob(f"ledger/*/{hex_of(disk.digests['new'])}.json")
    record = json.loads(path.read_text())
    del record["missingBytes"], record["sizeBytes"]
    path.write_text(json.dumps(record))
    disk.write_other(0)
    disk.node.start()
    disk.advance(10)
    assert disk.models() == {"new"}


@pytest.mark.parametrize("obstacle", ["other data", "a mount", "a shared file"])
def test_nothing_is_deleted_for_a_download_that_would_still_not_fit(
    disk: TightDisk, obstacle: str
) -> None:
    """Neither the first attempt deletes anything, nor is the hub asked again before its time."""
    disk.add("unused", 100, shared=200)
    disk.add("mounted", 300)
    disk.use_once("unused")
    disk.advance(GRACE)
    if obstacle == "other data":
        disk.write_other(300)
    else:
        disk.ask("mounted")
    if obstacle == "a shared file":
        disk.add("new", 350, shared=200)
    else:
        disk.add("new", 550)
    assert "InsufficientCapacity" in disk.ask("new")
    listings = len(disk.node.hub.listed)
    disk.advance(50)
    assert "unused" in disk.models()
    assert len(disk.node.hub.listed) == listings


@pytest.mark.parametrize("obstacle", ["quota", "unremovable tree"])
def test_room_that_cannot_be_used_does_not_end_the_backoff(
    disk: TightDisk, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    disk.leave_unused(old=500)
    disk.add("new", 500)

    def exceed(*_: object) -> None:
        raise disk_error(OSError(errno.EDQUOT, "quota"))

    if obstacle == "quota":
        monkeypatch.setattr("gpustack_delivery.store.ingest.Ingest.seal", lambda *_, **__: exceed())
    else:
        make_unremovable(disk, monkeypatch, "old")
    assert "InsufficientCapacity" in disk.ask("new")
    listings = len(disk.node.hub.listed)
    disk.advance(50)
    assert len(disk.node.hub.listed) == listings
    monkeypatch.undo()
    disk.advance(10)
    assert disk.ask("new") == ""


def test_an_unremovable_model_on_a_full_disk_floods_neither_the_hub_nor_the_log(
    disk: TightDisk, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fill(*_: object) -> None:
        raise disk_error(OSError(errno.ENOSPC, "full"))

    disk.leave_unused(old=500)
    disk.add("new", 100)
    make_unremovable(disk, monkeypatch, "old")
    monkeypatch.setattr("gpustack_delivery.store.ingest.Ingest.__enter__", fill)
    disk.write_other(500)
    disk.advance(10)
    assert "InsufficientCapacity" in disk.ask("new")
    disk.advance(10)
    before = len(disk.node.hub.listed), caplog.text.count("not collected")
    disk.advance(30)
    assert (len(disk.node.hub.listed), caplog.text.count("not collected")) == before


def test_room_that_appears_during_a_reservation_is_used(
    disk: TightDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    shortage = Collector.shortage

    def then_the_writer_leaves(*arguments, **options):
        found = shortage(*arguments, **options)
        disk.write_other(0)
        return found

    disk.leave_unused(old=350)
    disk.add("new", 500)
    disk.write_other(400)
    monkeypatch.setattr(Collector, "shortage", then_the_writer_leaves)
    assert disk.ask("new") == ""


@pytest.mark.parametrize("other_version", ["arrives", "is mounted again"])
def test_a_wait_ends_when_a_kept_model_has_some_of_its_files(
    disk: TightDisk, other_version: str
) -> None:
    disk.add("v1", 50, shared=300)
    disk.add("v2", 200, shared=300)
    if other_version == "is mounted again":
        disk.use_once("v1")
        disk.advance(GRACE)
    disk.write_other(350)
    refused(disk, "v2")
    assert disk.ask("v1") == ""
    disk.advance(10)
    disk.write_other(200)
    disk.advance(10)
    assert disk.models() == {"v1", "v2"}


def test_another_model_costs_a_waiting_download_one_attempt(disk: TightDisk) -> None:
    disk.add("other", 400)
    disk.add("new", 500)
    disk.write_other(350)
    refused(disk, "new")
    listings = len(disk.node.hub.listed)
    disk.use_once("other")
    disk.write_other(0)
    for _ in range(3):
        disk.advance(10)
        disk.use_once("other")
    assert [one[0] for one in disk.node.hub.listed[listings:]].count("org/new") == 1


def test_a_model_that_never_fits_names_a_disk_that_holds_it(disk: TightDisk) -> None:
    disk.add("huge", 700)
    disk.write_other(250)
    told = disk.ask("huge")
    assert "this node can never hold the model beside its other data" in told
    (needed,) = re.findall(r"would need a disk of ([\d.]+) MiB", told)
    disk.node.disk.total_bytes = int(float(needed) * KIB * KIB)
    disk.advance(10)
    eventually(lambda: disk.models() == {"huge"}, "the download")


@pytest.mark.parametrize(("model_gib", "data_gib"), [(76, 0), (60, 20), (700, 20), (1, 90)])
def test_the_named_disk_allows_for_blocks_that_ext4_reserves(model_gib: int, data_gib: int) -> None:
    usage = FilesystemUsage(100 * GIB, (5 + data_gib) * GIB)
    room = Room(model_gib * GIB, size_bytes=model_gib * GIB)
    told = str(
        Shortage(room, Holders(), short_bytes=1, high_percent=80, usage=usage, stored_bytes=0)
    )
    (needed,) = re.findall(r"would need a disk of ([\d.]+) GiB", told)
    assert 77 < 100 * (model_gib + data_gib) / float(needed) + 5 <= 80
