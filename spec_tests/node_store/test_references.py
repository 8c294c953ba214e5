"""node-store#references-restart-and-collection: what a mount holds, across restarts too."""

import errno
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

import pytest

from emulator.contracts import Json
from spec_tests import contract
from spec_tests.judging import ADDITION
from spec_tests.node_steps import ask, expect_answer, expect_files, model, unmount, use_once
from spec_tests.nodes import remove_files
from spec_tests.observe import files_containing
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.strict_dict import plain
from spec_tests.targets import Inapplicable
from spec_tests.worlds import TINY

UNKNOWN_VOLUME: Final = "csi-" + "0" * 64


def expect_referenced(world: World, after: str, expected: Mapping[Artifact, bool]) -> None:
    """Wait until the node lists each artifact once, as Ready and with `referenced` as expected."""
    names = {artifact.digest: artifact.name for artifact in expected}

    def entries() -> list[tuple[str, str, bool]]:
        models = world.node.store().get("status", {}).get("models") or ()
        known = (each for each in models if each["digest"] in names)
        return sorted((names[m["digest"]], m["state"], m.get("referenced", False)) for m in known)

    wanted = sorted((artifact.name, "Ready", value) for artifact, value in expected.items())
    world.advance(1)  # the status may be about to change for the worse
    world.expect(f"state and referenced after {after}", entries, wanted, within_seconds=30)


@pytest.mark.rule("NS-REF-01", "NS-RES-07")
def test_referenced_follows_mount_and_unmount(world: World) -> None:
    """One Pod mounts a tree as two volumes, and a second tree beside it. A Pod of the same name in
    another namespace mounts the first tree too, and every call is repeated. Each tree is referenced
    from its first mount to its last unmount, and not before or after.
    """
    node = world.node
    shared = world.artifact("shared")
    other = model(world, "other")
    theirs = world.artifact("shared", namespace="team-b")
    for artifact in (shared, other):
        ask(world, artifact)
    expect_referenced(world, "downloads that no Pod has mounted", {shared: False, other: False})
    calls = [node.call(theirs), node.call(shared), node.call(shared, volume="again")]
    beside = node.call(other, volume="other")
    for call in (*calls, beside) * 2:
        expect_answer(node.publish(call), "OK", "a mount of a Ready tree")
    expect_referenced(world, "all four mounts", {shared: True, other: True})
    expect_files(node, beside, other.tree)
    for number, call in enumerate(calls, 1):
        expect_files(node, call, TINY)
        for _ in range(2):
            expect_answer(node.unpublish(call), "OK", "an unmount")
        world.stay_idle(4)
        after = f"{number} of the 3 volumes of 'shared' were unmounted"
        expect_referenced(world, after, {shared: number < 3, other: True})
    expect_answer(node.publish(calls[0]), "OK", "a mount at a target that was unmounted")
    expect_referenced(world, "'shared' was mounted again", {shared: True, other: True})


@pytest.mark.rule("NS-REF-01")
def test_a_mount_that_fails_leaves_nothing(world: World) -> None:
    """The kernel fails a bind mount. The call fails and leaves no mount or reference, and the next
    call succeeds.
    """
    artifact = world.artifact()
    world.node.unpublish(world.node.mount(artifact))
    world.node.mounts.fail_next(errno.EIO)
    call = world.node.call(artifact, pod="unlucky")
    assert not world.node.publish(call).ok, "a mount whose bind fails with EIO"
    assert world.node.mounted(call) == [], "mounts on the target after the bind failed"
    expect_referenced(world, "the bind failed", {artifact: False})
    expect_answer(world.node.publish(call), "OK", "the next mount")


