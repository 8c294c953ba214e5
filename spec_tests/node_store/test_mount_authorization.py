"""node-store#mount-authorization: who may mount what, judged before the disk is touched."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from spec_tests import contract
from spec_tests.contract import one_file
from spec_tests.judging import ADDITION, WITH_ADDITION, judging
from spec_tests.nodes import with_context
from spec_tests.observe import CsiResult, PublishCall
from spec_tests.scenario import World

Change = Callable[[PublishCall], PublishCall]

NOT_EPHEMERAL: Final[dict[str, Change]] = {
    "false": lambda call: with_context(call, {contract.EPHEMERAL: "false"}),
    "absent": lambda call: with_context(call, {contract.EPHEMERAL: None}),
    "empty": lambda call: with_context(call, {contract.EPHEMERAL: ""}),
    "capitalised": lambda call: with_context(call, {contract.EPHEMERAL: "True"}),
}


def assert_refused(answer: CsiResult) -> None:
    """Check for a refusal, neither a mount nor one that comes later; its code is NS-AUT-12's."""
    assert answer.code not in {"OK", "ABORTED", "UNAVAILABLE", "DEADLINE_EXCEEDED"}, (
        f"not refused: {answer}"
    )


@pytest.mark.rule("NS-AUT-01")
@pytest.mark.parametrize("name", NOT_EPHEMERAL)
def test_a_volume_that_is_not_ephemeral_is_refused(world: World, name: str) -> None:
    """Only the exact word true makes a volume inline ephemeral."""
    call = world.node.call(world.artifact())
    assert_refused(world.node.publish(NOT_EPHEMERAL[name](call)))


@pytest.mark.rule("NS-AUT-02")
@pytest.mark.parametrize("capability", ["block", "unstated", ""])
def test_a_request_without_a_mount_capability_is_refused(world: World, capability: str) -> None:
    """A block, empty or missing capability is refused; a mount capability is accepted."""
    call = world.node.call(world.artifact())
    assert_refused(world.node.publish(replace(call, capability=capability)))
    assert world.node.publish(call).code == "ABORTED"


SYMLINK: Final = "through a symlink"
OUTSIDE: Final[dict[str, Callable[[Path, Path], Path]]] = {
    "elsewhere": lambda _, elsewhere: elsewhere / "mount",
    "dot-dot": lambda kubelet, elsewhere: kubelet / "pods" / ".." / ".." / elsewhere.name / "mount",
    "the directory itself": lambda kubelet, _: kubelet,
    "a sibling with the same beginning": lambda kubelet, _: Path(f"{kubelet}-other/pods/mount"),
    SYMLINK: lambda kubelet, _: kubelet / "pods" / "escape" / "mount",
    "relative": lambda _, __: Path("pods/mount"),
}


@pytest.mark.rule("NS-AUT-03")
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=ADDITION) if name == SYMLINK else name for name in OUTSIDE]
)
def test_a_target_outside_kubelets_directory_is_refused(world: World, name: str) -> None:
    """A target that is elsewhere, or leads elsewhere, is refused."""
    node = world.node
    elsewhere = node.kubelet_dir.parent / "elsewhere"
    elsewhere.mkdir()
    # The link is relative, because on a cluster the node has these folders under another path.
    (node.pods_dir / "escape").symlink_to(f"../../{elsewhere.name}")
    target = OUTSIDE[name](node.kubelet_dir, elsewhere)
    call = replace(node.call(world.artifact()), target=target)
    assert_refused(node.publish(call))
    world.stay_idle(1)
    assert list(elsewhere.iterdir()) == []
    assert world.hub_requests() == []


@pytest.mark.rule("NS-AUT-04")
@pytest.mark.parametrize("name", ["nobody", ""])
def test_the_artifact_must_exist(world: World, name: str) -> None:
    """A name that no artifact of the namespace bears, or no name, is refused."""
    call = world.node.call(world.artifact())
    assert_refused(world.node.publish(with_context(call, {"artifact": name})))


