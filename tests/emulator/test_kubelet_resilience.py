"""kubelet with failing drivers, disks and API servers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from emulator.contracts import Attributes, Json
from emulator.errors import failure
from tests.emulator.csi_plugin import Refuse, Script
from tests.emulator.kubelet_world import World, world


def test_an_unpublish_that_leaves_the_mount_is_not_believed(there: World) -> None:
    """While something is mounted at the target the Pod stays, and unpublish is called again."""
    pod = there.add_pod("p")
    target = there.node.target(pod)
    extra = there.node.kubelet_dir.parent / "extra"
    extra.mkdir()
    there.node.mounts.bind_read_only(extra, target)
    there.delete_pod("p")
    assert there.has_pod("p")
    there.advance(1)
    assert not there.has_pod("p")
    assert len(there.plugin.named("NodeUnpublishVolume")) == 2


def test_what_a_failed_publish_left_behind_does_not_hide_its_error() -> None:
    """The event has the driver's error although it left files at the target."""

    def litter(request: Json) -> None:
        target = Path(request["target_path"])
        target.mkdir(exist_ok=True)
        (target / "litter").write_bytes(b"")
        raise Refuse("INTERNAL")

    with world(Script(publish=litter)) as there:
        there.add_driver()
        there.add_pod("p")
        (event,) = there.events("p", "FailedMount")
        assert event["message"].endswith("rpc error: code = Internal desc = rig says INTERNAL")
        there.advance(1)
        assert len(there.plugin.named("NodePublishVolume")) == 2


def test_a_folder_that_cannot_be_made_is_said(there: World) -> None:
    """A file in the place of a volume's folder is named in the event, and nothing is published."""
    (there.node.kubelet_dir / "pods").rmdir()
    (there.node.kubelet_dir / "pods").write_bytes(b"")
    there.add_pod("p")
    (event,) = there.events("p", "FailedMount")
    assert "mounter.SetUpAt failed to create dir" in event["message"]
    assert there.plugin.named("NodePublishVolume") == []
    (there.node.kubelet_dir / "pods").unlink()
    (there.node.kubelet_dir / "pods").mkdir()
    there.advance(1)
    assert len(there.plugin.named("NodePublishVolume")) == 1


def test_an_api_that_fails_holds_a_pod_up_and_no_longer(there: World) -> None:
    """A status that cannot be written is written a second later; the Pod runs all the same."""
    errors = [failure(500, "InternalError", "not now")] * 2
    validate = there.cluster.webhooks.validate

    def refusing(attributes: Attributes, warn: Callable[[str], None]) -> None:
        target = attributes.target
        if errors and (target.resource.plural, target.subresource) == ("pods", "status"):
            raise errors.pop()
        validate(attributes, warn)

    there.cluster.webhooks.validate = refusing  # type: ignore[method-assign]
    there.add_pod("p")
    there.advance(5)
    assert there.pod("p")["status"]["phase"] == "Running"
    assert errors == []


def test_an_unsupported_volume_type_is_reported(there: World) -> None:
    """The event names the type, and the Pod can still be deleted."""
    there.add_pod("p", volumes=[{"name": "vol", "persistentVolumeClaim": {"claimName": "c"}}])
    (event,) = there.events("p", "FailedMount")
    assert "the emulator has no persistentVolumeClaim volumes" in event["message"]
    there.delete_pod("p")
    assert not there.has_pod("p")
