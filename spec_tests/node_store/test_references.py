"""node-store#references-restart-and-collection: what a mount holds, across restarts too."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest

from spec_tests.judging import WITH_ADDITION, judging
from spec_tests.observe import remove_tree
from spec_tests.scenario import World
from spec_tests.strict_dict import plain
from spec_tests.targets import Inapplicable
from spec_tests.worlds import TINY


def referenced(world: World, digest: str) -> bool:
    """Say what the node's object says about a digest's references now."""
    return world.node.entry(digest).get("referenced", False) is True


@pytest.mark.rule("NS-REF-01", "NS-RES-07")
def test_referenced_follows_mount_and_unmount(world: World) -> None:
    """An entry is referenced from the first mount to the last unmount, and not before or after."""
    artifact = world.artifact()
    first = world.node.mount(artifact, pod="first")
    second = world.node.mount(artifact, pod="second")
    with judging("NS-REF-01", "NS-RES-07"):
        world.until(lambda: referenced(world, artifact.digest), "the mounted digest is referenced")
        assert world.node.unpublish(first).ok
        world.stay_idle(5)
        assert referenced(world, artifact.digest), "unreferenced while a Pod mounts it"
        assert world.node.unpublish(second).ok
        world.until(lambda: not referenced(world, artifact.digest), "nothing mounts it any more")
    with judging("NS-RES-07"):
        assert world.node.entry(artifact.digest)["state"] == "Ready", "the tree is gone"


@pytest.mark.rule("NS-REF-03")
def test_a_mount_that_fails_leaves_nothing(world: World) -> None:
    """A bind that fails answers an error, with nothing mounted and nothing referenced."""
    artifact = world.artifact()
    world.node.unpublish(world.node.mount(artifact))
    world.node.mounts.fail_next(errno.EIO)
    call = world.node.call(artifact, pod="unlucky")
    assert not world.node.publish(call).ok
    assert world.node.mounted(call) == []
    world.until(lambda: not referenced(world, artifact.digest), "nothing is referenced")
    assert world.node.publish(call).ok, "the next publish failed"


@pytest.mark.rule("NS-REF-03")
def test_a_reference_that_cannot_be_recorded_mounts_nothing(world: World) -> None:
    """With a file in place of the folder of its records, a mount fails and nothing is bound."""
    artifact, root = world.artifact(), world.node.cache_root
    first = world.node.mount(artifact)
    world.stay_idle(5)
    folders = {(root / path).parent for path in world.node.cache()}
    assert world.node.unpublish(first).ok
    world.stay_idle(5)
    emptied = [folder for folder in folders if folder.is_dir() and not any(folder.iterdir())]
    if len(emptied) != 1:
        raise Inapplicable(
            "the plugin has no separate directory of mount references that the test could break"
        )
    (folder,) = emptied
    folder.rmdir()
    folder.touch()
    call = world.node.call(artifact, pod="unrecorded")
    answer = world.node.publish(call)
    if folder.is_dir():
        raise Inapplicable("the plugin repairs the folder of its references")
    assert not answer.ok, answer
    assert world.node.mounted(call) == []
    folder.unlink()
    folder.mkdir()
    assert world.node.publish(call).ok


@pytest.mark.rule("NS-REF-04")
def test_unmounting_an_unknown_target_succeeds(world: World) -> None:
    """A target nobody mounted is unmounted with success, again and again."""
    call = world.node.call(world.artifact(), pod="never")
    for _ in range(3):
        assert world.node.unpublish(call).ok
    call.target.mkdir(parents=True)
    assert world.node.unpublish(call).ok, "unpublishing an unmounted directory failed"
    assert world.node.unpublish(call).ok


@pytest.mark.rule("NS-REF-04")
@WITH_ADDITION
def test_unmounting_needs_only_the_target_path(world: World, *, addition: bool) -> None:
    """Unpublishing succeeds with an unknown volume id, and is idempotent."""
    artifact = world.artifact()
    call = world.node.mount(artifact)
    stranger = replace(call, volume_id="csi-" + "0" * 64)
    for _ in range(2):
        assert world.node.unpublish(stranger).ok
    assert world.node.mounted(call) == []
    if addition:
        world.until(lambda: not referenced(world, artifact.digest), "the reference went with it")


@pytest.mark.rule("NS-REF-04")
def test_unmounting_survives_a_removed_artifact_and_a_restart(world: World) -> None:
    """Unpublishing succeeds after the artifact is deleted and the plugin restarted."""
    artifact = world.artifact()
    call = world.node.mount(artifact)
    world.delete(artifact)
    world.node.restart_plugin()
    assert world.node.unpublish(call).ok
    assert world.node.mounted(call) == []


@pytest.mark.rule("NS-REF-05", "NS-RES-15")
def test_references_are_rebuilt_from_the_mounts(world: World) -> None:
    """A restarted plugin corrects `referenced` from the mount table."""
    kept, dropped = world.artifact("kept"), world.artifact("dropped", namespace="team-b")
    held = world.node.mount(kept)
    world.node.unpublish(world.node.mount(dropped, pod="gone"))
    world.node.stop_plugin()
    store = plain(world.node.store())
    store.setdefault("status", {})["models"] = [
        {"digest": kept.digest, "state": "Failed", "reason": "AccessDenied", "message": "a lie"}
    ]
    lie = {"totalBytes": 1, "storedBytes": 1, "usedPercent": 5}
    store["status"]["capacity"] = lie
    world.api.update_status(store)
    world.node.start_plugin()
    with judging("NS-REF-05", "NS-RES-15"):
        world.until(
            lambda: referenced(world, kept.digest), "the live mount is found", within_seconds=30
        )
    with judging("NS-RES-15"):
        entry = world.node.entry(kept.digest)
        assert (entry["state"], entry.get("reason", "")) == ("Ready", "")
        assert world.node.store()["status"].get("capacity") != lie
    with judging("NS-REF-05"):
        assert world.node.read_all(held) == TINY.contents()


@pytest.mark.rule("NS-REF-05")
def test_an_unmount_during_a_restart_drops_the_reference(world: World) -> None:
    """What was unmounted while the plugin was away is not referenced when it comes back."""
    artifact = world.artifact()
    call = world.node.mount(artifact)
    world.until(lambda: referenced(world, artifact.digest), "the mounted digest is referenced")
    world.node.stop_plugin()
    world.node.mounts.unmount(call.target)
    remove_tree(call.target.parent)
    world.node.start_plugin()
    world.until(
        lambda: world.node.entry(artifact.digest) and not referenced(world, artifact.digest),
        "the reference is gone",
        within_seconds=30,
    )


@pytest.mark.rule("NS-REF-07")
def test_a_mount_survives_a_plugin_restart(world: World) -> None:
    """The mount is there, whole and readable, while the plugin is away and after it came back."""
    artifact = world.artifact()
    call = world.node.mount(artifact)
    world.node.stop_plugin()
    assert world.node.read_all(call) == TINY.contents()
    world.node.start_plugin()
    world.stay_idle(30)
    assert world.node.read_all(call) == TINY.contents()
    assert len(world.node.mounted(call)) == 1
    assert world.node.publish(call).ok
    assert len(world.node.mounted(call)) == 1, "a repeated publish stacked mounts"


@pytest.mark.rule("NS-REF-07")
def test_a_mount_survives_a_killed_plugin(world: World) -> None:
    """The mount stays readable after SIGKILL and after the restart."""
    artifact = world.artifact()
    call = world.node.mount(artifact)
    world.node.kill_plugin()
    assert world.node.read_all(call) == TINY.contents()
    world.node.start_plugin()
    world.stay_idle(30)
    assert world.node.read_all(call) == TINY.contents()
