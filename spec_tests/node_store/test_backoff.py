"""node-store#download-and-verification: backoff, cancellation and resume."""

from __future__ import annotations

from typing import Any, Final

import pytest

from emulator.hubs.broken_bodies import Stall
from emulator.hubs.wrong_answers import Status
from spec_tests.conditions import failed, retry_at, stalled
from spec_tests.contract import ExpectedFile, ExpectedTree, large, one_file, pseudo_random
from spec_tests.judging import ADDITION, WITH_ADDITION, judging
from spec_tests.nodes import remove_files
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.targets import Inapplicable
from spec_tests.worlds import TINY

MODEL: Final = "model.safetensors"


def unavailable(world: World) -> Any:
    """Let the hub fail every listing."""
    return world.hub.faults.add(Status(503), at="tree")


def slow(world: World, seconds: int) -> Artifact:
    """Create an artifact whose download takes so long under the node's bandwidth limit."""
    # A resume may keep whole files only, so a small one comes first.
    small = ExpectedFile("first.bin", pseudo_random(50_000, seed=6), lfs=True)
    tree = ExpectedTree((small, ExpectedFile(MODEL, large(10, seed=6), lfs=True)))
    world.reconfigure(
        lambda spec: spec["download"].update(bytesPerSecond=tree.size_bytes // seconds)
    )
    return world.artifact(repository=world.repository("acme/slow", tree))


@pytest.mark.rule("NS-DL-24", "NS-RES-10", "NS-FR-03")
def test_backoff_doubles_from_a_minute_to_an_hour(world: World, target: Any) -> None:
    """The first failure waits one minute, each further one twice as long, and none over an hour."""
    artifact = world.artifact()
    unavailable(world)
    call = world.node.call(artifact)
    waits, before = [], 0.0
    for _ in range(8):
        began = world.now()
        assert world.node.publish(call).code == "ABORTED"
        entry = failed(world, artifact, retry_after=before)
        with judging("NS-FR-03"):
            assert entry["reason"] == "SourceUnavailable"
        with judging("NS-RES-10"):
            assert entry["reason"]
            assert entry["message"]
            assert retry_at(entry) > began, "retryTime is not in the future"
        if "downloads" not in target.levels:
            return  # only NS-DL-24 needs the three hours
        before = retry_at(entry)
        assert before > began, "retryTime is not in the future"
        waits.append(round((before - began) / 60))
        world.advance(before - world.now() + 1)
    assert waits == [1, 2, 4, 8, 16, 32, 60, 60]


@pytest.mark.rule("NS-DL-24")
def test_a_success_resets_the_backoff(world: World) -> None:
    """After a publication nothing is left of the failures, and the next waits one minute again."""
    artifact = world.artifact()
    rule = unavailable(world)
    call = world.node.call(artifact)
    world.node.publish(call)
    first = failed(world, artifact)
    world.advance(61)
    world.node.publish(call)
    second = failed(world, artifact, retry_after=retry_at(first))
    world.hub.faults.remove(rule)
    world.advance(121)
    world.node.mount(artifact)
    world.until(
        lambda: world.node.entry(artifact.digest)["state"] == "Ready", "the entry is Ready again"
    )
    entry = world.node.entry(artifact.digest)
    assert "retryTime" not in entry
    assert not entry.get("reason")
    found = world.node.markers(call, artifact)
    if not found:
        raise Inapplicable("the plugin keeps no marker file with the digest for the test to delete")
    assert world.node.unpublish(call).ok
    world.node.stop_plugin()
    remove_files(found)
    unavailable(world)
    world.node.start_plugin()
    world.advance(5)
    began = world.now()
    world.node.publish(call)
    third = failed(world, artifact, retry_after=retry_at(second))
    assert round((retry_at(third) - began) / 60) == 1


@pytest.mark.rule("NS-DL-26", "NS-FR-07")
def test_a_mount_in_backoff_fails_without_a_hub_request(world: World) -> None:
    """Until retryTime a mount gets Unavailable with the reason, and causes no hub request."""
    artifact = world.artifact()
    unavailable(world)
    call = world.node.call(artifact)
    world.node.publish(call)
    entry = failed(world, artifact)
    requests_before = len(world.hub_requests())
    with judging("NS-FR-07"):
        assert "SourceUnavailable" in world.node.publish(call).message
    for seconds in (0, 1, 25):
        world.advance(seconds)
        answer = world.node.publish(call)
        assert answer.code == "UNAVAILABLE", answer
        assert len(world.hub_requests()) == requests_before, "requests to the hub"
    world.advance(retry_at(entry) - world.now() + 1)
    assert world.node.publish(call).code == "ABORTED"


@pytest.mark.rule("NS-DL-25")
def test_backoff_survives_a_restart(world: World) -> None:
    """A new plugin knows the failures, their number and the time of the next attempt."""
    artifact = world.artifact()
    unavailable(world)
    call = world.node.call(artifact)
    world.node.publish(call)
    first = failed(world, artifact)
    world.node.restart_plugin()
    world.advance(5)
    assert world.node.publish(call).code == "UNAVAILABLE"
    assert world.node.entry(artifact.digest)["retryTime"] == first["retryTime"]
    world.advance(retry_at(first) - world.now() + 1)
    began = world.now()
    assert world.node.publish(call).code == "ABORTED"
    second = failed(world, artifact, retry_after=retry_at(first))
    assert round((retry_at(second) - began) / 60) == 2, "the backoff did not double"


@pytest.mark.rule("NS-DL-27", "NS-FR-02")
def test_a_corrected_secret_succeeds_after_the_backoff(world: World) -> None:
    """A refused credential backs off; the call after that brings the new one."""
    repository = world.repository("acme/private", private=True)
    artifact = world.artifact(repository=repository)
    wrong = artifact.with_token("hf_wrong")
    world.node.publish(world.node.call(wrong))
    entry = failed(world, artifact)
    with judging("NS-FR-02"):
        assert entry["reason"] == "AccessDenied"
    assert world.node.publish(world.node.call(artifact)).code == "UNAVAILABLE"
    world.advance(61)
    call = world.node.mount(artifact)
    assert world.node.read_all(call) == TINY.contents()


@pytest.mark.rule("NS-DL-29", "NS-FR-06", "NS-DL-28", "NS-MET-04")
@WITH_ADDITION
def test_an_attempt_without_mount_calls_is_canceled(world: World, *, addition: bool) -> None:
    """Five minutes without a mount end the attempt; the next mount resumes it at once."""
    artifact = slow(world, seconds=1200)
    call = world.node.call(artifact)
    assert world.node.publish(call).code == "ABORTED"
    world.advance(200)
    assert world.node.entry(artifact.digest)["state"] == "Downloading"
    world.advance(101)
    world.until(
        lambda: world.node.entry(artifact.digest).get("state") != "Downloading",
        "the attempt is over",
        within_seconds=60,
    )
    with judging("NS-MET-04"):
        counted = world.node.metrics()
        assert counted.value("gpustack_model_manager_materializations_total", result="Canceled")
    requests_before = len(world.hub_requests(host="cdn"))
    world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=0))
    with judging("NS-DL-28"):
        assert world.node.publish(call).code == "ABORTED", "it backs off"
    world.node.mount(artifact)
    again = sum(entry.sent_bytes for entry in world.hub_requests(host="cdn")[requests_before:])
    assert again < artifact.tree.size_bytes, "the download did not resume"
    if addition:
        assert again < 10 * 2**20, "the unfinished file was downloaded from its beginning"


