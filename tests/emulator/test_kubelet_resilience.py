"""kubelet with failing drivers, disks and API servers."""

import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

from emulator.clock import SystemClock
from emulator.contracts import Attributes, Json
from emulator.errors import failure
from emulator.kubelet.volumes import Volume
from tests.emulator.csi_plugin import Refuse, Script
from tests.emulator.kubelet_env import KubeletEnv, kubelet_env


def test_unpublish_that_leaves_the_mount_is_retried(env: KubeletEnv) -> None:
    """While something is mounted at the target the Pod stays, and unpublish is called again."""
    pod = env.add_pod("p")
    target = env.node.target(pod)
    extra = env.node.kubelet_dir.parent / "extra"
    extra.mkdir()
    env.node.mounts.bind_read_only(extra, target)
    env.delete_pod("p")
    assert env.has_pod("p")
    env.advance(1)
    assert not env.has_pod("p")
    assert len(env.plugin.named("NodeUnpublishVolume")) == 2


def test_leftover_files_do_not_hide_a_publish_error() -> None:
    """The event has the driver's error although it left files at the target."""

    def litter(request: Json) -> None:
        target = Path(request["target_path"])
        target.mkdir(exist_ok=True)
        (target / "litter").write_bytes(b"")
        raise Refuse("INTERNAL")

    with kubelet_env(Script(publish=litter)) as env:
        env.add_driver()
        env.add_pod("p")
        (event,) = env.events("p", "FailedMount")
        assert event["message"].endswith("rpc error: code = Internal desc = rig says INTERNAL")
        env.advance(1)
        assert len(env.plugin.named("NodePublishVolume")) == 2


def test_mkdir_failure_is_reported(env: KubeletEnv) -> None:
    """A file in the place of a volume's folder is named in the event, and nothing is published."""
    (env.node.kubelet_dir / "pods").rmdir()
    (env.node.kubelet_dir / "pods").write_bytes(b"")
    env.add_pod("p")
    (event,) = env.events("p", "FailedMount")
    assert "mounter.SetUpAt failed to create dir" in event["message"]
    assert env.plugin.named("NodePublishVolume") == []
    (env.node.kubelet_dir / "pods").unlink()
    (env.node.kubelet_dir / "pods").mkdir()
    env.advance(1)
    assert len(env.plugin.named("NodePublishVolume")) == 1


def test_failed_status_update_is_retried(env: KubeletEnv) -> None:
    """A status that cannot be written is written a second later; the Pod runs all the same."""
    errors = [failure(500, "InternalError", "not now")] * 2
    validate = env.cluster.webhooks.validate

    def refusing(attributes: Attributes, warn: Callable[[str], None]) -> None:
        target = attributes.target
        if errors and (target.resource.plural, target.subresource) == ("pods", "status"):
            raise errors.pop()
        validate(attributes, warn)

    env.cluster.webhooks.validate = refusing  # type: ignore[method-assign]
    env.add_pod("p")
    env.advance(5)
    assert env.pod("p")["status"]["phase"] == "Running"
    assert errors == []


def test_an_unsupported_volume_type_is_reported(env: KubeletEnv) -> None:
    """The event names the type, and the Pod can still be deleted."""
    env.add_pod("p", volumes=[{"name": "vol", "persistentVolumeClaim": {"claimName": "c"}}])
    (event,) = env.events("p", "FailedMount")
    assert "the emulator has no persistentVolumeClaim volumes" in event["message"]
    env.delete_pod("p")
    assert not env.has_pod("p")


def test_a_volume_that_is_released_just_before_its_setup_stays_absent() -> None:
    class ReleasedLate(Volume):
        def _attempt(self, operation: str) -> None:
            self.release()
            super()._attempt(operation)

    publisher = Mock()
    absent = threading.Event()

    def changed() -> None:
        if volume.absent:
            absent.set()

    volume = ReleasedLate(publisher, Mock(), SystemClock(), changed)
    volume.want({}, {}, Mock())
    assert absent.wait(30)
    volume.stop()
    assert publisher.mock_calls == []
