"""node-store#download-and-verification: reservations against the high watermark."""

from typing import Final

import pytest

from emulator.hubs.broken_bodies import Flip, Stall
from emulator.hubs.wrong_answers import HubDelay, Status
from spec_tests.conditions import stalled
from spec_tests.contract import ExpectedTree
from spec_tests.judging import judging
from spec_tests.node_steps import (
    DISK,
    MEGABYTE,
    ask,
    ended,
    expect_delivery,
    expect_failure,
    model,
    on_disk,
    ready_names,
    requests_since,
    unmount,
    use_once,
)
from spec_tests.scenario import World, Worlds

NO_ROOM: Final = "InsufficientCapacity"


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a world whose cache has 10 MB, of which the high watermark allows 8 MB."""
    return worlds(disk_bytes=DISK)


@pytest.mark.rule("NS-DL-06", "NS-FR-05")
def test_a_model_must_fit_under_the_high_watermark(world: World) -> None:
    """Models are requested on a 10 MB disk while its usage and the watermarks change. One that
    would exceed the current high watermark fails before any file is downloaded, and backs off. One
    that fits is delivered, even if the files that its patterns leave out would not.
    """
    huge = model(world, "huge", 4_500_000, 4_500_000)
    expect_failure(world, huge, NO_ROOM, "a model of 9 MB where 8 MB are allowed")
    assert requests_since(world, path="*/resolve/*") == [], "file requests for the refused model"
    answer = ask(world, huge)
    backs_off = answer.code not in {"OK", "ABORTED"}  # NS-DL-26 judges the code.
    assert backs_off, f"a mount just after {NO_ROOM} must meet a backoff, but the plugin {answer}"
    unmount(world, huge)
    world.node.disk.fill(65)
    crowded = model(world, "crowded", 2 * MEGABYTE)
    files = (*model(world, "whole", MEGABYTE).tree.files, *huge.tree.files)
    fitting = world.artifact(
        "fitting",
        repository=world.repository("acme/filtered", ExpectedTree(files)),
        spec={"ignorePatterns": ["huge-*"]},
        keep=["whole-0.bin"],
    )
    expect_failure(world, crowded, NO_ROOM, "2 MB beside 6.5 MB of other data, with 8 MB allowed")
    unmount(world, crowded)
    expect_delivery(world, fitting, "1 MB beside 6.5 MB of other data, with 8 MB allowed")
    world.reconfigure(lambda spec: spec["watermarks"].update(highPercent=90))
    later = model(world, "later", MEGABYTE)
    expect_delivery(world, later, "1 MB beside 7.5 MB, after the watermark was raised to 9 MB")


@pytest.mark.rule("NS-DL-06", "NS-DL-08")
def test_racing_downloads_share_the_room(world: World) -> None:
    """Three namespaces request models of 2.1, 3 and 4.2 MB where 8 MB are allowed, and the hub
    answers all three listings at the same moment. Two downloads are admitted, and one is refused.
    """
    sizes = {"a": 2_100_000, "b": 3_000_000, "c": 4_200_000}
    models = [model(world, name, size, namespace=f"team-{name}") for name, size in sizes.items()]
    listings = world.hub.faults.add(HubDelay(), at="tree")
    world.hub.faults.add(Stall(offset=100))
    for artifact in models:
        ask(world, artifact)
    world.advance(1)
    world.hub.faults.remove(listings)
    world.hub.faults.release()
    stalled(world)
    world.advance(2)
    world.hub.faults.clear()
    outcomes = sorted(ended(world, each).get("reason") or "Ready" for each in models)
    assert outcomes == [NO_ROOM, "Ready", "Ready"], "the outcomes of three racing downloads"


@pytest.mark.rule("NS-DL-06", "NS-DL-08", "NS-DL-09", "NS-GC-06")
@pytest.mark.parametrize(
    ("path", "offset"),
    [("first-*", 1_600_000), ("first-2.bin", 100)],
    ids=["near the end of every file", "at the start of the last file"],
)
def test_a_running_download_reserves_its_space(world: World, path: str, offset: int) -> None:
    """A download of 5.1 MB is held up halfway where 8 MB are allowed. It counts as exactly 5.1 MB,
    also after other attempts have ended, and no collection removes what it has written.
    """
    first = model(world, "first", 1_700_000, 1_700_000, 1_700_000)
    big = model(world, "big", 4 * MEGABYTE)
    fitting = model(world, "fitting", 2_300_000)
    extra = model(world, "extra", MEGABYTE)
    world.hub.faults.add(Stall(offset=offset), path=path)
    ask(world, first)
    stalled(world)
    world.advance(1)
    written = on_disk(world, first)
    with judging("NS-DL-06", "NS-DL-08", "NS-DL-09"):
        expect_failure(world, big, NO_ROOM, "4 MB beside a download of 5.1 MB, with 8 MB allowed")
    with judging("NS-DL-06"):
        expect_delivery(world, fitting, "2.3 MB beside a download of 5.1 MB, with 8 MB allowed")
    with judging("NS-DL-09"):
        if ready_names(world, fitting):
            expect_failure(world, extra, NO_ROOM, "1 MB beside 2.3 MB and a download of 5.1 MB")
    with judging("NS-GC-06"):
        if written:
            assert on_disk(world, first) == written, "running downloads on disk after a collection"
        world.hub.faults.clear()
        expect_delivery(world, first, "a download during which a collection ran")


@pytest.mark.rule("NS-DL-09")
def test_a_reservation_ends_with_its_attempt(world: World) -> None:
    """Downloads of about 5 MB fail one after the other, each for another reason, where 8 MB are
    allowed. Each gives back exactly its reservation, so that 8.5 MB are refused afterwards, and 7
    MB are admitted.
    """
    world.hub.faults.add(Flip(offset=100), path="corrupt-*")
    world.hub.faults.add(Status(403), at="resolve", path="denied-*")
    world.hub.faults.add(Status(503), at="cdn", path="unavailable-*")
    for name, size, reason in (
        ("corrupt", 5_300_000, "IntegrityMismatch"),
        ("denied", 4_100_000, "AccessDenied"),
        ("unavailable", 4_700_000, "SourceUnavailable"),
    ):
        artifact = model(world, name, size)
        expect_failure(world, artifact, reason, "a faulty download while no other one runs")
    expect_failure(world, model(world, "huge", 8_500_000), NO_ROOM, "8.5 MB after three failures")
    expect_delivery(world, model(world, "last", 7 * MEGABYTE), "7 MB after three failures")


@pytest.mark.rule("NS-DL-06", "NS-DL-09")
def test_a_resume_reserves_only_the_missing_bytes(world: World) -> None:
    """A download of two 3 MB files is canceled after the first file, where 8 MB are allowed. Its
    reservation is released, and its resume needs room for the missing bytes, no more and no less.
    """
    artifact = model(world, "two", 3 * MEGABYTE, 3 * MEGABYTE)
    other = model(world, "other", 3 * MEGABYTE)
    world.reconfigure(lambda spec: spec["download"].update(concurrency=1, bytesPerSecond=12_000))
    ask(world, artifact)
    world.advance(400)
    state = world.node.entry(artifact.digest).get("state")
    assert state != "Downloading", "the state 400 s after the only mount call"
    assert world.node.cached_bytes() >= 3 * MEGABYTE, "bytes in the cache after the cancellation"
    world.reconfigure(lambda spec: spec["download"].update(concurrency=8, bytesPerSecond=0))
    expect_delivery(world, other, "3 MB beside a canceled download that holds less than 5 MB")
    use_once(world, other)
    expect_failure(world, artifact, NO_ROOM, "the resume of 6 MB beside a tree of 3 MB")
    world.advance(601)
    expect_delivery(world, artifact, "the resume of 6 MB once the other tree may be collected")


@pytest.mark.rule("NS-DL-07", "NS-GC-01")
def test_a_reservation_that_does_not_fit_collects_first(world: World) -> None:
    """An unused tree and a running download take 3 MB each, where 8 MB are allowed. The tree stays
    until a third model of 3 MB is requested, and is then collected so that its first attempt
    succeeds.
    """
    old = model(world, "old", 3 * MEGABYTE)
    running = model(world, "running", 3 * MEGABYTE)
    new = model(world, "new", 3 * MEGABYTE)
    use_once(world, old)
    world.advance(601)
    world.hub.faults.add(Stall(offset=100), path="running-*")
    ask(world, running)
    stalled(world)
    assert on_disk(world, old) == ["old"], "unused trees on disk while everything fits"
    expect_delivery(world, new, "a model that fits only after an unused tree is collected")
    world.expect("Ready trees after the collection", lambda: ready_names(world, old, new), ["new"])
