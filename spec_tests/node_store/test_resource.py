"""node-store#the-resource: the content of a node's status and when it is written."""

from __future__ import annotations

import math
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from itertools import pairwise
from typing import Any, Final

import pytest

from emulator.hubs.broken_bodies import Stall
from emulator.hubs.wrong_answers import Status
from spec_tests import contract
from spec_tests.conditions import failed, ready, stalled
from spec_tests.contract import ExpectedFile, ExpectedTree, large, one_file, pseudo_random
from spec_tests.judging import WITH_ADDITION, judging
from spec_tests.observe import fetch
from spec_tests.scenario import World
from spec_tests.targets import Inapplicable, Unsupported
from spec_tests.worlds import TINY

MODEL: Final = "model.safetensors"
HOUR: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:00:00Z")


@pytest.mark.rule("NS-RES-04", "NS-RES-18", "NS-RES-21")
def test_the_status_follows_the_specs_generation(world: World) -> None:
    """A changed spec is applied and observedGeneration says so at once; Ready is Serving."""
    world.until(world.node.observed, "the first spec is applied", within_seconds=30)
    before = world.node.store()["metadata"]["generation"]
    world.reconfigure(lambda spec: spec["watermarks"].update(highPercent=75))
    assert world.node.store()["metadata"]["generation"] == before + 1
    world.until(world.node.observed, "the changed spec is applied")
    with judging("NS-RES-21"):
        condition = world.node.condition("Ready")
        assert (condition["status"], condition["reason"]) == ("True", "Serving")


@pytest.mark.rule("NS-RES-05")
def test_capacity_reports_size_and_stored_bytes(world: World) -> None:
    """totalBytes is the filesystem's size; storedBytes grows by the tree that was published."""
    artifact = world.artifact()
    world.until(lambda: world.node.store().get("status"), "a first status", within_seconds=30)
    before = world.node.store()["status"]["capacity"]
    assert before["totalBytes"] == world.node.disk.usage(world.node.cache_root).total_bytes
    world.node.mount(artifact)
    ready(world, artifact)
    world.until(
        lambda: (
            world.node.store()["status"]["capacity"]["storedBytes"]
            >= before["storedBytes"] + TINY.size_bytes
        ),
        "the tree counts",
        within_seconds=10,
    )
    after = world.node.store()["status"]["capacity"]
    grown = after["storedBytes"] - before["storedBytes"]
    assert grown - TINY.size_bytes <= contract.METADATA_BYTES, "storedBytes grew by too much"


@pytest.mark.rule("NS-RES-06")
@pytest.mark.parametrize(("filled", "percent"), [(1, 0), (4.9, 0), (42, 40), (59.99, 55), (60, 60)])
def test_used_percent_is_rounded_down_to_five(world: World, filled: float, percent: int) -> None:
    """usedPercent is the whole filesystem's usage in steps of five, rounded down."""
    world.until(lambda: world.node.store().get("status"), "a first status", within_seconds=30)
    world.node.fill_disk(filled)
    assert world.node.store()["status"]["capacity"]["usedPercent"] == percent


@pytest.mark.rule("NS-RES-08")
def test_last_use_is_truncated_to_the_hour(world: World) -> None:
    """lastUsedTime is the hour of the last use and no finer."""
    artifact = world.artifact()
    if math.isinf(world.backend.max_advance_seconds):  # a moved clock begins on the hour
        world.advance(2345 - world.now() % 3600)
    began = world.now()
    world.node.unpublish(world.node.mount(artifact))
    entry = ready(world, artifact)
    world.until(lambda: world.node.entry(artifact.digest).get("lastUsedTime"), "a last use")
    used = world.node.entry(artifact.digest)["lastUsedTime"]
    assert HOUR.fullmatch(used), entry
    assert began - 3600 < datetime.fromisoformat(used).timestamp() <= world.now()


@pytest.mark.rule("NS-RES-09", "NS-RES-11")
@WITH_ADDITION
def test_a_download_is_listed_with_its_size_and_bytes(world: World, *, addition: bool) -> None:
    """A Downloading entry has its size once listed, what it holds, and where it comes from."""
    artifact = world.artifact()
    world.hub.faults.add(Stall(offset=200_000), path=MODEL)
    call = world.node.call(artifact)
    world.node.publish(call)
    with judging("NS-RES-09"):
        entry = world.until(
            lambda: (
                found if (found := world.node.entry(artifact.digest)).get("sizeBytes") else None
            ),
            "the listed download",
            within_seconds=5,
        )
        assert entry["state"] == "Downloading"
        assert entry["sizeBytes"] == TINY.size_bytes
        for _ in range(2):
            world.advance(20)
            world.node.publish(call)
        held = world.node.entry(artifact.digest)["downloadedBytes"]
        # The figure may lack what is in a read buffer, and a step of less than five percent.
        assert (200_000 if addition else 100_000) <= held < TINY.size_bytes
    world.hub.faults.clear()
    world.node.mount(artifact)
    assert ready(world, artifact)["source"] == "Hub"


