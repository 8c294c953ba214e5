"""node-store#mounting-cached-weights: the volume as a Pod sees it."""

import stat
from dataclasses import replace

import pytest

from emulator.hubs.broken_bodies import Stall
from spec_tests import contract
from spec_tests.conditions import stalled
from spec_tests.contract import ExpectedFile, ExpectedTree
from spec_tests.judging import WITH_ADDITION, judging
from spec_tests.node_steps import ask, expect_answer, expect_files, model, use_once
from spec_tests.nodes import with_context
from spec_tests.observe import PublishCall
from spec_tests.peers import sent_by_hub
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import only
from spec_tests.worlds import TINY


@pytest.mark.rule("NS-MNT-03", "NS-AUT-12")
@pytest.mark.kubelet
def test_a_hand_written_pod_mounts_under_the_same_rules(world: World) -> None:
    """Hand-written Pods of two namespaces name one artifact. The Pod in the artifact's namespace
    reads its files, and the other one is refused and stays Pending.
    """
    artifact = world.artifact(namespace="team-a")
    pod = world.pod(artifact)
    pod.wait_until_running()
    for path, content in TINY.contents().items():
        assert world.node.read_pod(pod, path) == content, f"{path} as the Pod reads it"
    stranger = world.pod(artifact, name="stranger", namespace="team-b")
    world.until(stranger.refusals, "the Pod of team-b has a refusal as an event", within_seconds=30)
    assert stranger.phase() == "Pending", "the phase of the refused Pod"


@pytest.mark.rule("NS-MNT-03", "NS-DL-02", "NS-RES-07")
@pytest.mark.worker
def test_end_to_end_from_artifact_to_mounted_file(worlds: Worlds) -> None:
    """With the worker and two plugins running, two Pods on one node and a third on another name a
    new artifact. All three read the weights, the second Pod causes no download, and both nodes list
    the tree as Ready and referenced.
    """
    world = worlds(nodes=("node-a", "node-b"), worker=True)
    artifact = world.artifact()
    first = world.pod(artifact, name="first")
    first.wait_until_running()
    sent = sent_by_hub(world)
    second = world.pod(artifact, name="second")
    second.wait_until_running()
    with judging("NS-DL-02"):
        assert sent_by_hub(world) - sent == 0, "bytes downloaded for a second Pod on the node"
    other = world.pod(artifact, name="other", node=world.nodes["node-b"])
    other.wait_until_running()
    for pod, node in ((first, "node-a"), (second, "node-a"), (other, "node-b")):
        content = world.nodes[node].read_pod(pod, "model.safetensors")
        assert content == TINY.contents()["model.safetensors"], f"the weights in Pod {pod.name}"

    def reported() -> list[tuple[object, object]]:
        entries = [holder.entry(artifact.digest) for holder in world.nodes.values()]
        return [(entry.get("state"), entry.get("referenced")) for entry in entries]

    with judging("NS-RES-07"):
        world.expect(
            "state and referenced on both nodes", reported, [("Ready", True)] * 2, within_seconds=5
        )


@pytest.mark.rule("NS-AUT-04", "NS-AUT-05", "NS-AUT-08")
@WITH_ADDITION
def test_a_mounted_target_does_not_answer_for_other_weights(
    world: World, *, addition: bool
) -> None:
    """A target shows one tree, and calls ask for another cached tree there, with a wrong artifact,
    UID or digest. None succeeds, and the target keeps its files. Beyond the contract, an authorized
    call succeeds only if the target then shows its tree.
    """
    node = world.node
    publish = node.csi.publish  # a real kubelet never changes the call for a mounted target
    other = model(world, "other")
    use_once(world, other)
    mounted = node.mount(world.artifact())
    authorized = with_context(mounted, other.attributes)

    def expect_no_success(call: PublishCall, what: str) -> None:
        assert not publish(call).ok, f"a mount on a target with other weights, {what}"
        expect_files(node, mounted, TINY, f" after a call {what}")

    with judging("NS-AUT-04"):
        expect_no_success(with_context(authorized, {"artifact": "nobody"}), "of no artifact")
    with judging("NS-AUT-05"):
        expect_no_success(with_context(authorized, {"artifactUID": "x"}), "with a wrong UID")
    with judging("NS-AUT-08"):
        for digest in (other.digest, contract.almost(TINY.digest)):
            call = with_context(mounted, {"manifestDigest": digest})
            expect_no_success(call, "with a digest that is not its artifact's")
        if addition and publish(authorized).ok:
            expect_files(node, authorized, other.tree, " on a target that showed other weights")


