"""Downloads that resume before kubelet's next call."""

from __future__ import annotations

import json
import shutil

import pytest

from gpustack_delivery.errors import HubFault, ResolutionReason
from gpustack_delivery.vocabulary.resources import MODEL_ARTIFACTS
from spec_tests.waiting import eventually
from tests.unit.node.stage import Stage
from tests.unit.node.test_waiting_calls import open_call


@pytest.fixture
def digest(stage: Stage) -> str:
    """Return a digest that a Pod waits for, whose plugin has ended in the middle."""
    found = stage.start_blocked_download()
    stage.stop()
    return found


def test_a_plugin_that_starts_again_goes_on_at_once(stage: Stage, digest: str) -> None:
    """The first call after the restart waits for the download: the volume was pending before."""
    stage.start()
    eventually(lambda: stage.hub.fetching == 1, "the download")
    answer = open_call(stage, digest)
    stage.hub.gate.set()
    eventually(answer, "an answer")
    assert answer() == ("OK", "")
    assert not list((stage.cache / "ledger" / "waiting").iterdir())


def test_a_pod_has_waited_since_its_first_call(stage: Stage, digest: str) -> None:
    """The waiting time spans a restart of the plugin."""
    stage.clock.advance(60)
    stage.start()
    assert stage.metric("gpustack_model_manager_waiting_pods") == 1
    stage.hub.gate.set()
    stage.mounted(digest)
    assert stage.metric("gpustack_model_manager_waiting_pods") == 0
    assert stage.metric("gpustack_model_manager_mount_wait_seconds_count") == 1
    assert stage.metric("gpustack_model_manager_mount_wait_seconds_sum") >= 60


def test_nothing_is_downloaded_for_a_pod_that_is_gone(stage: Stage, digest: str) -> None:
    """kubelet has removed its folder."""
    shutil.rmtree(stage.pods / "u1")
    listed = len(stage.hub.listed)
    stage.start()
    other = stage.artifact("other", repository="org/other", files={"a": b"other"})
    stage.hub.gate.set()
    stage.mounted(other, "u2", name="other")
    assert [repository for repository, _, _ in stage.hub.listed[listed:]] == ["org/other"]
    assert not list((stage.cache / "ledger" / "waiting").iterdir())


def test_an_artifact_with_a_secret_waits_for_kubelet(stage: Stage, digest: str) -> None:
    """Without its credential an attempt would only fail, and the next one would have to pause."""
    artifact = stage.kube.get(MODEL_ARTIFACTS, "qwen", "team-a")
    artifact["spec"]["source"]["huggingFace"]["secretRef"] = {"name": "token"}
    stage.kube.put(MODEL_ARTIFACTS, artifact)
    listed = len(stage.hub.listed)
    stage.start()
    eventually(lambda: stage.condition("Ready").get("reason") == "Serving", "a report")
    stage.hub.gate.set()
    stage.mounted(digest, token="good")
    assert {token and token.reveal() for _, _, token in stage.hub.listed[listed:]} == {"good"}


def test_a_corrected_hub_configuration_is_tried_at_once(stage: Stage) -> None:
    """The backoff ends, and the download starts without a mount call."""
    digest = stage.artifact()
    stage.hub.listing_fault = HubFault(ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 503")
    stage.start()
    eventually(lambda: stage.publish(digest)[0] == "UNAVAILABLE", "the failure")
    stage.hub.listing_fault = None
    stage.configure(generation=2, hub={"huggingFaceEndpoint": "https://mirror.example"})
    eventually(lambda: stage.model(digest).get("state") == "Ready", "a published tree")


def test_a_clock_that_is_behind_after_a_boot_costs_no_download(stage: Stage, digest: str) -> None:
    """A request time in the future does not make a partial download stale."""
    (note,) = (stage.cache / "ledger" / "digests").iterdir()
    record = json.loads(note.read_bytes()) | {"lastAskedTime": "2040-01-01T00:00:00.000000Z"}
    note.write_text(json.dumps(record))
    stage.kube.remove(MODEL_ARTIFACTS, "qwen", "team-a")  # so nothing goes on yet
    stage.start()
    eventually(lambda: stage.condition("Ready").get("reason") == "Serving", "a report")
    assert (stage.cache / "partial" / digest.removeprefix("sha256:")).is_dir()
