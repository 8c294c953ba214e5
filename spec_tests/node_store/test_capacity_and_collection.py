"""node-store: reservations against the high watermark, and what collection removes, and when."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import pytest

from emulator.hubs.broken_bodies import Flip, Stall
from emulator.hubs.wrong_answers import Status
from spec_tests.conditions import failed, invalid_request, ready, stalled
from spec_tests.contract import ExpectedFile, ExpectedTree, large, one_file, pseudo_random
from spec_tests.judging import ADDITION, WITH_ADDITION, judging
from spec_tests.observe import copy_tree
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.targets import Inapplicable
from spec_tests.waiting import WaitTimeout

MEGABYTE: Final = 1_000_000
DISK: Final = 10 * MEGABYTE


@pytest.fixture
def small(worlds: Worlds) -> World:
    """Give a world whose cache has ten megabytes, of which the watermarks allow eight."""
    return worlds(disk_bytes=DISK)


@pytest.fixture
def large_cache(worlds: Worlds) -> World:
    """Give a world whose cache holds a model large enough to be kept in part."""
    return worlds(disk_bytes=20 * DISK)


def model(world: World, name: str, size_bytes: int) -> Artifact:
    """Create an artifact of one file."""
    content = pseudo_random(size_bytes, seed=sum(name.encode()))
    tree = one_file("model.bin", content)
    return world.artifact(name, repository=world.repository(f"acme/{name}", tree))


def ready_names(world: World, *artifacts: Artifact) -> list[str]:
    """Return the names of those artifacts whose digests the node holds Ready."""
    return [a.name for a in artifacts if world.node.entry(a.digest).get("state") == "Ready"]


def use_once(world: World, artifact: Artifact) -> None:
    """Mount an artifact and unmount it."""
    world.node.unpublish(world.node.mount(artifact))


def failure(world: World, artifact: Artifact) -> str:
    """Request a mount and return the attempt's failure reason."""
    world.node.publish(world.node.call(artifact))
    return str(failed(world, artifact)["reason"])


@pytest.mark.rule("NS-DL-06", "NS-FR-05")
def test_an_oversized_model_is_refused(small: World) -> None:
    """A model larger than the room under the high watermark fails before it downloads a file."""
    artifact = model(small, "huge", 9 * MEGABYTE)
    assert failure(small, artifact) == "InsufficientCapacity"
    assert small.hub_requests("*/resolve/*") == []
    answer = small.node.publish(small.node.call(artifact))
    assert not answer.ok


@pytest.mark.rule("NS-DL-06", "NS-DL-08", "NS-DL-09")
@pytest.mark.parametrize(
    ("path", "offset"),
    [("*.bin", 100), ("*.bin", 1_600_000), ("2.bin", 100)],
    ids=["at their beginning", "near their end", "in the last one"],
)
def test_a_running_download_reserves_its_space(small: World, path: str, offset: int) -> None:
    """While a 5 MB download runs, a 4 MB one that does not fit beside it is refused."""
    tree = ExpectedTree(
        tuple(ExpectedFile(f"{n}.bin", pseudo_random(1_700_000, n), lfs=True) for n in range(3))
    )
    first = small.artifact("first", repository=small.repository("acme/first", tree))
    second = model(small, "second", 4 * MEGABYTE)
    small.hub.faults.add(Stall(offset=offset), path=path)
    there = 0 if path == "*.bin" else 2 * 1_700_000
    small.node.publish(small.node.call(first))
    stalled(small)
    small.until(lambda: stored(small) >= there, "the rest of it is there", within_seconds=5)
    with judging("NS-DL-06", "NS-DL-08", "NS-DL-09"):
        assert failure(small, second) == "InsufficientCapacity"
    with judging("NS-DL-09"):
        small.hub.faults.clear()
        small.hub.faults.release()
        use_once(small, first)
        small.advance(601)
        small.node.mount(second)
        small.until(
            lambda: ready_names(small, first, second) == ["second"], "the first one made room"
        )