@pytest.mark.rule("NS-DL-29")
def test_mount_retries_keep_an_attempt_alive(world: World) -> None:
    """A mount every two minutes, which is kubelet's slowest, keeps an attempt alive."""
    artifact = slow(world, seconds=1200)
    call = world.node.call(artifact)
    for _ in range(5):
        assert world.node.publish(call).code == "ABORTED"
        world.advance(120)
    assert world.node.entry(artifact.digest)["state"] == "Downloading"
    pages = [(entry.path, entry.query) for entry in world.hub_requests("/api/models/*/tree/*")]
    assert len(pages) == len(set(pages)), "a new attempt listed the files again"


@pytest.mark.rule("NS-DL-15")
def test_a_stalled_range_is_retried_from_its_last_byte(world: World) -> None:
    """Thirty seconds without a byte, and the rest of the range is asked for again."""
    artifact = world.artifact()
    world.hub.faults.add(Stall(offset=200_000), path=MODEL, times=1)
    call = world.node.call(artifact)
    world.node.publish(call)
    stalled(world)
    requests_before = len(world.hub_requests(host="cdn"))
    world.advance(25)
    assert len(world.hub_requests(host="cdn")) == requests_before, "retried within thirty seconds"
    world.advance(10)
    world.node.mount(artifact)
    ranges = [entry.range for entry in world.hub_requests(host="cdn")]
    assert ranges[-1] in {"bytes=200000-299999", "bytes=200000-"}


