"""node-store#download-and-verification: backoff, cancellation and resume."""

import math
from typing import Any, Final

import pytest

from emulator.contracts import Json
from emulator.hubs.broken_bodies import Close, Flip, Reset, Stall
from emulator.hubs.wrong_answers import HubDelay, Status
from spec_tests.conditions import failed, ready, retry_at, stalled
from spec_tests.contract import ExpectedFile, ExpectedTree, large, one_file, pseudo_random
from spec_tests.hops import expect_tokens_only_at_the_hub
from spec_tests.judging import ADDITION, WITH_ADDITION, go_on_without_waiting, judging
from spec_tests.node_steps import (
    DISK,
    ask,
    content_of,
    expect_answer,
    expect_delivery,
    expect_failure,
    expect_files,
    model,
    requests_since,
    unmount,
)
from spec_tests.nodes import remove_files
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.targets import Inapplicable, Unsupported

MODEL: Final = "model.safetensors"
TOLERANCE_SECONDS: Final = 10
"""How far a retryTime may be off, through rounding or a node's clock."""


def unavailable(world: World) -> Any:
    """Let the hub fail every listing."""
    return world.hub.faults.add(Status(503), at="tree")


def expect_backoff(world: World, entry: Json, began: float, minutes: int, what: str) -> None:
    """Check the retryTime of a failure that happened between `began` and now."""
    least = retry_at(entry) - world.now()
    most = retry_at(entry) - began
    if not least - TOLERANCE_SECONDS <= minutes * 60 <= most + TOLERANCE_SECONDS:
        raise AssertionError(
            f"retryTime after {what}: expected {minutes * 60} s later, found {most:.0f} s"
        )


def fail_once(world: World, artifact: Artifact, minutes: int, what: str) -> Json:
    """Start an attempt that fails at the hub, check its backoff, and return its status entry."""
    began = world.now()
    expect_answer(ask(world, artifact), "ABORTED", f"the mount that leads to {what}")
    entry = failed(world, artifact, retry_after=began)
    expect_backoff(world, entry, began, minutes, what)
    return entry


@pytest.mark.rule("NS-DL-24")
def test_backoff_doubles_from_a_minute_to_an_hour(world: World) -> None:
    """A digest fails 32 times for alternating reasons, while other digests fail and succeed. Its
    backoff is one minute at first, doubles up to one hour and stays there, and each digest counts
    its own failures.

    A delay that is doubled before it is capped overflows Go's Duration at the 29th failure.
    """
    artifact = world.artifact()
    failures = 32
    if not math.isinf(world.backend.max_advance_seconds):
        go_on_without_waiting("the 24 hours after the eighth failure")
        failures = 8
    for number in range(1, failures + 1):
        minutes = min(2 ** (number - 1), 60)
        status = 503 if number % 2 else 403
        world.hub.faults.add(Status(status), at="tree")
        entry = fail_once(world, artifact, minutes, f"failure number {number}")
        if number == 3:
            fail_once(world, model(world, "unlucky"), 1, "the first failure of another digest")
        world.hub.faults.clear()
        if number == 4:
            expect_delivery(world, model(world, "lucky"), "a download while another backs off")
        if number < failures:
            world.advance(retry_at(entry) - world.now() + 1)