@pytest.mark.rule("NS-REF-03")
def test_a_reference_that_cannot_be_recorded_mounts_nothing(world: World) -> None:
    """A file takes the place of the directory in which the plugin records references. A mount fails
    and binds nothing. With the directory back, it succeeds.
    """
    artifact = world.artifact()
    root = world.node.cache_root
    first = world.node.mount(artifact)
    world.stay_idle(5)
    folders = {(root / path).parent for path in world.node.cache()}
    expect_answer(world.node.unpublish(first), "OK", "the first Pod's unmount")
    world.stay_idle(5)
    emptied = [folder for folder in folders if folder.is_dir() and not any(folder.iterdir())]
    if len(emptied) != 1:
        raise Inapplicable(
            "the plugin has no separate directory of mount references that the test could break"
        )
    (folder,) = emptied
    # The plugin has to run, or it might refuse to start, and it may recreate a missing folder.
    while folder.is_dir():
        folder.rmdir()
        with suppress(IsADirectoryError):
            folder.touch()
    call = world.node.call(artifact, pod="unrecorded")
    answer = world.node.publish(call)
    if folder.is_dir():
        raise Inapplicable("the plugin repairs the folder of its references")
    assert not answer.ok, "a mount whose reference cannot be recorded"
    assert world.node.mounted(call) == [], "mounts whose reference was not recorded"
    world.node.stop_plugin()
    folder.unlink()
    folder.mkdir()
    world.node.start_plugin()
    expect_answer(world.node.publish(call), "OK", "a mount after the directory was restored")


@pytest.mark.rule("NS-REF-04")
def test_unmounting_an_unknown_target_succeeds(world: World) -> None:
    """A target that was never mounted is unmounted several times, with and without its directory.
    Every call succeeds.
    """
    call = world.node.call(world.artifact(), pod="never")
    for _ in range(3):
        expect_answer(world.node.unpublish(call), "OK", "unmounting a target that does not exist")
    call.target.mkdir(parents=True)
    expect_answer(world.node.unpublish(call), "OK", "unmounting a directory without a mount")
    expect_answer(world.node.unpublish(call), "OK", "unmounting that target again")


@pytest.mark.rule("NS-REF-04")
def test_unmounting_needs_only_the_target_path(world: World) -> None:
    """A mounted target is unmounted twice with a volume ID that the plugin has never seen. Both
    calls succeed, and the mount is gone.
    """
    call = world.node.mount(world.artifact())
    stranger = replace(call, volume_id=UNKNOWN_VOLUME)
    for _ in range(2):
        expect_answer(world.node.unpublish(stranger), "OK", "an unmount with an unknown volume ID")
    assert world.node.mounted(call) == [], "mounts after an unmount with an unknown volume ID"


@pytest.mark.rule("NS-REF-01")
@ADDITION
def test_a_reference_ends_whatever_the_volume_id(world: World) -> None:
    """A mounted target is unmounted with another volume ID, which kubelet never does. The tree is
    no longer referenced.
    """
    artifact = world.artifact()
    call = world.node.mount(artifact)
    expect_referenced(world, "the mount", {artifact: True})
    world.node.unpublish(replace(call, volume_id=UNKNOWN_VOLUME))
    expect_referenced(world, "an unmount with an unknown volume ID", {artifact: False})


@pytest.mark.rule("NS-REF-04")
def test_unmounting_survives_a_removed_artifact_and_a_restart(world: World) -> None:
    """A mounted artifact is deleted, and the plugin restarts without being able to read the API.
    Unmounting still succeeds.
    """
    artifact = world.artifact()
    call = world.node.mount(artifact)
    world.delete(artifact)
    world.node.stop_plugin()
    with world.rights_withdrawn():
        world.node.start_plugin()
        expect_answer(world.node.unpublish(call), "OK", "an unmount before the artifacts are read")
    assert world.node.mounted(call) == [], "mounts on the target after the unmount"