@pytest.mark.rule("NS-DL-09")
def test_a_reservation_ends_with_its_attempt(small: World) -> None:
    """An attempt that failed gives its reservation back, and another download takes the room."""
    first, second = model(small, "first", 5 * MEGABYTE), model(small, "second", 5 * MEGABYTE)
    small.hub.faults.add(Flip(offset=100), times=1)
    assert failure(small, first) == "IntegrityMismatch"
    small.node.mount(second)


def limit(world: World, *, concurrency: int, bytes_per_second: int) -> None:
    """Set the node's limits, and wait until they apply."""
    download = {"concurrency": concurrency, "bytesPerSecond": bytes_per_second}
    world.reconfigure(lambda spec: spec.update(download=download))


@pytest.mark.rule("NS-DL-06", "NS-DL-09")
def test_a_resume_reserves_only_the_missing_bytes(small: World) -> None:
    """A canceled attempt gives its reservation back; its resume needs what is missing, not all."""
    tree = ExpectedTree(
        tuple(
            ExpectedFile(f"{n}.bin", pseudo_random(3 * MEGABYTE, seed=n), lfs=True)
            for n in range(2)
        )
    )
    artifact = small.artifact("two", repository=small.repository("acme/two", tree))
    limit(small, concurrency=1, bytes_per_second=12_000)
    small.node.publish(small.node.call(artifact))
    small.advance(400)
    assert small.node.entry(artifact.digest).get("state") != "Downloading", "it still downloads"
    assert stored(small) >= 3 * MEGABYTE, "the finished file was not kept"
    limit(small, concurrency=8, bytes_per_second=0)
    other = model(small, "other", 3 * MEGABYTE)  # a part of the second file may be there, too
    small.node.mount(other)
    assert failure(small, artifact) == "InsufficientCapacity", "both were admitted"
    small.node.unpublish(small.node.call(other))
    small.advance(601)
    small.node.mount(artifact)


@pytest.mark.rule("NS-DL-07", "NS-GC-01")
def test_a_reservation_that_does_not_fit_collects_first(small: World) -> None:
    """An unused tree below the high watermark makes room for a new one."""
    old, new = model(small, "old", 5 * MEGABYTE), model(small, "new", 5 * MEGABYTE)
    use_once(small, old)
    small.advance(601)
    assert ready_names(small, old) == ["old"], "collected below the high watermark"
    small.node.mount(new)
    small.expect("trees on the node", lambda: ready_names(small, old, new), ["new"])


@pytest.mark.rule("NS-GC-02")
def test_least_recently_used_trees_are_collected_first(small: World) -> None:
    """A reservation that does not fit removes the trees used longest ago, and no more."""
    models = [model(small, name, 2 * MEGABYTE) for name in ("a", "b", "c")]
    for artifact in models:
        use_once(small, artifact)
        small.advance(3600)
    use_once(small, models[0])
    small.advance(3600)
    new = model(small, "new", 3 * MEGABYTE)
    small.node.mount(new)
    ready(small, new)
    assert ready_names(small, *models, new) == ["a", "new"], "not collected by last use"


@pytest.mark.rule("NS-GC-02")
def test_passing_the_high_watermark_collects_to_the_low_one(small: World) -> None:
    """Above eighty percent trees go, oldest first, until seventy percent or less is used."""
    models = [model(small, name, MEGABYTE) for name in ("a", "b", "c", "d")]
    for artifact in models:
        use_once(small, artifact)
        small.advance(3600)
    small.node.disk.fill(75)
    small.advance(301)
    assert ready_names(small, *models) == ["a", "b", "c", "d"], "collected below the high watermark"
    small.node.disk.fill(85)
    small.advance(301)
    assert ready_names(small, *models) == ["c", "d"]


