"""Downloads that resume before kubelet's next call."""

import errno
import json
import shutil
import threading
from pathlib import Path

import pytest

from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS
from gpustack_delivery.errors import AttemptError, FailureReason, ResolutionReason, SourceError
from gpustack_delivery.kube.informer import Informer
from gpustack_delivery.store.checks.inspection import Inspection
from gpustack_delivery.store.layout import CacheRoot
from gpustack_delivery.store.ledger.waiting_volumes import WaitingVolumes
from spec_tests.waiting import eventually
from tests.unit.node.csi.test_waiting_calls import start_waiting_call
from tests.unit.node.harness import NodeHarness


@pytest.fixture
def digest(node: NodeHarness) -> str:
    """Return a digest that a Pod waits for; the plugin was stopped during its download."""
    found = node.start_blocked_download()
    node.stop()
    return found


def test_a_restarted_plugin_resumes_without_a_mount_call(node: NodeHarness, digest: str) -> None:
    """The download resumes at startup, and the waiting Pod's next mount call waits for its end."""
    node.start()
    eventually(lambda: node.hub.fetching == 1, "the download")
    call = start_waiting_call(node, digest)
    node.hub.gate.set()
    assert call.result(timeout=20) == ("OK", "")
    assert not list((node.cache / "ledger" / "waiting").iterdir())