@pytest.mark.rule("NS-RES-15")
def test_a_restart_corrects_the_status(world: World) -> None:
    """While the plugin is stopped, its status is replaced by one with wrong states, references and
    figures, and with digests that the node does not have. The new plugin writes what is on the
    node, and keeps nothing of that status.
    """
    mounted = model(world, "mounted")
    unused = model(world, "unused")
    world.node.mount(mounted)
    use_once(world, unused)
    expect_referenced(world, "the mounts", {mounted: True, unused: False})
    world.node.stop_plugin()

    def facts() -> Json:
        status = world.node.store()["status"]
        keys = ("state", "sizeBytes", "referenced", "reason", "source")
        models = {}
        for entry in status["models"]:
            short_digest = entry["digest"][:15]
            models[short_digest] = {key: entry[key] for key in keys if entry.get(key)}
        used = world.node.entry(unused.digest).get("lastUsedTime")
        return {
            "models": models,
            "totalBytes": status["capacity"]["totalBytes"],
            "lastUsedTime": used,
        }

    truth = facts()
    store = plain(world.node.store())
    failure = {"state": "Failed", "reason": "AccessDenied", "retryTime": "2099-01-01T00:00:00Z"}
    wrong = {"sizeBytes": 1, "source": "Peer", "lastUsedTime": "2099-01-01T00:00:00Z"}
    store["status"]["capacity"] = {"totalBytes": 1, "storedBytes": 1, "usedPercent": 5}
    store["status"]["models"] = [
        {"digest": mounted.digest, **failure},
        {"digest": unused.digest, "state": "Ready", "referenced": True, **wrong},
        {"digest": "sha256:" + "a" * 64, "state": "Ready", **wrong},
        {"digest": "sha256:" + "b" * 64, "state": "Downloading", **wrong},
        {"digest": "sha256:" + "c" * 64, **failure},
    ]
    world.api.update_status(store)
    world.node.start_plugin()
    world.expect("the status after a restart over a false one", facts, truth, within_seconds=30)


@pytest.mark.rule("NS-REF-05")
def test_references_are_rebuilt_from_the_mounts(world: World) -> None:
    """While the plugin is stopped, one tree's mount vanishes, and any record of another tree's
    mount is lost. A third tree has two Pods. After the start a tree is referenced exactly while the
    kernel has a mount of it.
    """
    node = world.node
    shared = model(world, "shared")
    vanished = model(world, "vanished")
    unrecorded = model(world, "unrecorded")
    for pod in ("first", "second"):
        node.mount(shared, pod=pod)
    lost = node.mount(vanished, pod="vanished")
    use_once(world, unrecorded)
    earlier = {node.cache_root / path for path in node.cache()}
    uid = node.mount(unrecorded).context[contract.POD_UID]
    expect_referenced(world, "the mounts", {shared: True, vanished: True, unrecorded: True})
    node.stop_plugin()
    node.mounts.unmount(lost.target)
    remove_files(set(files_containing(node.cache_root, uid.encode())) - earlier)
    node.start_plugin()
    expect_referenced(world, "the restart", {shared: True, vanished: False, unrecorded: True})
    unmount(world, shared, "second")
    unmount(world, unrecorded, "consumer")
    expect_referenced(world, "one unmount each", {shared: True, unrecorded: False})
    unmount(world, shared, "first")
    expect_answer(node.publish(lost), "OK", "a mount at the target whose mount had vanished")
    expect_files(node, lost, vanished.tree)
    expect_referenced(world, "the last unmount and a new mount", {shared: False, vanished: True})


@pytest.mark.rule("NS-REF-07")
def test_a_mount_survives_a_plugin_restart(world: World) -> None:
    """The plugin is stopped and started, and then killed and started, while a Pod mounts a tree.
    The files stay readable throughout, and a repeated publish succeeds without stacking a second
    mount.
    """
    call = world.node.mount(world.artifact())
    for signal, end in (("SIGTERM", world.node.stop_plugin), ("SIGKILL", world.node.kill_plugin)):
        end()
        assert len(world.node.mounted(call)) == 1, f"mounts on the target after {signal}"
        expect_files(world.node, call, TINY)
        world.node.start_plugin()
        world.stay_idle(30)
        assert len(world.node.mounted(call)) == 1, (
            f"mounts on the target after {signal} and a start"
        )
        expect_files(world.node, call, TINY)
        expect_answer(world.node.publish(call), "OK", "a repeated publish after the restart")
        assert len(world.node.mounted(call)) == 1, "mounts on the target after a repeated publish"