@pytest.mark.rule("NS-GC-03", "NS-GC-06")
def test_referenced_and_recent_trees_are_not_collected(small: World) -> None:
    """A referenced tree and one unreferenced for less than ten minutes survive a full disk."""
    used, fresh = model(small, "used", MEGABYTE), model(small, "fresh", MEGABYTE)
    small.node.mount(used, pod="holder")
    use_once(small, fresh)
    small.node.disk.fill(95)
    small.advance(301)
    assert ready_names(small, used, fresh) == ["used", "fresh"]
    small.advance(601)
    small.expect("trees after the grace period", lambda: ready_names(small, used, fresh), ["used"])


@pytest.mark.rule("NS-GC-07", "MP-PIN-01")
def test_a_pinned_tree_is_not_collected(small: World) -> None:
    """A pin keeps a tree through a full disk."""
    pinned = model(small, "pinned", MEGABYTE)
    use_once(small, pinned)
    small.reconfigure(lambda spec: spec.update(pinned=[pinned.digest]))
    small.node.disk.fill(95)
    small.advance(901)  # the grace period, and a pass after it
    assert ready_names(small, pinned) == ["pinned"]
    assert small.node.condition("CapacityLow")["status"] == "True", "not counted as usage"


@pytest.mark.rule("NS-GC-07", "MP-PIN-01")
def test_a_tree_whose_pin_is_removed_is_collected(small: World) -> None:
    """It is a candidate again, at the latest after a new grace period."""
    pinned = model(small, "pinned", MEGABYTE)
    use_once(small, pinned)
    small.reconfigure(lambda spec: spec.update(pinned=[pinned.digest]))
    small.node.disk.fill(95)
    small.advance(301)
    small.reconfigure(lambda spec: spec.pop("pinned"))
    small.advance(901)
    small.expect("trees on the node", lambda: ready_names(small, pinned), [])


@pytest.mark.rule("NS-GC-04", "NS-GC-08", "NS-MET-06")
def test_a_partial_is_removed_after_a_day_without_a_mount(large_cache: World) -> None:
    """An abandoned download keeps its bytes for a day after the last mount that asked.

    Under a spec that fails its check nothing is collected, a partial of any age included.
    """
    artifact = large_partial(large_cache)
    large_cache.node.publish(large_cache.node.call(artifact))
    large_cache.advance(4 * 3600)
    large_cache.node.publish(large_cache.node.call(artifact))
    large_cache.advance(400)
    large_cache.node.disk.fill(95)
    large_cache.advance(22 * 3600)
    held = stored(large_cache)
    assert held >= MEGABYTE, "the partial was removed within a day of the last mount"
    large_cache.reconfigure(lambda spec: spec["hub"].update(caBundleConfigMap="no-such-bundle"))
    large_cache.advance(3 * 3600)
    assert stored(large_cache) >= MEGABYTE, "the partial was removed under an invalid spec"
    large_cache.reconfigure(lambda spec: spec["hub"].pop("caBundleConfigMap"))
    large_cache.until(lambda: stored(large_cache) < MEGABYTE, "it is collected", within_seconds=301)
    with judging("NS-MET-06"):
        counted = large_cache.node.metrics().value("gpustack_model_manager_gc_removed_bytes_total")
        assert MEGABYTE <= counted <= held


def large_partial(world: World) -> Artifact:
    """Create an artifact large enough to be kept in part, whose download stops near its end."""
    tree = one_file("model.bin", large(60, seed=7))
    world.hub.faults.add(Stall(offset=58 * 2**20))
    return world.artifact("partial", repository=world.repository("acme/partial", tree))


def stored(world: World) -> int:
    """Return the bytes of all files below the cache root."""
    files = [facts for facts in world.node.cache().values() if facts.startswith("-")]
    return sum(int(facts.split()[1]) for facts in files)