@pytest.mark.rule("NS-RES-10")
def test_a_failed_entry_describes_the_latest_failure(world: World) -> None:
    """A digest fails twice for different reasons, and is then delivered. Its entry has the reason,
    message and retryTime of the latest failure, is Downloading during the third attempt, and keeps
    nothing of the failures once it is Ready.
    """
    artifact = world.artifact()
    messages = [""]
    for status, reason in ((503, "SourceUnavailable"), (403, "AccessDenied")):
        world.hub.faults.add(Status(status), at="tree")
        entry = expect_failure(world, artifact, reason, f"a listing that gets HTTP {status}")
        assert entry["message"] not in messages, f"the message after HTTP {status} is empty or old"
        messages.append(entry["message"])
        assert retry_at(entry) - world.now() > 0, "seconds until retryTime, just after the failure"
        world.hub.faults.clear()
        world.advance(retry_at(entry) - world.now() + 1)
    world.hub.faults.add(Stall(offset=1000), path=MODEL)
    ask(world, artifact)
    world.expect(
        "the state during an attempt that follows a failure",
        lambda: world.node.entry(artifact.digest).get("state"),
        "Downloading",
        within_seconds=5,
    )
    world.hub.faults.clear()
    entry = ready(world, artifact)
    left = {key: entry[key] for key in ("reason", "retryTime") if entry.get(key)}
    assert left == {}, "the fields of a failure in the Ready entry"


@pytest.mark.rule("NS-DL-24")
def test_a_success_resets_the_backoff(world: World) -> None:
    """A digest fails twice, the first time after 20 seconds, and is then published. Its tree is
    lost, and it fails again. Each backoff counts from its failure, and the last one is one minute
    again.
    """
    artifact = model(world, "model")
    world.hub.faults.add(HubDelay(), at="tree", times=1)
    world.hub.faults.add(Status(403), at="resolve")
    ask(world, artifact)
    stalled(world)
    world.advance(20)
    began = world.now()
    world.hub.faults.release()
    expect_backoff(world, failed(world, artifact), began, 1, "an attempt that ran for 20 s")
    world.advance(71)
    fail_once(world, artifact, 2, "the second failure")
    world.hub.faults.clear()
    world.advance(121)
    found = world.node.markers(world.node.mount(artifact, pod=artifact.name), artifact)
    if not found:
        raise Inapplicable("the plugin keeps no marker file with the digest for the test to delete")
    unmount(world, artifact)
    world.advance(1)
    world.node.stop_plugin()
    remove_files(found)
    unavailable(world)
    world.node.start_plugin()
    world.advance(5)
    fail_once(world, artifact, 1, "the first failure after a success")


@pytest.mark.rule("NS-DL-26")
@pytest.mark.parametrize(
    "reason", ["SourceUnavailable", "IntegrityMismatch", "InsufficientCapacity"]
)
def test_a_mount_in_backoff_fails_without_a_hub_request(
    worlds: Worlds, target: Any, reason: str
) -> None:
    """After a failure the Pod is replaced, a watermark changes, and another namespace asks for the
    digest. Until retryTime every mount gets Unavailable, causes no hub request and leaves retryTime
    as it is. The next mount starts an attempt.
    """
    disk_bytes = DISK if reason == "InsufficientCapacity" else 0
    world = worlds(disk_bytes=disk_bytes)
    artifact = world.artifact()
    theirs = world.artifact(namespace="team-b")
    if reason == "SourceUnavailable":
        unavailable(world)
    elif reason == "IntegrityMismatch":
        world.hub.faults.add(Flip(offset=1000), path=MODEL)
    elif "capacity" in target.levels:
        world.node.disk.fill(85)
    else:
        raise Inapplicable("reservations belong to the level capacity, which is not claimed")
    entry = expect_failure(world, artifact, reason, "a download with a faulty hub or a full disk")
    world.advance(1)
    before = len(world.hub_requests())
    expect_answer(ask(world, artifact), "UNAVAILABLE", f"a mount just after {reason}")
    unmount(world, artifact)
    world.reconfigure(lambda spec: spec["watermarks"].update(lowPercent=60))
    world.advance(max(retry_at(entry) - world.now() - 15, 0))
    for each in (artifact, theirs):
        what = f"the mount of a new Pod in {each.namespace}, 15 s before retryTime"
        expect_answer(ask(world, each, "new"), "UNAVAILABLE", what)
    world.advance(1)
    assert requests_since(world, before) == [], "hub requests during the backoff"
    retry_time = world.node.entry(artifact.digest)["retryTime"]
    assert retry_time == entry["retryTime"], "retryTime after mounts during the backoff"
    world.advance(max(retry_at(entry) - world.now() + 1, 0))
    expect_answer(ask(world, artifact), "ABORTED", "a mount one second after retryTime")