@pytest.mark.rule("NS-AUT-04")
def test_an_artifact_of_another_namespace_is_refused(world: World) -> None:
    """The artifact must be in the Pod's own namespace."""
    artifact = world.artifact(namespace="team-a")
    assert_refused(world.node.publish(world.node.call(artifact, namespace="team-b")))


@pytest.mark.rule("NS-AUT-04")
def test_a_call_without_the_pods_namespace_is_refused(world: World) -> None:
    """A call without the pod.namespace attribute is refused."""
    call = world.node.call(world.artifact())
    assert_refused(world.node.publish(with_context(call, {contract.POD_NAMESPACE: None})))


@pytest.mark.rule("NS-AUT-05")
@pytest.mark.parametrize("uid", ["00000000-0000-0000-0000-000000000000", ""])
def test_the_uid_must_match(world: World, uid: str) -> None:
    """Another UID, or none, is refused."""
    call = world.node.call(world.artifact())
    assert_refused(world.node.publish(with_context(call, {"artifactUID": uid})))


@pytest.mark.rule("NS-AUT-05")
def test_the_old_uid_of_a_recreated_artifact_is_refused(world: World) -> None:
    """The UID of a deleted artifact is refused after it is recreated under the same name."""
    old = world.artifact()
    world.delete(old)
    new = world.artifact(old.name)
    assert new.uid != old.uid
    assert_refused(world.node.publish(world.node.call(old)))
    assert world.node.publish(world.node.call(new)).code == "ABORTED"


@pytest.mark.rule("NS-AUT-06")
@pytest.mark.parametrize(
    "source",
    [
        {"persistentVolumeClaim": {"claimName": "weights"}},
        {"image": {"reference": f"registry.example/weights@sha256:{'0' * 64}"}},
    ],
    ids=["claim", "image"],
)
def test_only_hub_sources_mount(world: World, source: dict[str, object]) -> None:
    """A claim or an image is refused, though the node holds the tree that its status names."""
    world.node.mount(world.artifact("held"))
    artifact = world.artifact(spec={"source": source})
    assert_refused(world.node.publish(world.node.call(artifact, pod="other")))


@pytest.mark.rule("NS-AUT-07")
@pytest.mark.parametrize("status", ["False", "Unknown", None])
def test_an_unresolved_artifact_is_refused(world: World, status: str | None) -> None:
    """Resolved must be True: False, Unknown and no condition at all are refused."""
    artifact = world.artifact()
    world.set_resolved(artifact, status)
    assert_refused(world.node.publish(world.node.call(artifact)))


@pytest.mark.rule("NS-AUT-08")
@pytest.mark.parametrize("digest", ["sha256:" + "0" * 64, "", "latest"])
def test_the_digest_must_match(world: World, digest: str) -> None:
    """A digest that is not the artifact's is refused, whatever it is."""
    call = world.node.call(world.artifact())
    assert_refused(world.node.publish(with_context(call, {"manifestDigest": digest})))


@pytest.mark.rule("NS-AUT-08", "NS-AUT-10")
def test_another_artifacts_digest_is_refused(world: World) -> None:
    """A cached digest of another artifact is refused."""
    held = world.artifact("held")
    world.node.mount(held)
    other = world.artifact(
        "other",
        repository=world.repository(
            "acme/other",
            one_file("only.bin", b"other"),
        ),
    )
    call = with_context(world.node.call(other, pod="thief"), {"manifestDigest": held.digest})
    assert_refused(world.node.publish(call))


