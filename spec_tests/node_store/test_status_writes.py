"""node-store#the-resource: when the plugin writes its status."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from itertools import pairwise
from typing import Any

import pytest

from emulator.contracts import Json
from emulator.faults import Delay
from emulator.hubs.broken_bodies import Stall
from emulator.hubs.wrong_answers import HubDelay, Status
from spec_tests import contract, judging
from spec_tests.node_steps import MEGABYTE, ask, expect_failure, model, unmount, use_once
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.strict_dict import plain
from spec_tests.targets import Unsupported


@pytest.mark.rule("NS-RES-19")
def test_an_idle_plugin_writes_no_status(world: World) -> None:
    """A node has a mounted tree, an unused one and a failed digest, and nothing happens on it. The
    plugin writes no status for fifteen minutes.
    """
    world.node.mount(world.artifact())
    use_once(world, model(world, "unused"))
    refused = model(world, "refused")
    world.hub.faults.add(Status(403), at="tree")
    expect_failure(world, refused, "AccessDenied", "a listing that gets HTTP 403")
    unmount(world, refused)
    world.advance(60)
    before = plain(world.node.store())
    writes = None
    with suppress(Unsupported):  # only the emulator shows a write that changes nothing
        faults = world.backend.cluster.faults
        writes = faults.add(Delay(0), verb="write", resource="nodemodelstores/status")
    world.advance(901)
    assert plain(world.node.store()) == before, "the NodeModelStore after 15 idle minutes"
    if writes:
        assert writes.hits == 0, "requests that wrote the status during 15 idle minutes"
    else:
        judging.go_on_without("counting the writes that change nothing")


def progress(status: Json) -> dict[str, float]:
    """Return the share of each running download that has arrived, in percent."""
    running = (each for each in status.get("models") or () if each["state"] == "Downloading")
    return {
        each["digest"]: 100 * each.get("downloadedBytes", 0) / each["sizeBytes"]
        for each in running
        if each.get("sizeBytes")
    }


def without_progress(status: Json) -> Json:
    """Return a status with its byte counts set to zero, to compare everything but progress."""
    models = [{**each, "downloadedBytes": 0} for each in status.get("models") or ()]
    return {**status, "models": models, "capacity": {**status["capacity"], "storedBytes": 0}}


def written_at(world: World, store: Json) -> float:
    """Return when the status in a watch's event was written.

    The API server's own record is preferred, because a busy cluster delivers some events late.
    """
    times = [
        datetime.fromisoformat(entry["time"]).timestamp()
        for entry in store["metadata"].get("managedFields") or ()
        if entry.get("subresource") == "status" and entry.get("time")
    ]
    return max(times, default=world.now())


@pytest.mark.rule("NS-RES-16", "NS-RES-17")
@pytest.mark.parametrize(
    ("seconds", "sizes", "fewest"),
    [
        (900, {"slow": 20_000_003}, 4),
        (150, {"stalled": 100_003, "first": 3_100_001, "second": 1_300_007}, 2),
        (150, {"small": 900_001, "stalled": 16_000_003}, 2),
    ],
    ids=[
        "one slow download",
        "two fast downloads beside a stalled one",
        "a small download beside a large stalled one",
    ],
)
def test_progress_is_written_on_thresholds(
    world: World, seconds: int, sizes: dict[str, int], fewest: int
) -> None:
    """Downloads trickle in under a bandwidth limit. Their progress is written when, and only when,
    30 seconds have passed since the node's last write and one of them has moved by 5% of its own
    size. A plugin that looks only every 30 seconds writes often enough.
    """
    models = [model(world, name, size) for name, size in sizes.items()]
    rate = (sum(sizes.values()) - sizes.get("stalled", 0)) // seconds
    world.hub.faults.add(HubDelay(), path="stalled-*", method="GET")
    world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=rate))

    def follow(events: Any) -> list[tuple[float, Json]]:
        ours = (store for _, store in events if store["metadata"].get("name") == world.node.name)
        return [
            (written_at(world, store), store["status"]) for store in ours if store.get("status")
        ]

    with ThreadPoolExecutor(1) as pool, world.api.watch(contract.API, "NodeModelStore") as events:
        following = pool.submit(follow, events)
        for _ in range(min(seconds, 300) // 12 // len(models)):
            for artifact in models:
                ask(world, artifact)
                world.advance(12)
    writes = 0
    for (earlier, before), (later, after) in pairwise(following.result()):
        if progress(after) and without_progress(before) == without_progress(after):
            writes += 1
            moved = max(abs(now - progress(before)[key]) for key, now in progress(after).items())
            pause = round(later - earlier)
            assert pause >= 29, "seconds between a status write and the next write of progress"
            assert round(moved, 3) >= 5, "percent that a download had moved at a write of progress"
    assert writes >= fewest, "writes of progress while a download moved by a third or more"


@pytest.mark.rule("NS-RES-18")
def test_every_change_of_state_is_written_at_once(world: World) -> None:
    """Within seconds, a download starts, another fails, and the first is published and mounted.
    Then the spec changes and the disk fills up while a third download hardly moves. No change waits
    for the thresholds of progress: usage is written at the next measurement, and the rest at once.
    """

    def expect_written(artifact: Artifact, key: str, value: object, after: str) -> None:
        what = f"{key} in the status entry once {after}"
        world.expect(
            what, lambda: world.node.entry(artifact.digest).get(key), value, within_seconds=2
        )

    good = model(world, "good")
    bad = model(world, "bad")
    world.hub.faults.add(Stall(offset=1000), path="good-*")
    ask(world, good)
    expect_written(good, "state", "Downloading", "a mount has asked")
    world.hub.remove_repository("acme/bad")
    ask(world, bad)
    expect_written(bad, "state", "Failed", "the hub refused the listing")
    world.hub.faults.clear()
    expect_written(good, "state", "Ready", "the last byte arrived")
    world.node.mount(good)
    expect_written(good, "referenced", value=True, after="a Pod has mounted")
    slow = model(world, "slow", 10 * MEGABYTE)
    world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=1200))
    ask(world, slow)
    expect_written(slow, "state", "Downloading", "a mount has asked")
    world.stand_in.reconfigure(
        world.node.name, lambda spec: spec["watermarks"].update(lowPercent=60)
    )
    world.until(
        world.node.observed, "observedGeneration follows during a download", within_seconds=5
    )
    world.node.disk.fill(12)  # not `fill_disk`: its restart would write the status anyway
    for _ in range(3):
        ask(world, slow)
        world.advance(101)
    world.expect(
        "usedPercent five minutes after usage rose to 12% during a slow download",
        lambda: world.node.store()["status"]["capacity"]["usedPercent"],
        10,
        within_seconds=0,
    )


@pytest.mark.rule("NS-RES-18")
def test_a_change_is_written_at_once_with_current_progress(world: World) -> None:
    """A tree is unmounted five seconds after another download's progress was written. The unmount
    is written at once, together with the progress of that moment.
    """
    mounted = model(world, "mounted")
    slow = model(world, "slow", 12 * MEGABYTE)
    world.node.mount(mounted, pod=mounted.name)
    # Five seconds have to bring more bytes than a plugin's read buffer may hold back.
    world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=60_000))
    ask(world, slow)

    def downloaded() -> int:
        return int(world.node.entry(slow.digest).get("downloadedBytes", 0))

    def downloaded_beyond(earlier: int) -> int | None:
        now = downloaded()
        return now if now > earlier else None

    first_bytes = world.until(downloaded, "the status has downloadedBytes", within_seconds=60)
    before = world.until(
        lambda: downloaded_beyond(first_bytes),
        f"downloadedBytes grows beyond {first_bytes:,}",
        within_seconds=60,
    )
    world.advance(5)
    assert downloaded() == before, "downloadedBytes 5 s after a write of progress"
    unmount(world, mounted)
    world.until(
        lambda: not world.node.entry(mounted.digest).get("referenced"),
        "the unmount is written without the delay of progress",
    )
    assert downloaded() > before, "downloadedBytes written with the unmount, against 5 s before"