@pytest.mark.rule("NS-GC-05")
@WITH_ADDITION
def test_a_failure_is_forgotten_after_a_day(small: World, *, addition: bool) -> None:
    """A failed digest of which nothing is on disk is listed for 24 hours after its last failure."""
    artifact = model(small, "unlucky", MEGABYTE)
    fail = fail_by_the_spec if addition else fail_at_the_hub
    fail(small, artifact)
    small.advance(2 * 3600)
    fail(small, artifact)
    small.advance(23 * 3600)
    assert small.node.entry(artifact.digest).get("state") == "Failed", "forgotten too early"
    small.advance(2 * 3600)
    assert small.node.entry(artifact.digest) == {}


def fail_at_the_hub(world: World, artifact: Artifact) -> None:
    """Have an attempt fail before it writes a file, because the hub refuses the listing."""
    world.hub.faults.add(Status(403), at="tree")
    call, began = world.node.call(artifact), world.now()
    world.node.publish(call)
    failed(world, artifact, retry_after=began)
    world.node.unpublish(call)  # a plugin may retry by itself for a waiting Pod


def fail_by_the_spec(world: World, artifact: Artifact) -> None:
    """Have a mount fail because the spec names a CA bundle that is not there, and correct it."""

    def wait_for_ready(status: str) -> None:
        with suppress(WaitTimeout):  # the condition is another rule's
            world.until(lambda: world.node.condition("Ready").get("status") == status, "Ready")

    bundle = f"absent-{world.now():.0f}"  # another name makes it another failure
    world.reconfigure(lambda spec: spec["hub"].update(caBundleConfigMap=bundle))
    wait_for_ready("False")
    call = world.node.call(artifact)
    if not invalid_request(world, artifact):
        raise Inapplicable("a missing CA bundle leaves no failure record")
    world.node.unpublish(call)  # a plugin may retry by itself for a waiting Pod
    world.reconfigure(lambda spec: spec["hub"].pop("caBundleConfigMap"))
    wait_for_ready("True")


@pytest.mark.rule("NS-DL-18")
@ADDITION
def test_a_resumable_partial_survives_a_restart(large_cache: World) -> None:
    """A start removes no partial that the next mount can continue."""
    artifact = large_partial(large_cache)
    large_cache.node.publish(large_cache.node.call(artifact))
    stalled(large_cache)
    large_cache.advance(1)
    large_cache.node.stop_plugin()
    assert stored(large_cache) >= MEGABYTE, "bytes in the cache after the stop"
    large_cache.node.start_plugin()
    large_cache.advance(10)
    assert stored(large_cache) >= MEGABYTE, "bytes in the cache after the start"


@pytest.mark.rule("NS-REF-06")
def test_an_orphaned_partial_is_removed_at_startup(small: World) -> None:
    """A directory among the partials that belongs to no digest is removed."""
    artifact = model(small, "partial", MEGABYTE)
    small.hub.faults.add(Stall(offset=1000))
    small.node.publish(small.node.call(artifact))
    stalled(small)
    small.node.stop_plugin()
    name = artifact.digest.partition(":")[2]
    found = [path for path in small.node.cache_root.rglob(f"*{name}*") if path.is_dir()]
    if not found:
        raise Inapplicable(
            "the plugin does not name a partial download's directory after its digest"
        )
    orphan = found[0].with_name(found[0].name.replace(name, "x" * 64))
    copy_tree(found[0], orphan)
    small.node.start_plugin()
    small.until(lambda: not orphan.exists(), "the orphan is gone", within_seconds=30)


@pytest.mark.rule("NS-RES-24", "NS-RES-25")
def test_saturation_is_reported(world: World) -> None:
    """Above the high watermark with every tree in use CapacityLow says NothingToRemove."""
    artifact = world.artifact()
    world.node.mount(artifact)
    reported = {}
    for percent in (10, 75, 90, 50):
        world.node.fill_disk(percent)
        low = world.node.condition("CapacityLow")
        reported[percent] = (low.get("status"), low.get("reason"))
    with judging("NS-RES-24"):
        assert reported.pop(90) == ("True", "NothingToRemove")
    with judging("NS-RES-25"):
        assert set(reported.values()) == {("False", "WithinWatermarks")}, reported