@pytest.mark.rule("NS-AUT-01", "NS-AUT-02", "NS-AUT-03", "NS-AUT-04", "NS-AUT-05", "NS-AUT-07")
def test_a_cache_hit_skips_no_check(world: World) -> None:
    """A node that has just mounted an artifact refuses the same calls as a cold one."""
    node, artifact = world.node, world.artifact()
    node.mount(artifact)
    with judging("NS-AUT-01"):
        assert_refused(node.publish(REFUSALS["not ephemeral"](node.call(artifact, pod="a"))))
    with judging("NS-AUT-02"):
        assert_refused(node.publish(REFUSALS["block"](node.call(artifact, pod="b"))))
    with judging("NS-AUT-03"):
        outside = node.kubelet_dir.parent / "outside"
        assert_refused(node.publish(replace(node.call(artifact, pod="c"), target=outside)))
    with judging("NS-AUT-04"):
        assert_refused(node.publish(REFUSALS["no artifact"](node.call(artifact, pod="d"))))
    with judging("NS-AUT-05"):
        assert_refused(node.publish(REFUSALS["another uid"](node.call(artifact, pod="e"))))
    with judging("NS-AUT-07"):
        world.set_resolved(artifact, "False")
        assert_refused(node.publish(node.call(artifact, pod="f")))


@pytest.mark.rule("NS-AUT-09")
def test_a_forged_namespace_is_overwritten(world: World) -> None:
    """A Pod that claims another namespace in its attributes is judged in its own."""
    artifact = world.artifact(namespace="team-a")
    world.node.mount(artifact)
    thief = world.pod(
        artifact, namespace="team-b", attributes={contract.POD_NAMESPACE: artifact.namespace}
    )
    world.until(thief.refusals, "the plugin refuses the mount", within_seconds=30)
    assert thief.phase() == "Pending"
    assert not [m for m in world.node.mounts.table() if m.target == thief.target]


@pytest.mark.rule("NS-AUT-10")
def test_cached_content_does_not_authorize_a_mount(world: World) -> None:
    """A namespace without the artifact is refused what the node has published for another."""
    artifact = world.artifact(namespace="team-a")
    world.node.mount(artifact)
    requests_before = len(world.hub_requests())
    call = world.node.call(artifact, namespace="team-b", pod="thief")
    assert_refused(world.node.publish(call))
    world.stay_idle(1)
    assert world.node.mounted(call) == []
    assert len(world.hub_requests()) == requests_before


@pytest.mark.rule("NS-AUT-10")
def test_an_unresolved_artifact_of_a_cached_repository_is_refused(world: World) -> None:
    """An unresolved artifact of the same repository does not authorize a mount."""
    world.node.mount(world.artifact(namespace="team-a"))
    own = world.artifact(namespace="team-b")
    world.set_resolved(own, "False")
    assert_refused(world.node.publish(world.node.call(own)))


REFUSALS: Final[dict[str, Change]] = {
    "not ephemeral": lambda call: with_context(call, {contract.EPHEMERAL: "false"}),
    "block": lambda call: replace(call, capability="block"),
    "no artifact": lambda call: with_context(call, {"artifact": "nobody"}),
    "another uid": lambda call: with_context(call, {"artifactUID": "x"}),
    "another digest": lambda call: with_context(call, {"manifestDigest": "sha256:" + "f" * 64}),
    "another namespace": lambda call: with_context(call, {contract.POD_NAMESPACE: "team-b"}),
}


MALFORMED: Final = ("not ephemeral", "block")
"""The refusals for which the CSI specification has InvalidArgument."""
ONE_PER_RULE: Final = ("not ephemeral", "no artifact", "another uid")
"""One refusal by each of the contract's numbered rules."""


def folders(world: World) -> set[str]:
    """Return the folders of the cache; a file there may be a log that tells of the refusal."""
    return {path for path, facts in world.node.cache().items() if facts.startswith("d")}


@pytest.mark.rule("NS-AUT-11", "NS-AUT-12")
def test_a_refusal_has_no_side_effects(world: World) -> None:
    """Every refusal has its code and message, and leaves no directory, mount or hub request."""
    call = world.node.call(world.artifact())
    call.target.parent.mkdir(parents=True)
    before, mounts = folders(world), world.node.mounts.table()
    answers = {name: world.node.publish(change(call)) for name, change in REFUSALS.items()}
    with judging("NS-AUT-12"):
        for name, answer in answers.items():
            malformed = name in MALFORMED and answer.code == "INVALID_ARGUMENT"
            assert malformed or answer.code == "PERMISSION_DENIED", f"{name}: {answer}"
        messages = {answers[name].message for name in ONE_PER_RULE}
        assert len(messages) == 3, f"three rules failed, and their messages are {messages}"
    world.stay_idle(60)
    assert folders(world) == before
    assert list(call.target.parent.iterdir()) == []
    assert world.node.mounts.table() == mounts
    assert world.hub_requests() == []


