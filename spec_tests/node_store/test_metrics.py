"""node-store#metrics: what the plugin's HTTPS port serves."""

from __future__ import annotations

from typing import Final

import pytest

from emulator.hubs.broken_bodies import Stall
from emulator.hubs.wrong_answers import Status
from spec_tests.conditions import failed, ready, stalled
from spec_tests.contract import METADATA_BYTES
from spec_tests.judging import WITH_ADDITION, judging
from spec_tests.observe import fetch
from spec_tests.scenario import World
from spec_tests.worlds import TINY

PREFIX: Final = "gpustack_model_manager"


@pytest.mark.rule("NS-MET-01")
def test_health_and_metrics_share_the_secure_port(world: World) -> None:
    """readyz, livez and metrics answer over HTTPS on one port."""
    assert "https:" in world.node.url
    # A plugin may listen before it is ready.
    world.expect("HTTP status of /readyz", lambda: fetch(f"{world.node.url}/readyz")[0], 200)
    for path in ("/livez", "/metrics"):
        assert fetch(world.node.url + path)[0] == 200, f"HTTP status of {path}"


@pytest.mark.rule("NS-MET-02", "NS-MET-04", "NS-MET-05")
def test_a_publication_is_counted(world: World) -> None:
    """Bytes by source, one published attempt, and its whole duration in the histogram."""
    artifact = world.artifact()
    world.hub.faults.add(Stall(offset=1000), path="model.safetensors")
    began = world.now()
    world.node.publish(world.node.call(artifact))
    stalled(world)
    running = world.now()
    world.advance(5)
    least = world.now() - running
    world.node.publish(world.node.call(artifact))
    world.hub.faults.clear()
    world.node.mount(artifact)
    ready(world, artifact)
    metrics = world.node.metrics
    with judging("NS-MET-05"):
        count = f"{PREFIX}_publish_duration_seconds_count"
        assert world.until(lambda: metrics().value(count), "the publication is counted") == 1
        seconds = metrics().value(f"{PREFIX}_publish_duration_seconds_sum")
        assert least <= seconds <= world.now() - began
    with judging("NS-MET-02"):
        assert metrics().value(f"{PREFIX}_download_bytes_total", source="hub") == TINY.size_bytes
    with judging("NS-MET-04"):
        assert metrics().value(f"{PREFIX}_materializations_total", result="published") == 1


@pytest.mark.rule("NS-MET-03")
@WITH_ADDITION
def test_mount_calls_are_counted_by_their_result(world: World, *, addition: bool) -> None:
    """A call that mounts is a hit or materialized, a waiting one pending, a refused one denied."""
    artifact = world.artifact()
    world.hub.faults.add(Stall(offset=1000), path="model.safetensors")
    first = world.pod(artifact)
    world.until(first.failed_mounts, "the first call is answered", within_seconds=30)
    stalled(world)
    world.hub.faults.clear()
    first.wait_until_running()
    world.node.mount(artifact, pod="second")
    world.node.publish(world.node.call(artifact, namespace="stranger"))
    metrics = world.node.metrics()
    counted = {
        result: metrics.value(f"{PREFIX}_mounts_total", result=result)
        for result in ("hit", "materialized", "denied", "pending")
    }
    mounts = (counted["hit"], counted["materialized"])
    assert mounts in ([(1, 1)] if addition else [(1, 1), (2, 0)]), "hit and materialized"
    assert min(counted["pending"], counted["denied"]) >= 1, counted  # a real kubelet retries both


@pytest.mark.rule("NS-MET-04")
@pytest.mark.parametrize(("status", "reason"), [(503, "SourceUnavailable"), (403, "AccessDenied")])
def test_a_failed_attempt_is_counted_under_its_reason(
    world: World, status: int, reason: str
) -> None:
    """An attempt that failed counts once, under its reason."""
    artifact = world.artifact()
    world.hub.faults.add(Status(status), at="tree")
    world.node.publish(world.node.call(artifact))
    failed(world, artifact)
    counted = world.node.metrics()
    name = f"{PREFIX}_materializations_total"
    by_result = {
        result: counted.value(name, result=result)
        for result in ("published", "SourceUnavailable", "AccessDenied")
    }
    assert {result for result, count in by_result.items() if count} == {reason}
    assert by_result[reason] == 1


@pytest.mark.rule("NS-MET-07")
def test_the_gauges_agree_with_the_status(world: World) -> None:
    """stored_bytes and capacity_bytes are the figures of status.capacity."""
    artifact = world.artifact()
    world.node.mount(artifact)
    ready(world, artifact)

    def agree() -> bool:
        capacity, metrics = world.node.store()["status"]["capacity"], world.node.metrics()
        reported = (capacity["storedBytes"], capacity["totalBytes"])
        return reported == (
            metrics.value(f"{PREFIX}_stored_bytes"),
            metrics.value(f"{PREFIX}_capacity_bytes"),
        )

    world.until(agree, "the gauges say what the status says", within_seconds=30)


@pytest.mark.rule("NS-MET-06")
@WITH_ADDITION
def test_collected_bytes_are_counted(world: World, *, addition: bool) -> None:
    """What a collection removed is added to gc_removed_bytes_total."""
    artifact = world.artifact()
    world.node.unpublish(world.node.mount(artifact))
    world.advance(900)
    world.node.disk.resize(1_000_000)
    world.node.fill_disk(90)
    world.until(lambda: not world.node.entry(artifact.digest), "the tree is collected")
    removed = world.node.metrics().value(f"{PREFIX}_gc_removed_bytes_total")
    assert TINY.size_bytes <= removed <= TINY.size_bytes + (0 if addition else METADATA_BYTES)