@pytest.mark.rule("NS-RES-05", "NS-RES-09")
def test_a_partial_counts_as_stored_and_downloaded(world: World) -> None:
    """A partial download counts in storedBytes, and in downloadedBytes once it resumes."""
    tree = ExpectedTree(
        tuple(ExpectedFile(f"{n}.bin", pseudo_random(300_000, seed=n), lfs=True) for n in range(2))
    )
    artifact = world.artifact(repository=world.repository("acme/two", tree))
    world.until(lambda: world.node.store().get("status"), "a first status", within_seconds=30)
    before = world.node.store()["status"]["capacity"]["storedBytes"]
    world.hub.faults.add(Stall(offset=1000), path="1.bin")
    call = world.node.call(artifact)
    world.node.publish(call)
    stalled(world)
    world.advance(200)
    world.until(
        lambda: world.node.entry(artifact.digest).get("state") != "Downloading",
        "the attempt has failed or is canceled",
        within_seconds=160,
    )
    world.until(
        lambda: world.node.store()["status"]["capacity"]["storedBytes"] >= before + 300_000,
        "the first file counts",
        within_seconds=30,
    )
    world.advance(61)
    assert world.node.publish(call).code == "ABORTED"
    entry = world.until(
        lambda: found if (found := world.node.entry(artifact.digest)).get("sizeBytes") else None,
        "the listed download",
        within_seconds=5,
    )
    assert entry["state"] == "Downloading"
    assert entry.get("downloadedBytes", 0) >= 300_000


@pytest.mark.rule("NS-RES-11")
def test_a_marker_without_a_source_reports_none(world: World) -> None:
    """A tree whose marker has no source is listed without one."""
    artifact = world.artifact()
    call = world.node.mount(artifact)
    assert ready(world, artifact)["source"] == "Hub"
    world.node.stop_plugin()
    for path in world.node.markers(call, artifact):
        text = path.read_text("utf-8")
        older = re.sub(r',\s*"source":\s*"Hub"|"source":\s*"Hub"\s*,', "", text)
        if older != text:
            path.chmod(0o644)
            path.write_text(older, "utf-8")
            break
    else:
        raise Inapplicable("the suite cannot find where the plugin records a tree's source")
    world.node.start_plugin()
    world.until(
        lambda: "source" not in ready(world, artifact),
        "the source is gone",
        within_seconds=9,
    )


@pytest.mark.rule("NS-RES-13", "NS-RES-14", "NS-MET-08")
def test_status_and_metrics_name_no_tenant(world: World) -> None:
    """Object and metrics name no tenant; only the log names the file that failed."""
    repository = world.repository("secretive-owner/hidden-model")
    good = world.artifact("quiet-artifact", namespace="tenant-x", repository=repository)
    world.node.mount(good, pod="shy-pod")
    other = one_file("other-file.bin", b"x" * 999)
    bad = world.artifact(
        "loud-artifact",
        namespace="tenant-x",
        repository=world.repository("secretive-owner/broken-model", other),
    )
    world.hub.faults.add(Status(503), path="other-file.bin")
    world.node.publish(world.node.call(bad))
    with judging("NS-RES-14"):
        message = failed(world, bad)["message"]
        assert "503" in message, "the message lacks the HTTP status"
        assert "other-file" not in message, "the message names the file"
        assert "other-file.bin" in world.log.text, "the log does not name the file"
    store = world.node.store()
    tenants = ("tenant-x", "quiet", "loud", "shy-pod", "secretive", "hidden", "other-file")
    with judging("NS-RES-13"):
        reported = str(store["spec"]) + str(store["status"])
        assert [name for name in tenants if name in reported] == []
    with judging("NS-MET-08"):
        if fetch(f"{world.node.url}/metrics")[0] == 404:
            raise Unsupported("the plugin has no metrics")
        labels = str(list(world.node.metrics().labels()))
        assert [name for name in tenants if name in labels] == []


@pytest.mark.rule("NS-RES-19")
def test_an_idle_plugin_writes_no_status(world: World) -> None:
    """Three periodic reports without events leave the object's version as it is."""
    world.node.mount(world.artifact())
    world.advance(60)
    before = world.node.store()["metadata"]["resourceVersion"]
    world.advance(901)
    assert world.node.store()["metadata"]["resourceVersion"] == before