@pytest.mark.rule("NS-AUT-12")
@ADDITION
def test_a_volume_of_another_kind_is_permission_denied(world: World) -> None:
    """A volume that is not ephemeral and a block volume get the code of every other refusal."""
    call = world.node.call(world.artifact())
    for name in MALFORMED:
        answer = world.node.publish(REFUSALS[name](call))
        assert answer.code == "PERMISSION_DENIED", f"{name}: {answer}"


@pytest.mark.rule("NS-AUT-12")
def test_a_refusal_is_a_failed_mount_event(world: World) -> None:
    """kubelet records the refusal on the Pod as a FailedMount event."""
    artifact = world.artifact(namespace="team-a")
    refused = world.node.publish(world.node.call(artifact, namespace="team-b"))
    pod = world.pod(artifact, namespace="team-b")
    reported = world.until(pod.refusals, "the refusal is an event of the Pod", within_seconds=30)
    # The two calls differ in the Pod's UID and the volume's ID, which a message may quote.
    identifier = re.compile(r"[0-9a-f-]{36,}")
    assert identifier.sub("…", refused.message) in identifier.sub("…", reported[0])


@pytest.mark.rule("NS-AUT-13")
@WITH_ADDITION
def test_a_revocation_stops_new_mounts_only(world: World, *, addition: bool) -> None:
    """A new Pod is refused, and a mounted one keeps its mount when kubelet publishes it again."""
    artifact = world.artifact()
    mounted = world.node.mount(artifact)
    world.set_resolved(artifact, "False")
    assert_refused(world.node.publish(world.node.call(artifact, pod="late")))
    again = world.node.publish(mounted)
    if addition:
        assert again.ok, f"the repeated publish of a mounted volume {again}"
    assert len(world.node.mounted(mounted)) == 1, (
        "the mounts on the target after a repeated publish"
    )
    assert world.node.read_all(mounted) == artifact.tree.contents()


@pytest.mark.rule("NS-AUT-13")
def test_a_revoked_artifacts_mount_survives_a_kubelet_restart(world: World) -> None:
    """A Pod that runs when its artifact is revoked runs on when kubelet comes back."""
    artifact = world.artifact()
    pod = world.pod(artifact)
    pod.wait_until_running()
    world.set_resolved(artifact, "False")
    world.node.restart_kubelet()
    world.advance(10)
    assert pod.phase() == "Running"
    assert world.node.read_pod(pod, "config.json") == artifact.tree.contents()["config.json"]


@pytest.mark.rule("NS-AUT-14")
def test_mounts_wait_until_the_artifacts_are_read(world: World) -> None:
    """A plugin that could not read the artifacts yet answers Unavailable."""
    artifact = world.artifact()
    world.node.mount(artifact)
    world.node.stop_plugin()
    with world.rights_withdrawn():
        world.node.start_plugin()
        answer = world.node.publish_now(world.node.call(artifact, pod="early"))
        assert answer.code == "UNAVAILABLE", answer
        stranger = with_context(world.node.call(artifact, pod="early"), {"artifact": "nobody"})
        assert world.node.publish_now(stranger).code == "UNAVAILABLE"
    world.node.mount(artifact, pod="early")


@pytest.mark.rule("NS-AUT-10")
@ADDITION
def test_a_refusal_does_not_name_other_namespaces(world: World) -> None:
    """A refusal does not name the namespace that may mount the content."""
    artifact = world.artifact(namespace="team-a")
    world.node.mount(artifact)
    answer = world.node.publish(world.node.call(artifact, namespace="team-b"))
    assert_refused(answer)
    assert artifact.namespace not in answer.message
