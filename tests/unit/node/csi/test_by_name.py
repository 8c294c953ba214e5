"""Volumes that use `artifactName`, and volume attributes that are unknown or misspelled."""

from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from gpustack_delivery.api_types.resources import EVENTS, MODEL_ARTIFACTS
from spec_tests.waiting import eventually
from tests.unit.node.csi.test_waiting_calls import waiting_calls
from tests.unit.node.harness import FILES, NodeHarness

BY_NAME = {"artifactName": "qwen"}
OTHER_FILES = {"a": b"another revision"}


def recreate(node: NodeHarness, files: dict[str, bytes]) -> str:
    """Give the artifact a new UID and these files; return its digest."""
    digest = node.add_artifact(files=files)
    body = node.kube.stored(MODEL_ARTIFACTS, "qwen", "team-a")
    node.kube.put(MODEL_ARTIFACTS, body | {"metadata": body["metadata"] | {"uid": "new"}})
    eventually(lambda: node.kube.watchers_idle)
    return digest


def second_call(node: NodeHarness) -> Future[tuple[str, str]]:
    """Start a plugin, and ask twice to mount a missing artifact; return the waiting second call."""
    node.start()
    node.call_seconds = 120
    code, message = node.publish("", attributes=BY_NAME)
    assert code == "PERMISSION_DENIED"
    assert "there is no 'qwen'" in message
    pool = ThreadPoolExecutor(1)
    call = pool.submit(node.publish, "", attributes=BY_NAME)
    pool.shutdown(wait=False)
    eventually(lambda: waiting_calls() or call.done(), "a waiting call")
    assert not call.done(), call.result()
    return call


def test_a_volume_with_artifact_name_mounts_a_recreated_artifact(node: NodeHarness) -> None:
    """After an artifact is recreated, a volume mounts it by name, but not by the old UID."""
    digest = node.start_with_mount()
    recreate(node, FILES)
    assert node.publish(digest, "old-form")[0] == "PERMISSION_DENIED"
    assert node.publish("", "named", attributes=BY_NAME) == ("OK", "")
    assert node.publish("", "pinned", attributes=BY_NAME | {"manifestDigest": digest})[0] == "OK"


def test_a_volume_cannot_name_the_artifact_of_another_namespace(node: NodeHarness) -> None:
    pinned = BY_NAME | {"manifestDigest": node.start_with_mount()}
    assert node.publish("", "b", namespace="team-b", attributes=pinned)[0] == "PERMISSION_DENIED"


def test_a_running_pod_keeps_its_tree(node: NodeHarness) -> None:
    """A repeated mount call keeps the Pod's model even if the artifact was replaced or deleted.

    A restarted kubelet repeats its mount calls.
    """
    first = node.start_with_mount()
    node.mount("", "named", attributes=BY_NAME)
    second = recreate(node, OTHER_FILES)
    node.mount("", "later", attributes=BY_NAME)
    code, message = node.publish("", "pinned", attributes=BY_NAME | {"manifestDigest": first})
    assert code == "PERMISSION_DENIED"
    assert "must equal the manifestDigest" in message
    assert node.publish("", "named", attributes=BY_NAME) == ("OK", "")
    node.kube.remove(MODEL_ARTIFACTS, "qwen", "team-a")
    node.restart()
    node.call_seconds = 120
    assert node.publish("", "named", attributes=BY_NAME) == ("OK", "")
    roots = {str(mount.target): mount.root for mount in node.mounts.table()}
    assert first.removeprefix("sha256:") in roots[str(node.target("named"))]
    assert second.removeprefix("sha256:") in roots[str(node.target("later"))]


def test_a_call_waits_for_the_artifact_and_then_for_its_download(node: NodeHarness) -> None:
    """One mount call lasts through both waits, so kubelet's backoff adds no delay."""
    call = second_call(node)
    node.clock.advance(40)
    node.add_artifact()
    assert call.result(timeout=20) == ("OK", "")


def test_a_waiting_call_is_refused_if_the_artifact_does_not_appear(node: NodeHarness) -> None:
    call = second_call(node)
    node.advance_until(call.done, "the response")
    assert call.result()[0] == "PERMISSION_DENIED"
    assert node.metric('gpustack_model_manager_mounts_total{result="denied"}') == 2


def test_a_stop_ends_the_wait_for_an_artifact(node: NodeHarness) -> None:
    call = second_call(node)
    node.stop()
    assert call.result(timeout=20)[0] == "PERMISSION_DENIED"


def test_a_download_for_artifact_name_resumes_after_a_restart_without_a_call(
    node: NodeHarness,
) -> None:
    digest = node.add_artifact()
    node.hub.gate.clear()
    node.start()
    eventually(lambda: node.publish("", attributes=BY_NAME)[0] == "ABORTED")
    node.stop()
    node.hub.gate.set()
    node.start()
    node.advance_until(node.tree(digest).exists, "the publication")


@pytest.mark.parametrize(
    ("attributes", "advice"),
    [
        ({"artifactname": "qwen"}, "'artifactname' is unknown (did you mean artifactName?)"),
        ({"artifact_name": "qwen"}, "did you mean artifactName?"),
        ({"artifact": "qwen"}, "write artifactName for artifact"),
        (BY_NAME | {"manifestdigest": "x"}, "did you mean manifestDigest?"),
        (BY_NAME | {"secretRef": "hub"}, "nodePublishSecretRef"),
        (BY_NAME | {"revision": "v2"}, "'revision' is unknown (the attributes are artifactName,"),
        (BY_NAME | {"artifact": "qwen"}, "artifactName replaces artifact,"),
        (BY_NAME | {"artifactUID": "uid-team-a-qwen"}, "artifactName replaces artifactUID"),
        (BY_NAME | {"manifestDigest": ""}, "manifestDigest must be sha256:"),
        (BY_NAME | {"manifestDigest": "ab" * 32}, "manifestDigest must be sha256:"),
        ({"artifactName": "team-a/qwen"}, "the Pod's own namespace"),
        ({"artifactName": ""}, "the Pod's own namespace"),
    ],
)
def test_a_mistyped_attribute_is_refused_at_once_with_advice(
    node: NodeHarness, attributes: dict[str, str], advice: str
) -> None:
    node.add_artifact()
    node.start()
    node.call_seconds = 120
    for _ in range(2):
        code, message = node.publish("", attributes=attributes)
        assert code == "PERMISSION_DENIED"
        assert advice in message


def test_a_volume_with_an_extra_unknown_attribute_mounts_with_a_warning(node: NodeHarness) -> None:
    """A running Pod may have such a volume, so it must not be refused."""
    digest = node.start_with_mount()
    whole = {"artifact": "qwen", "artifactUID": "uid-team-a-qwen", "manifestDigest": digest}
    assert node.publish("", "typo", attributes=whole | {"layuot": "Files"}) == ("OK", "")
    (event,) = eventually(lambda: [e for e in node.kube.all(EVENTS) if e["type"] == "Warning"])
    assert event["reason"] == "UnknownAttribute"
    assert event["involvedObject"]["uid"] == "typo"
    assert "did you mean layout?" in event["message"]