@pytest.mark.rule("NS-DL-25")
def test_backoff_survives_a_restart(world: World) -> None:
    """The plugin is stopped after a digest's first failure, and killed after its second. Each new
    plugin keeps the reason and retryTime, and goes on doubling the backoff.
    """
    artifact = world.artifact(repository=world.repository("acme/private", private=True))
    unavailable(world)
    entry = fail_once(world, artifact, 1, "the first failure")
    for end, minutes in ((world.node.stop_plugin, 2), (world.node.kill_plugin, 4)):
        end()
        world.node.start_plugin()
        world.advance(5)
        answer = ask(world, artifact)
        if answer.code == "ABORTED" and world.now() >= retry_at(entry):
            raise Unsupported("the plugin's restart took longer than the backoff that it must keep")
        expect_answer(answer, "UNAVAILABLE", "a mount in backoff after a restart")
        for key in ("reason", "retryTime"):
            assert world.node.entry(artifact.digest)[key] == entry[key], f"{key} after a restart"
        world.advance(retry_at(entry) - world.now() + 1)
        entry = fail_once(world, artifact, minutes, "a further failure after a restart")


@pytest.mark.rule("NS-DL-27")
def test_a_corrected_secret_succeeds_after_the_backoff(world: World) -> None:
    """The hub refuses a token, and the Secret is corrected. Mounts get Unavailable until retryTime,
    and the first attempt after it succeeds with the new token.
    """
    artifact = world.artifact(repository=world.repository("acme/private", private=True))
    wrong = artifact.with_token("hf_wrong")
    entry = expect_failure(world, wrong, "AccessDenied", "a download with a wrong token")
    for each in (wrong, artifact):
        expect_answer(ask(world, each), "UNAVAILABLE", "a mount just after AccessDenied")
    world.advance(retry_at(entry) - world.now() + 1)
    expect_delivery(world, artifact, "the first attempt with the corrected token")


@pytest.mark.rule("NS-DL-29", "NS-FR-06", "NS-DL-28", "NS-MET-04")
@WITH_ADDITION
def test_an_attempt_without_mount_calls_is_canceled(world: World, *, addition: bool) -> None:
    """For five minutes no authorized mount asks for a slow download, though other calls arrive. The
    attempt is canceled then and no sooner, writes nothing more, and the next mount resumes it.
    """
    other = model(world, "other")
    # A resume may keep whole files only. Of so many, some are finished in any order of requests.
    sizes = [10 * 2**20] if addition else range(200_001, 320_000, 3000)
    artifact = model(world, "slow", *sizes)
    rate = artifact.tree.size_bytes // 1200
    world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=rate))
    expect_answer(ask(world, artifact), "ABORTED", "the first mount")
    world.advance(270)
    state = world.node.entry(artifact.digest).get("state")
    assert state == "Downloading", "the state 270 s after the only mount call"
    ask(world, other)
    world.node.publish(world.node.call(artifact, namespace="stranger"))
    world.advance(31)
    world.until(
        lambda: world.node.entry(artifact.digest).get("state") != "Downloading",
        "the attempt is canceled five minutes after its last authorized mount call",
        within_seconds=60,
    )
    reason = world.node.entry(artifact.digest).get("reason") or "Canceled"  # it need not be listed
    assert reason == "Canceled", "the reason of an attempt that no mount asked for"
    world.advance(1)
    held = world.node.cached_bytes()
    world.advance(20)  # A longer wait could hide a backoff.
    grown = world.node.cached_bytes() - held
    assert grown < 10 * rate, "bytes written in the 20 s after the cancellation"
    before = len(world.hub_requests(host="cdn"))
    world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=0))
    with judging("NS-DL-28"):
        expect_answer(ask(world, artifact), "ABORTED", "the first mount after the cancellation")
    expect_files(world.node, world.node.mount(artifact), artifact.tree)
    with judging("NS-MET-04"):
        name = "gpustack_model_manager_materializations_total"
        counted = world.node.metrics().value(name, result="Canceled")
        assert counted == 1, "materializations_total for Canceled after one cancellation"
    again = sum(entry.sent_bytes for entry in world.hub_requests(host="cdn")[before:])
    assert again < artifact.tree.size_bytes, (
        "bytes that the resume fetched, against the whole model"
    )


