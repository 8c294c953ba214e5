"""Host failures and unexpected exceptions: the plugin responds, logs no secret and recovers."""

import logging
from pathlib import Path
from unittest.mock import patch

import pytest

from gpustack_delivery.csi_wire import csi_pb2
from gpustack_delivery.errors import HostError
from gpustack_delivery.node.csi.socket_server import driver_name
from spec_tests.waiting import eventually
from tests.unit.node.harness import NODE, NodeHarness

CANARY = "hf_0123456789"


def test_the_info_rpcs_describe_the_driver(node: NodeHarness) -> None:
    node.start()
    assert driver_name(node.socket, timeout_seconds=10) == "model.csi.gpustack.ai"
    identity = "/csi.v1.Identity"
    service = "/csi.v1.Node"
    info = node.call_empty(f"{identity}/GetPluginInfo", csi_pb2.GetPluginInfoResponse)
    assert info.vendor_version
    optional = node.call_empty(
        f"{identity}/GetPluginCapabilities", csi_pb2.GetPluginCapabilitiesResponse
    )
    assert not optional.capabilities
    assert not node.call_empty(f"{identity}/Probe", csi_pb2.ProbeResponse).HasField("ready")
    optional = node.call_empty(
        f"{service}/NodeGetCapabilities", csi_pb2.NodeGetCapabilitiesResponse
    )
    assert not optional.capabilities
    assert node.call_empty(f"{service}/NodeGetInfo", csi_pb2.NodeGetInfoResponse).node_id == NODE


def test_an_exception_in_a_call_is_internal_and_its_text_is_withheld(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """The text of an unknown error may hold anything, so neither kubelet nor the log gets it."""
    digest = node.start_with_mount()
    with patch.object(node.mounts, "bind_read_only", side_effect=ZeroDivisionError(CANARY)):
        code, message = node.publish(digest, "u2", token=CANARY)
    assert code == "INTERNAL"
    assert CANARY not in message
    assert "ZeroDivisionError" in caplog.text
    assert CANARY not in caplog.text


def test_an_exception_in_an_attempt_is_recorded_as_a_failure(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    digest = node.add_artifact(secret="hub")
    node.start()
    with patch.object(node.hub, "file_url", side_effect=ZeroDivisionError(CANARY)):
        eventually(lambda: "an internal error" in node.publish(digest, token=CANARY)[1])
    assert "ZeroDivisionError" in caplog.text
    assert CANARY not in caplog.text
    node.clock.advance(61)
    node.mount(digest)


def test_an_exception_does_not_stop_the_reporter(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    digest = node.add_artifact()
    node.start()
    eventually(lambda: node.condition("Ready").get("reason") == "Serving")
    with patch.object(node.plugin._cache.partials, "sizes", side_effect=ZeroDivisionError):
        node.mount(digest)
        eventually(lambda: "report failed" in caplog.text)
    node.advance_until(lambda: node.model(digest).get("state") == "Ready")


def test_a_reported_reference_is_withdrawn_when_the_mount_fails(node: NodeHarness) -> None:
    """The status shows `referenced` before the bind mount fails, and is corrected afterwards."""
    digest = node.start_with_mount()
    assert node.unpublish() == ("OK", "")
    eventually(lambda: node.model(digest) and not node.model(digest).get("referenced"))

    def bind(source: Path, target: Path) -> None:
        node.plugin._reporter.trigger.fire()
        eventually(lambda: node.model(digest).get("referenced"), "the report")
        raise HostError("mount failed")

    node.mounts.bind_read_only = bind  # type: ignore[method-assign]
    assert node.publish(digest, "u2")[0] == "INTERNAL"
    eventually(lambda: not node.model(digest).get("referenced"), "the updated status")


def test_unmounting_stacked_mounts_is_bounded(node: NodeHarness) -> None:
    """A mount that stays in the mount table after each unmount is an error, not an endless loop."""
    node.start_with_mount()
    with patch.object(node.mounts, "unmount"):
        code, message = node.unpublish()
    assert code == "INTERNAL"
    assert "stacked mounts" in message
    assert node.unpublish() == ("OK", "")


def test_no_credential_reaches_a_log_a_status_or_a_file(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    digest = node.add_artifact(secret="hub")
    node.hub.gate.clear()
    node.start()
    eventually(lambda: node.publish(digest, token=CANARY)[0] == "ABORTED")
    node.publish(digest, "u2", token=CANARY, namespace="nobody")
    eventually(lambda: node.hub.fetching == 1)
    node.clock.advance(301)
    eventually(lambda: node.hub.fetching == 0)
    node.hub.gate.set()
    node.mount(digest, token=CANARY)
    assert {token.reveal() for token in node.hub.tokens if token} == {CANARY}
    output = "".join(node.https(path)[1].decode() for path in ("/metrics", "/model/downloads"))
    node.stop()
    output += caplog.text + str(node.kube.writes)
    output += "".join(
        path.read_bytes().decode("latin-1") for path in node.cache.rglob("*") if path.is_file()
    )
    assert CANARY not in output