@pytest.mark.rule("NS-REF-04")
@pytest.mark.kubelet
def test_a_deleted_pod_leaves_nothing_mounted(world: World) -> None:
    """A running Pod is deleted. Its volume is unmounted, the target directory is removed, and the
    Pod goes away.
    """
    pod = world.pod(world.artifact())
    pod.wait_until_running()
    assert world.node.mounts.mount_at(pod.target), "nothing is mounted on a running Pod's target"
    pod.delete()
    world.until(pod.is_gone, "the Pod is gone", within_seconds=120)
    assert world.node.mounts.mount_at(pod.target) is None, "the mount on a deleted Pod's target"
    assert not pod.target.exists(), "the target directory must go with its Pod, but still exists"


@pytest.mark.rule("NS-MNT-04")
def test_csi_driver_spec(world: World) -> None:
    """The CSIDriver is installed. It has attachRequired false, podInfoOnMount true, the lifecycle
    mode Ephemeral and fsGroupPolicy None.
    """
    spec = world.api.get("storage.k8s.io/v1", "CSIDriver", contract.DRIVER)["spec"]
    assert spec["attachRequired"] is False, "the CSIDriver's attachRequired"
    assert spec["podInfoOnMount"] is True, "the CSIDriver's podInfoOnMount"
    assert "Ephemeral" in spec["volumeLifecycleModes"], "the CSIDriver's volumeLifecycleModes"
    assert spec["fsGroupPolicy"] == "None", "the CSIDriver's fsGroupPolicy"


@pytest.mark.rule("NS-MNT-05")
def test_the_tree_is_read_only_and_world_readable(world: World) -> None:
    """A tree with nested directories and an empty file is mounted, after a restart has interrupted
    its download. The mount is read-only, and every user may read its files and directories, which
    belong to the plugin.
    """
    tree = ExpectedTree((*TINY.files, ExpectedFile("a/b/c/empty.txt", b"", lfs=False)))
    artifact = world.artifact(repository=world.repository("acme/nested", tree))
    world.hub.faults.add(Stall(offset=200_000))
    ask(world, artifact)
    stalled(world)
    world.node.restart_plugin()
    world.hub.faults.clear()
    call = world.node.mount(artifact)
    mount = only(world.node.mounted(call), "mount on the target")
    assert mount.read_only, "a volume with readOnly was mounted writable"
    root = world.node.tree(call)
    owner = world.node.cache_root.stat().st_uid
    for path in (root, *root.rglob("*")):
        facts = path.stat()
        name = f"<mount>/{path.relative_to(root)}"
        mode = stat.S_IMODE(facts.st_mode)
        wanted = 0o555 if path.is_dir() else 0o444
        readable = mode & wanted == wanted
        assert readable, (
            f"{name} has mode {mode:04o}; for any user to read it, it needs {wanted:04o}"
        )
        assert facts.st_uid == owner, f"the user ID of {name}, against that of the cache"


@pytest.mark.rule("NS-MNT-05")
def test_the_mount_is_read_only_even_if_not_requested(world: World) -> None:
    """A second Pod mounts a tree without asking for readOnly. Its mount is read-only
    all the same.
    """
    artifact = world.artifact()
    world.node.mount(artifact, pod="first")
    call = world.node.call(artifact, pod="second")
    expect_answer(
        world.node.publish(replace(call, read_only=False)), "OK", "a mount without readOnly"
    )
    mount = only(world.node.mounted(call), "mount on the target")
    assert mount.read_only, "a volume without readOnly must be mounted read-only, but is writable"


@pytest.mark.rule("NS-MNT-05", "NS-REF-04")
@pytest.mark.needs("kernel-mounts")
def test_the_kernel_mount_rejects_writes(worlds: Worlds) -> None:
    """Root reads and writes through a real bind mount. Every file can be read, and writing or
    creating a file fails because the filesystem is read-only. The unmount removes the target.
    """
    world = worlds(kernel_mounts=True)
    call = world.node.mount(world.artifact())
    for path, content in TINY.contents().items():
        assert (call.target / path).read_bytes() == content, f"{path} as read through the mount"
    for path, content in {**TINY.contents(), "new": b""}.items():
        outcome = "success"
        try:
            (call.target / path).write_bytes(content)
        except OSError as error:
            outcome = str(error)
        assert "Read-only" in outcome, f"the outcome of writing {path} through the mount"
    with judging("NS-REF-04"):
        expect_answer(world.node.unpublish(call), "OK", "the unmount")
        assert not call.target.exists(), "the unmount must remove the target directory, but left it"