@pytest.mark.rule("NS-DL-29", "NS-DL-15")
def test_mount_retries_keep_an_attempt_alive(world: World) -> None:
    """The Pod that started a slow download leaves, and a Pod of another namespace asks every two
    minutes, as kubelet does at its slowest. The same attempt still runs after eight minutes, and
    has repeated none of its slow ranges.
    """
    repository = world.repository("acme/slow", one_file(MODEL, large(10, seed=6)))
    first = world.artifact(repository=repository, namespace="team-a")
    second = world.artifact(repository=repository, namespace="team-b")
    world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=9000))
    ask(world, first)
    ask(world, second)
    unmount(world, first)
    for number in range(1, 5):
        world.advance(120)
        state = world.node.entry(first.digest).get("state")
        assert state == "Downloading", f"the state after {2 * number} minutes of mount calls"
        expect_answer(ask(world, second), "ABORTED", "a mount during the download")
    with judging("NS-DL-15"):
        asked = [entry.range for entry in world.hub_requests(host="cdn") if entry.method == "GET"]
        ends = {each.partition("-")[2] for each in asked}
        assert len(asked) == len(ends), f"requests for ranges that never stalled, {asked[:5]}"


@pytest.mark.rule("NS-DL-15")
def test_a_stalled_range_is_retried_from_its_last_byte(world: World) -> None:
    """A request for a file gets no response, its retry stalls at byte 200,000, and the next at byte
    250,000. Each time, the same attempt asks for the missing bytes after 30 seconds of silence and
    no sooner.
    """

    def requests() -> list[Any]:
        return [entry for entry in world.hub_requests(host="cdn") if entry.method == "GET"]

    # The model has no other file. If the hub answered other requests of the download, a plugin
    # could tell that the stalled one has a bad connection, and rightly repeat it sooner.
    tree = one_file(MODEL, pseudo_random(300_000, seed=1))
    artifact = world.artifact(repository=world.repository("acme/single", tree))
    for fault in (HubDelay(), Stall(offset=200_000), Stall(offset=250_000)):
        world.hub.faults.add(fault, path=MODEL, method="GET", times=1)
    ask(world, artifact)
    stalled(world)
    for offset in (0, 200_000, 250_000):
        before = len(requests())
        world.advance(30)
        what = f"the number of requests 30 s after a stall at byte {offset:,}"
        world.expect(what, lambda: len(requests()), before + 1, within_seconds=10)
        # The times are the hub's, so a test that looks late cannot find the silence too short.
        silent, retry = requests()[-2:]
        seconds = retry.started - silent.started
        assert seconds > 25, f"seconds from a stall at byte {offset:,} to the next request"
        start = (retry.range or "bytes=0-").partition("-")[0]
        assert start == f"bytes={offset}", "the start of the retried range"
    expect_delivery(world, artifact, "a download whose third retry was answered")
    expect_files(world.node, world.node.mount(artifact), artifact.tree)


@pytest.mark.rule("NS-DL-15")
def test_a_range_that_fails_once_is_retried(world: World) -> None:
    """The connection of each of 24 LFS and git files is closed or reset once, in the middle or
    before the last byte. No file's ranges keep failing, so the first attempt delivers the model.
    """
    files = []
    for size in range(2001, 4400, 100):
        lfs = size % 3 > 0
        path = f"{size}.bin" if lfs else f"{size}.json"
        files.append(ExpectedFile(path, content_of(path, size), lfs=lfs))
        fault = Close(offset=size - 1) if size % 200 == 1 else Reset(offset=1000)
        world.hub.faults.add(fault, path=path, times=1)
    artifact = world.artifact(repository=world.repository(tree=ExpectedTree(tuple(files))))
    expect_delivery(world, artifact, "a download with one broken connection for each file")
    expect_files(world.node, world.node.mount(artifact), artifact.tree)