@pytest.mark.rule("NS-DL-15")
@ADDITION
def test_a_range_that_stays_silent_fails_the_attempt(world: World) -> None:
    """The range is still retried after 160 seconds, and the attempt has failed after 260."""
    artifact = world.artifact()
    world.hub.faults.add(Stall(offset=1000), path=MODEL)
    world.node.publish(world.node.call(artifact))
    stalled(world)
    for _ in range(8):
        world.advance(20)
    assert world.node.entry(artifact.digest)["state"] == "Downloading"
    world.expect(
        "state", lambda: world.node.entry(artifact.digest)["state"], "Failed", within_seconds=100
    )


@pytest.mark.rule("NS-DL-18")
@pytest.mark.parametrize("after", ["an outage", pytest.param("a restart", marks=ADDITION)])
def test_a_download_resumes_mid_file(world: World, after: str) -> None:
    """When an attempt has ended in mid-file, the next does not download the whole file again."""
    size = 200 * 2**20
    tree = one_file(MODEL, large(200, seed=5))
    artifact = world.artifact(repository=world.repository("acme/large", tree))
    world.hub.faults.add(Stall(offset=150 * 2**20), path=MODEL)
    call = world.node.call(artifact)
    world.node.publish(call)
    stalled(world)
    world.advance(1)
    if after == "a restart":
        world.node.stop_plugin()
    else:
        world.hub.faults.add(Status(503), at="any")
        world.advance(30)  # the stalled range is asked for again
        failed(world, artifact)
    world.hub.faults.clear()
    requests_before = len(world.hub_requests(host="cdn"))
    if after == "a restart":
        world.node.start_plugin()
    world.node.mount(artifact)
    again = sum(entry.sent_bytes for entry in world.hub_requests(host="cdn")[requests_before:])
    assert again < size, f"bytes fetched after {after} at 150 of 200 MiB"
    assert world.node.read_all(call) == tree.contents()


@pytest.mark.rule("NS-DL-30")
def test_a_pod_starts_at_kubelets_next_retry(world: World) -> None:
    """A Pod that waited for a long download is up within kubelet's longest pause."""
    artifact = world.artifact()
    world.hub.faults.add(Stall(offset=200_000), path=MODEL)
    pod = world.pod(artifact)
    for _ in range(8):
        world.advance(20)
        assert pod.phase() == "Pending"
    world.hub.faults.clear()
    # A plugin that has given the range up by now needs its backoff, and kubelet's next call.
    world.expect(
        "state", lambda: world.node.entry(artifact.digest).get("state"), "Ready", within_seconds=300
    )
    answer = world.node.publish(world.node.call(artifact, pod="other"))
    assert answer.ok, f"a retry after the download {answer}"
    pod.wait_until_running(within_seconds=130)