def test_a_download_resumes_before_the_cache_is_inspected(
    node: NodeHarness, digest: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The startup check of the cache is slow after a reboot, as it reads every file's metadata."""
    inspecting, resumed = threading.Event(), threading.Event()
    run, list_all = Inspection.run, Informer._list

    def inspect_slowly(*arguments):
        inspecting.set()
        return resumed.wait(60) and run(*arguments)

    def list_slowly(informer):
        inspecting.wait(0.3)  # a real API server answers after the reporter's thread has started
        list_all(informer)

    monkeypatch.setattr(Inspection, "run", inspect_slowly)
    monkeypatch.setattr(Informer, "_list", list_slowly)
    node.start(wait=False)
    try:
        eventually(lambda: node.hub.fetching == 1, "the download")
    finally:
        resumed.set()


def test_the_measured_wait_of_a_pod_spans_a_restart_of_the_plugin(
    node: NodeHarness, digest: str
) -> None:
    node.clock.advance(60)
    node.start()
    assert node.metric("gpustack_model_manager_waiting_pods") == 1
    node.hub.gate.set()
    node.mount(digest)
    assert node.metric("gpustack_model_manager_waiting_pods") == 0
    assert node.metric("gpustack_model_manager_mount_wait_seconds_count") == 1
    assert node.metric("gpustack_model_manager_mount_wait_seconds_sum") >= 60


def test_nothing_is_downloaded_for_a_pod_that_is_gone(node: NodeHarness, digest: str) -> None:
    """The record of a waiting volume is dropped if kubelet has removed its folder."""
    shutil.rmtree(node.pods / "u1")
    listed = len(node.hub.listed)
    node.start()
    other = node.add_artifact("other", repository="org/other", files={"a": b"other"})
    node.hub.gate.set()
    node.mount(other, "u2", name="other")
    assert [repository for repository, _, _ in node.hub.listed[listed:]] == ["org/other"]
    assert not list((node.cache / "ledger" / "waiting").iterdir())


def test_an_artifact_with_a_secret_waits_for_kubelet(node: NodeHarness, digest: str) -> None:
    """After a restart, a private model's download resumes only when a mount call brings the token.

    Without the credential an attempt would fail and start a backoff.
    """
    artifact = node.kube.get(MODEL_ARTIFACTS, "qwen", "team-a")
    artifact["spec"]["source"]["huggingFace"]["secretRef"] = {"name": "token"}
    node.kube.put(MODEL_ARTIFACTS, artifact)
    listed = len(node.hub.listed)
    node.start()
    eventually(lambda: node.condition("Ready").get("reason") == "Serving", "a report")
    node.hub.gate.set()
    node.mount(digest, token="good")
    assert {token and token.reveal() for _, _, token in node.hub.listed[listed:]} == {"good"}


def test_a_corrected_hub_configuration_is_tried_at_once(node: NodeHarness) -> None:
    """A new hub endpoint restarts a failed download, without its backoff or a new mount call."""
    digest = node.add_artifact()
    node.hub.listing_error = SourceError(ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 503")
    node.start()
    eventually(lambda: node.publish(digest)[0] == "UNAVAILABLE", "the failure")
    node.hub.listing_error = None
    node.configure(generation=2, hub={"huggingFaceEndpoint": "https://mirror.example"})
    eventually(lambda: node.model(digest).get("state") == "Ready", "a published tree")


def test_a_correction_while_the_plugin_is_down_ends_the_backoff(node: NodeHarness) -> None:
    """A changed hub endpoint ends the backoff, but a restart alone does not."""
    digest = node.add_artifact()
    node.hub.listing_error = SourceError(ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 503")
    node.start()
    eventually(lambda: "503" in node.publish(digest)[1], "the failure")
    node.hub.listing_error = None
    node.restart()
    node.configure(generation=2)
    eventually(lambda: node.status().get("observedGeneration") == 2, "a report")
    assert node.publish(digest)[0] == "UNAVAILABLE"
    node.stop()
    node.configure(generation=3, hub={"huggingFaceEndpoint": "https://mirror.example"})
    node.start()
    eventually(lambda: node.model(digest).get("state") == "Ready", "a published tree")


def test_raising_the_watermark_ends_the_backoff_of_a_model_that_did_not_fit(
    node: NodeHarness,
) -> None:
    digest = node.add_artifact()
    node.disk.used_bytes = node.disk.total_bytes * 76 // 100
    node.start()
    eventually(lambda: "InsufficientCapacity" in node.publish(digest)[1], "the failure")
    node.configure(generation=2, watermarks={"highPercent": 74, "lowPercent": 70})
    eventually(lambda: node.status().get("observedGeneration") == 2, "a report")
    assert node.publish(digest)[0] == "UNAVAILABLE"
    assert len(node.hub.listed) == 1
    node.configure(generation=3, watermarks={"highPercent": 79, "lowPercent": 70})
    eventually(lambda: node.model(digest).get("state") == "Ready", "a published tree")


def test_turning_peer_sync_on_ends_the_backoff_of_a_model_without_a_source(
    node: NodeHarness,
) -> None:
    digest = node.add_artifact()
    node.hub.listing_error = SourceError(ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 503")
    node.start()
    eventually(lambda: "503" in node.publish(digest)[1], "the failure")
    node.hub.listing_error = None
    node.configure(generation=2, peerSyncEnabled=False)
    eventually(lambda: node.status().get("observedGeneration") == 2, "a report")
    assert node.publish(digest)[0] == "UNAVAILABLE"
    node.configure(generation=3, peerSyncEnabled=True)
    eventually(lambda: node.model(digest).get("state") == "Ready", "a published tree")


def change_hub(node: NodeHarness) -> None:
    """Change the node's Hugging Face endpoint, and wait until the plugin has applied it."""
    node.configure(generation=2, hub={"huggingFaceEndpoint": "https://mirror.example"})
    eventually(lambda: node.status().get("observedGeneration") == 2, "the new spec")


def make_unreadable(patch: pytest.MonkeyPatch, folder: Path) -> None:
    stat = Path.stat

    def failing_stat(path: Path, **options: bool) -> object:
        if path.is_relative_to(folder):
            raise OSError(errno.EIO, "failed")
        return stat(path, **options)

    patch.setattr(Path, "stat", failing_stat)


def test_a_pod_with_an_unreadable_folder_keeps_its_record(
    node: NodeHarness, digest: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = CacheRoot(node.cache, node.disk)
    with monkeypatch.context() as patch:
        make_unreadable(patch, node.pods)
        WaitingVolumes(root, node.disk).load()
    assert len(list(root.waiting.iterdir())) == 1


def test_an_unreadable_folder_of_one_pod_does_not_delay_the_next(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = node.add_artifact()
    second = node.add_artifact("other", repository="org/other", files={"a": b"other"})
    node.hub.listing_error = SourceError(ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 503")
    node.start()
    eventually(lambda: "503" in node.publish(first, "u1")[1], "the first failure")
    eventually(lambda: "503" in node.publish(second, "u2", name="other")[1], "the second failure")
    node.hub.listing_error = None
    with monkeypatch.context() as patch:
        make_unreadable(patch, node.pods / "u1")
        change_hub(node)
    eventually(lambda: node.model(second).get("state") == "Ready", "a published tree")


def test_a_stalled_download_moves_to_the_corrected_hub(node: NodeHarness) -> None:
    digest = node.start_blocked_download()
    change_hub(node)
    node.advance_until(lambda: len(node.hub.listed) == 2, "a second listing")
    node.hub.gate.set()
    eventually(lambda: node.model(digest).get("state") == "Ready", "a published tree")


def test_a_failure_of_the_previous_hub_starts_no_backoff(node: NodeHarness) -> None:
    digest = node.start_blocked_download()
    change_hub(node)
    node.hub.fetch_fault = AttemptError(FailureReason.SOURCE_UNAVAILABLE, "HTTP 503")
    node.hub.gate.set()
    eventually(lambda: node.model(digest).get("state") == "Failed", "the failure")
    assert len(node.hub.listed) == 2


def test_a_clock_that_is_behind_removes_no_partial(node: NodeHarness, digest: str) -> None:
    """A partial is not stale just because the time of its last mount call lies in the future."""
    (path,) = (node.cache / "ledger" / "digests").iterdir()
    record = json.loads(path.read_bytes()) | {"lastAskedTime": "2040-01-01T00:00:00.000000Z"}
    path.write_text(json.dumps(record))
    node.kube.remove(MODEL_ARTIFACTS, "qwen", "team-a")  # so that the download is not resumed
    node.start()
    eventually(lambda: node.condition("Ready").get("reason") == "Serving", "a report")
    assert (node.cache / "partial" / digest.removeprefix("sha256:")).is_dir()