@pytest.mark.rule("NS-DL-15")
@WITH_ADDITION
def test_a_range_that_stays_silent_fails_the_attempt(world: World, *, addition: bool) -> None:
    """A range stalls every time that it is requested. If the attempt fails, that is
    SourceUnavailable and no cancellation. Beyond the contract, it still runs after 160 seconds, and
    has failed after 260.
    """
    artifact = world.artifact(repository=world.repository(private=True))
    world.hub.faults.add(Stall(offset=1000), path=MODEL)
    world.node.publish(world.node.call(artifact))
    stalled(world)
    for _ in range(8):
        world.advance(20)
    early = world.node.entry(artifact.digest)
    for _ in range(5):
        world.advance(20)
    late = world.node.entry(artifact.digest)
    assert late, "the status must list a download that a mount asked for 260 s ago"
    if late["state"] != "Downloading":
        assert late.get("reason") == "SourceUnavailable", "the reason after a range stayed silent"
    if addition:
        assert early["state"] == "Downloading", "the state after 160 s"
        assert late["state"] == "Failed", "the state after 260 s"


@pytest.mark.rule("NS-DL-18", "NS-DL-22", "NS-DL-23")
@pytest.mark.usefixtures("claims_downloads")
@pytest.mark.parametrize("after", ["an outage", pytest.param("a restart", marks=ADDITION)])
def test_a_download_resumes_mid_file(world: World, after: str) -> None:
    """An attempt ends when 150 MiB of a private file of 200 MiB have arrived. The next attempt
    fetches less than the whole file, and the mounted file is correct. What is saved for it holds no
    token, and the content host gets none.
    """
    size = 200 * 2**20 + 4099  # No range's length divides it.
    tree = one_file(MODEL, large(201, seed=5)[:size])
    artifact = world.artifact(repository=world.repository("acme/large", tree, private=True))
    world.hub.faults.add(Stall(offset=150 * 2**20 + 12_345), path=MODEL)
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
    with judging("NS-DL-22"):
        assert world.leaks().get("NS-DL-22", []) == [], "tokens beside a partial download"
    requests_before = len(world.hub_requests(host="cdn"))
    if after == "a restart":
        world.node.start_plugin()
    world.node.mount(artifact)
    again = sum(entry.sent_bytes for entry in world.hub_requests(host="cdn")[requests_before:])
    assert again < size, f"bytes fetched after {after} at 150 MiB, against the whole file"
    expect_files(world.node, call, tree)
    with judging("NS-DL-23"):
        expect_tokens_only_at_the_hub(world)


@pytest.mark.rule("NS-DL-30")
@pytest.mark.kubelet
def test_a_pod_starts_at_kubelets_next_retry(world: World) -> None:
    """A Pod waits for a download for almost three minutes. After the publication it starts within
    kubelet's longest pause of about two minutes.
    """
    artifact = world.artifact()
    world.hub.faults.add(Stall(offset=200_000), path=MODEL)
    pod = world.pod(artifact)
    for _ in range(8):
        world.advance(20)
        assert pod.phase() == "Pending", "the Pod's phase during the download"
    world.hub.faults.clear()
    # A plugin that has given the range up by now needs its backoff, and kubelet's next call.
    world.expect(
        "the state after the hub has recovered",
        lambda: world.node.entry(artifact.digest).get("state"),
        "Ready",
        within_seconds=300,
    )
    answer = world.node.publish(world.node.call(artifact, pod="other"))
    expect_answer(answer, "OK", "the first mount after the publication")
    pod.wait_until_running(within_seconds=130)