@pytest.mark.rule("NS-RES-16", "NS-RES-17")
@pytest.mark.parametrize("seconds", [600, 120])
def test_progress_is_written_on_thresholds(world: World, seconds: int) -> None:
    """While bytes trickle in, at most two progress writes a minute and twenty a download happen."""
    tree = one_file(MODEL, bytes(range(256)) * 8_000)
    artifact = world.artifact(repository=world.repository("acme/slow", tree))
    world.reconfigure(
        lambda spec: spec["download"].update(bytesPerSecond=tree.size_bytes // seconds)
    )
    written: dict[int, float] = {}

    def follow(events: Any) -> None:
        for _, store in events:
            ours = store["metadata"].get("name") == world.node.name
            for model in (ours and store.get("status", {}).get("models")) or []:
                written.setdefault(model.get("downloadedBytes", 0), world.now())

    with ThreadPoolExecutor(1) as pool, world.api.watch(contract.API, "NodeModelStore") as events:
        following = pool.submit(follow, events)
        for _ in range(seconds // 60 + 5):
            world.node.publish(world.node.call(artifact))
            world.advance(60)
    following.result()
    assert world.node.entry(artifact.digest)["state"] == "Ready"
    writes = sorted((when, held) for held, when in written.items() if held)
    assert 2 <= len(writes) <= 21, writes
    for (earlier, before), (later, after) in pairwise(writes[1:]):
        assert later - earlier > 29, "two writes within thirty seconds"
        assert after - before >= tree.size_bytes * 0.05, "a write for less than five percent"


@pytest.mark.rule("NS-RES-18")
def test_a_change_is_written_at_once_with_current_progress(world: World) -> None:
    """An unmount is written without the 30-second delay, and includes current progress."""
    call = world.node.mount(world.artifact("mounted"))
    tree = one_file("slow.bin", large(2, seed=8))
    slow = world.artifact("slow", repository=world.repository("acme/slow", tree))
    world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=10_000))
    world.node.publish(world.node.call(slow))

    def downloaded() -> int:
        return int(world.node.entry(slow.digest).get("downloadedBytes", 0))

    first_bytes = world.until(downloaded, "a first figure", within_seconds=60)
    before = world.until(
        lambda: now if (now := downloaded()) > first_bytes else 0,
        "progress was written",
        within_seconds=60,
    )
    world.advance(5)
    assert downloaded() == before, "progress was written within thirty seconds"
    assert world.node.unpublish(call).ok
    world.until(
        lambda: not any(m.get("referenced") for m in world.node.store()["status"]["models"]),
        "nothing is referenced",
    )
    assert downloaded() > before


@pytest.mark.rule("NS-RES-18")
def test_a_changed_usage_is_written(world: World) -> None:
    """A change of usedPercent alone causes a status write."""
    world.until(lambda: world.node.store().get("status"), "a first status", within_seconds=30)
    world.node.disk.fill(52)
    world.advance(301)  # not `fill_disk`: its restart would write the status anyway
    world.until(
        lambda: world.node.store()["status"]["capacity"]["usedPercent"] == 50,
        "the usage is reported",
    )


def require_invalid(world: World) -> None:
    """Raise Unsupported if the plugin accepts the spec as valid."""
    if world.node.condition("Ready").get("status") == "True":
        raise Unsupported("the plugin is ready under a spec whose CA bundle does not exist")


@pytest.mark.rule("NS-RES-22", "NS-RES-23")
def test_an_invalid_spec_stops_downloads(world: World) -> None:
    """Under a spec that fails the plugin's check nothing starts, and cached trees mount."""
    held = world.artifact("held")
    world.node.unpublish(world.node.mount(held))
    tree = one_file("new.bin", b"new")
    new = world.artifact("new", repository=world.repository("acme/new", tree))
    world.reconfigure(lambda spec: spec["hub"].update(caBundleConfigMap="no-such-bundle"))
    with judging("NS-RES-22"):
        condition = world.until(
            lambda: (
                found if (found := world.node.condition("Ready")).get("status") != "True" else None
            ),
            "Ready turns False",
        )
        assert (condition["status"], condition["reason"]) == ("False", "InvalidConfiguration")
        requests_before = len(world.hub_requests())
        answer = world.node.publish(world.node.call(new))
        assert not answer.ok
        world.stay_idle(2)
        assert len(world.hub_requests()) == requests_before, "a download started"
    with judging("NS-RES-23"):
        require_invalid(world)
        assert world.node.publish(world.node.call(held, pod="again")).ok, (
            "a cached tree did not mount"
        )


@pytest.mark.rule("NS-RES-22", "NS-GC-08", "NS-GC-09")
@WITH_ADDITION
def test_an_invalid_spec_stops_collection(world: World, *, addition: bool) -> None:
    """Under a spec that fails the plugin's check an unused tree survives a full disk."""
    held = world.artifact()
    world.node.unpublish(world.node.mount(held))
    world.reconfigure(lambda spec: spec["hub"].update(caBundleConfigMap="no-such-bundle"))
    world.advance(30)
    require_invalid(world)
    world.node.disk.fill(95)
    world.advance(901)  # the grace period, and a pass after it
    with judging("NS-RES-22", "NS-GC-08", "NS-GC-09"):
        assert world.node.entry(held.digest).get("state") == "Ready", "the tree was collected"
    with judging("NS-GC-08"):
        assert "collection skipped" in world.node.condition("Ready")["message"]
        if addition:
            world.reconfigure(lambda spec: spec["hub"].pop("caBundleConfigMap"))
            world.until(
                lambda: not world.node.entry(held.digest), "it is collected", within_seconds=10
            )
