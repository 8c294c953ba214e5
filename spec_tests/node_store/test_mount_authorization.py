"""node-store#mount-authorization: who may mount what, judged before the disk is touched."""

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from emulator.hubs.broken_bodies import Stall
from emulator.hubs.wrong_answers import Status
from spec_tests import contract
from spec_tests.conditions import stalled
from spec_tests.contract import almost
from spec_tests.judging import ADDITION, WITH_ADDITION, judging
from spec_tests.node_steps import (
    ask,
    ended,
    expect_answer,
    expect_files,
    model,
    requests_since,
    unmount,
    use_once,
)
from spec_tests.nodes import with_context
from spec_tests.observe import CsiResult, PublishCall
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.strict_dict import plain
from spec_tests.worlds import TINY

Change = Callable[[PublishCall], PublishCall]
NO_REFUSALS: Final = {"OK", "ABORTED", "UNAVAILABLE", "DEADLINE_EXCEEDED"}


def expect_refusal(world: World, call: PublishCall, what: str) -> CsiResult:
    """Check that a mount call is refused. Only the tests of NS-AUT-12 check the gRPC code."""
    answer = world.node.publish(call)
    if answer.code in NO_REFUSALS:
        raise AssertionError(f"a mount {what}: expected a refusal, but the plugin {answer}")
    return answer


def expect_refusals(world: World, call: PublishCall, key: str, *values: str | None) -> None:
    """Check that a call is refused with each value of one attribute; None leaves it out."""
    for value in values:
        if value is None:
            what = f"without {key}"
        else:
            what = f"with the wrong {key}={value!r}"
        expect_refusal(world, with_context(call, {key: value}), what)


def close_to(value: str) -> list[str]:
    """Return values that a comparison of beginnings or ends, or without case, takes for `value`."""
    return [value[:-1], value[1:], f"{value}0", f"a{value}", value.upper(), almost(value)]


@pytest.mark.rule("NS-AUT-01")
def test_a_volume_that_is_not_ephemeral_is_refused(world: World) -> None:
    """A volume's attribute `ephemeral` is "false", absent or empty. Each mount is refused,
    because only "true" marks an inline ephemeral volume.
    """
    call = world.node.call(world.artifact())
    expect_refusals(world, call, contract.EPHEMERAL, "false", None, "")


@pytest.mark.rule("NS-AUT-02")
def test_a_request_without_a_mount_capability_is_refused(world: World) -> None:
    """A request has a block capability, one without an access type, or none. Each is refused, and
    the same request with a mount capability starts the download.
    """
    call = world.node.call(world.artifact())
    for capability in ("block", "unstated", ""):
        what = f"whose capability is {capability or 'missing'}"
        expect_refusal(world, replace(call, capability=capability), what)
    expect_answer(world.node.publish(call), "ABORTED", "the same call with a mount capability")


SYMLINKS: Final = ("through a symlink", "itself a symlink")
OUTSIDE: Final[dict[str, Callable[[Path, Path], Path]]] = {
    "elsewhere": lambda _, elsewhere: elsewhere / "mount",
    "dot-dot": lambda kubelet, elsewhere: kubelet / "pods" / ".." / ".." / elsewhere.name / "mount",
    "the directory itself": lambda kubelet, _: kubelet,
    "a sibling with the same beginning": lambda kubelet, _: Path(f"{kubelet}-other/pods/mount"),
    "through a symlink": lambda kubelet, _: kubelet / "pods" / "escape" / "mount",
    "itself a symlink": lambda kubelet, _: kubelet / "pods" / "escape",
    "relative": lambda _, __: Path("pods/mount"),
}


@pytest.mark.rule("NS-AUT-03", "NS-AUT-11")
@WITH_ADDITION
def test_a_target_outside_kubelets_directory_is_refused(world: World, *, addition: bool) -> None:
    """Mounts name targets that are not below kubelet's directory, or that lead out of it. Each is
    refused, creates nothing there and starts no download.
    """
    node = world.node
    call = world.node.call(world.artifact())
    elsewhere = node.kubelet_dir.parent / "elsewhere"
    elsewhere.mkdir()
    # The link is relative, because on a cluster the node has these folders under another path.
    (node.pods_dir / "escape").symlink_to(f"../../{elsewhere.name}")
    for name, path_of in OUTSIDE.items():
        if addition == (name in SYMLINKS):
            target = path_of(node.kubelet_dir, elsewhere)
            expect_refusal(world, replace(call, target=target), f"at {target} ({name})")
    world.stay_idle(1)
    with judging("NS-AUT-11"):
        assert list(elsewhere.iterdir()) == [], "paths that refused mounts have created outside"
        assert requests_since(world) == [], "hub requests after refused mounts"


@pytest.mark.rule("NS-AUT-04")
def test_the_artifact_must_exist_in_the_pods_namespace(world: World) -> None:
    """Two namespaces create different artifacts of one name, and the first then deletes its own. A
    Pod mounts an artifact only while that exists in its own namespace, whatever was answered
    before.
    """
    node = world.node
    ours = world.artifact(namespace="team-a")
    expect_refusals(world, node.call(ours), "artifact", "nobody", "", None, *close_to(ours.name))
    expect_refusals(world, node.call(ours), contract.POD_NAMESPACE, *close_to(ours.namespace))
    start, _, end = ours.namespace.partition("-")  # With a hyphen between, both pairs read alike.
    shifted = {contract.POD_NAMESPACE: start, "artifact": f"{end}-{ours.name}"}
    expect_refusal(world, with_context(node.call(ours), shifted), f"with {shifted}")
    stranger = node.call(ours, namespace="team-b")
    expect_refusal(world, stranger, "of team-a's artifact in team-b")
    expect_refusals(world, stranger, "artifact", f"{ours.namespace}/{ours.name}")
    theirs = model(world, ours.name, namespace="team-b")
    for artifact in (ours, theirs):
        expect_files(node, node.mount(artifact), artifact.tree)
    expect_refusal(world, node.call(ours, pod="b", namespace="team-b"), "of team-a's UID in team-b")
    world.delete(ours)
    expect_refusal(world, node.call(ours, pod="late"), "of a cached artifact that was deleted")
    expect_answer(ask(world, theirs), "OK", "a mount in team-b after team-a's artifact was deleted")
    expect_refusals(world, node.call(theirs, pod="nowhere"), contract.POD_NAMESPACE, None)


@pytest.mark.rule("NS-AUT-05")
def test_the_uid_must_match(world: World) -> None:
    """Mounts name a wrong UID or none, and then a used artifact is deleted and created again under
    its name. Only the UID of the current artifact mounts.
    """
    old = world.artifact()
    zeros = "00000000-0000-0000-0000-000000000000"
    expect_refusals(world, world.node.call(old), "artifactUID", zeros, "", None, *close_to(old.uid))
    use_once(world, old)
    world.delete(old)
    new = world.artifact(old.name)
    expect_refusal(world, world.node.call(old, pod=old.name), "with a recreated artifact's old UID")
    expect_answer(ask(world, new), "OK", "a mount with the recreated artifact's new UID")


@pytest.mark.rule("NS-AUT-06", "NS-AUT-12")
def test_only_hub_sources_mount(world: World) -> None:
    """A claim artifact and an image artifact have a status that names a tree on the node. Both
    mounts are refused with PermissionDenied.
    """
    world.node.mount(world.artifact("held"))
    sources = {
        "claim": {"persistentVolumeClaim": {"claimName": "weights"}},
        "image": {"image": {"reference": f"registry.example/weights@sha256:{'0' * 64}"}},
    }
    for kind, source in sources.items():
        call = world.node.call(world.artifact(kind, spec={"source": source}), pod=kind)
        answer = expect_refusal(world, call, f"of an artifact with the source {kind!r}")
        with judging("NS-AUT-12"):
            expect_answer(answer, "PERMISSION_DENIED", f"the refusal of the source {kind!r}")


@pytest.mark.rule("NS-AUT-07", "NS-AUT-12")
def test_an_unresolved_artifact_is_refused(world: World) -> None:
    """An artifact has no status, and then a Resolved condition that is False, Unknown or missing.
    Each mount is refused with PermissionDenied. With Resolved=True the same Pod mounts, even while
    the artifact is Degraded.
    """
    repository = world.default_repository()
    artifact = world.unresolved("model", repository)
    world.advance(0)
    call = world.node.call(artifact)
    answers = [expect_refusal(world, call, "of an artifact without a status")]
    world.stand_in.resolve(artifact, repository.commit)
    for status in ("False", "Unknown", None):
        world.set_resolved(artifact, status)
        answers.append(expect_refusal(world, call, f"while Resolved is {status or 'missing'}"))
    with judging("NS-AUT-12"):
        for answer in answers:
            expect_answer(answer, "PERMISSION_DENIED", "the refusal of an unresolved artifact")
    stored = plain(world.stored(artifact))
    stored["status"]["conditions"] = [
        world.stand_in.condition("Degraded", "True", "SourceUnavailable"),
        world.stand_in.condition("Resolved", "True", "Resolved"),
    ]
    world.api.update_status(stored)
    world.advance(0)
    expect_answer(world.node.publish(call), "ABORTED", "a mount with Resolved and Degraded True")


@pytest.mark.rule("NS-AUT-08")
@WITH_ADDITION
def test_the_digest_must_match(world: World, *, addition: bool) -> None:
    """Mounts name another digest, one that is almost the right one, or none. Each is refused, and
    so is the right digest once the status no longer has any. Beyond the contract, an empty digest
    does not match that status either.
    """
    artifact = world.artifact()
    short = artifact.digest[:19]
    bare = artifact.digest.removeprefix("sha256:")
    wrong = ("sha256:" + "0" * 64, short, bare, "latest", "", None, *close_to(artifact.digest))
    expect_refusals(world, world.node.call(artifact), "manifestDigest", *wrong)
    stored = plain(world.stored(artifact))
    del stored["status"]["resolved"]
    world.api.update_status(stored)
    world.advance(0)
    expect_refusals(world, world.node.call(artifact), "manifestDigest", artifact.digest)
    if addition:
        expect_refusals(world, world.node.call(artifact), "manifestDigest", "")


@pytest.mark.rule("NS-AUT-08", "NS-AUT-10")
def test_another_artifacts_digest_is_refused(world: World) -> None:
    """Two artifacts are cached, and a volume names one of them with the digest of the other. The
    mount is refused.
    """
    held = world.artifact("held")
    other = model(world, "other")
    use_once(world, held, other)
    call = with_context(world.node.call(other), {"manifestDigest": held.digest})
    expect_refusal(world, call, "with the cached digest of another artifact")


@pytest.mark.rule("NS-AUT-01", "NS-AUT-02", "NS-AUT-03", "NS-AUT-04", "NS-AUT-05", "NS-AUT-07")
@pytest.mark.parametrize("state", ["mounted", "downloading", "backing off"])
def test_a_known_digest_skips_no_check(world: World, state: str) -> None:
    """A digest is already mounted, downloading or backing off for an authorized Pod. The plugin
    refuses the same calls as on a cold node.
    """
    node = world.node
    artifact = world.artifact()
    if state == "mounted":
        node.mount(artifact)
    elif state == "downloading":
        world.hub.faults.add(Stall(offset=200_000))
        ask(world, artifact)
        stalled(world)
    else:
        world.hub.faults.add(Status(403), at="tree")
        ask(world, artifact)
        ended(world, artifact)

    def refuses(case: str, change: Change | None = None) -> None:
        call = (change or REFUSALS[case])(node.call(artifact, pod=case.replace(" ", "-")))
        expect_refusal(world, call, f"({case}) of a digest that is {state}")

    with judging("NS-AUT-01"):
        refuses("not ephemeral")
    with judging("NS-AUT-02"):
        refuses("block")
    with judging("NS-AUT-03"):
        refuses("target outside", partial(replace, target=node.kubelet_dir.parent / "outside"))
    with judging("NS-AUT-04"):
        refuses("no artifact")
        refuses("another namespace")
    with judging("NS-AUT-05"):
        refuses("another uid")
    with judging("NS-AUT-07"):
        world.set_resolved(artifact, "False")
        refuses("no longer resolved", lambda call: call)


@pytest.mark.rule("NS-AUT-04", "NS-AUT-07")
def test_changes_during_a_broken_watch_are_noticed(world: World) -> None:
    """One artifact of a cached tree is deleted, and another stops being resolved. On the emulator,
    the plugin's watch misses both changes and expires. Within a minute, both are refused.
    """
    deleted = world.artifact("deleted")
    revoked = world.artifact("revoked")
    use_once(world, deleted, revoked)
    with world.watches_interrupted("modelartifacts"):
        world.delete(deleted)
        world.set_resolved(revoked, "False")

    def outcome(artifact: Artifact) -> str:
        answer = ask(world, artifact)
        unmount(world, artifact)
        if answer.code in NO_REFUSALS:
            return answer.code
        return "a refusal"

    what = "the answer to a mount of an artifact that was {} while the watch was interrupted"
    with judging("NS-AUT-04"):
        world.expect(what.format("deleted"), partial(outcome, deleted), "a refusal")
    with judging("NS-AUT-07"):
        world.expect(what.format("revoked"), partial(outcome, revoked), "a refusal")


@pytest.mark.rule("NS-AUT-09")
@pytest.mark.kubelet
def test_a_forged_namespace_is_overwritten(world: World) -> None:
    """A Pod of team-b sets the attribute pod.namespace to team-a, whose artifact is cached. It is
    judged in team-b, so it is refused and stays Pending.
    """
    artifact = world.artifact(namespace="team-a")
    world.node.mount(artifact)
    thief = world.pod(
        artifact, namespace="team-b", attributes={contract.POD_NAMESPACE: artifact.namespace}
    )
    world.until(thief.refusals, "the Pod of team-b has a refusal as an event", within_seconds=30)
    assert thief.phase() == "Pending", "the phase of the Pod that named another namespace"
    mounts = [mount for mount in world.node.mounts.table() if mount.target == thief.target]
    assert not mounts, "mounts on the refused Pod's target"


@pytest.mark.rule("NS-AUT-10", "NS-AUT-11")
def test_cached_content_does_not_authorize_a_mount(world: World) -> None:
    """A tree is cached for team-a. It is refused to team-b while team-b has no artifact for it, and
    while its artifact for the same repository is not resolved.
    """
    artifact = world.artifact(namespace="team-a")
    world.node.mount(artifact)
    before = len(world.hub_requests())
    call = world.node.call(artifact, namespace="team-b")
    expect_refusal(world, call, "of team-a's cached tree in team-b, which has no artifact")
    world.stay_idle(1)
    assert world.node.mounted(call) == [], "mounts on the refused target"
    with judging("NS-AUT-11"):
        assert requests_since(world, before) == [], "hub requests after the refused mount"
    own = world.artifact(namespace="team-b")
    world.set_resolved(own, "False")
    expect_refusal(world, world.node.call(own), "of that tree by team-b's unresolved artifact")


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
    """Return the cache's folders. Files are left out, because a plugin may log a refusal there."""
    return {path for path, facts in world.node.cache().items() if facts.startswith("d")}


@pytest.mark.rule("NS-AUT-11", "NS-AUT-12")
def test_a_refusal_has_no_side_effects(world: World) -> None:
    """Six mounts with a token each break one rule of authorization. Each refusal has the right code
    and a message for its rule, and leaves no directory, mount, status entry or hub request.
    """
    call = world.node.call(world.artifact(repository=world.repository(private=True)))
    call.target.parent.mkdir(parents=True)
    world.stay_idle(1)  # a plugin that is starting may still create its folders
    before = folders(world)
    mounts = world.node.mounts.table()
    answers = {name: world.node.publish(change(call)) for name, change in REFUSALS.items()}
    with judging("NS-AUT-12"):
        for name, answer in answers.items():
            if name not in MALFORMED or answer.code != "INVALID_ARGUMENT":
                expect_answer(answer, "PERMISSION_DENIED", f"the refusal of a mount ({name})")
        outside = world.node.publish(replace(call, target=world.node.kubelet_dir.parent / "out"))
        if outside.code != "INVALID_ARGUMENT":
            expect_answer(outside, "PERMISSION_DENIED", "the refusal of a target outside kubelet's")
        messages = {answers[name].message for name in ONE_PER_RULE}
        assert len(messages) == 3, f"distinct messages for three broken rules, in {messages}"
    world.stay_idle(60)
    assert folders(world) == before, "the cache's directories after refused mounts"
    assert list(call.target.parent.iterdir()) == [], "paths created at the refused target"
    assert world.node.mounts.table() == mounts, "the mount table after refused mounts"
    assert world.node.entry(TINY.digest) == {}, "the status entry after refused mounts"
    assert requests_since(world) == [], "hub requests after refused mounts"


@pytest.mark.rule("NS-AUT-12")
@ADDITION
def test_a_volume_of_another_kind_is_permission_denied(world: World) -> None:
    """One volume is not ephemeral, and another is a block volume. Both get PermissionDenied, like
    every other refusal.
    """
    call = world.node.call(world.artifact())
    for name in MALFORMED:
        answer = world.node.publish(REFUSALS[name](call))
        expect_answer(answer, "PERMISSION_DENIED", f"the refusal of a mount ({name})")


@pytest.mark.rule("NS-AUT-12")
@pytest.mark.kubelet
def test_a_refusal_is_a_failed_mount_event(world: World) -> None:
    """A Pod names an artifact of another namespace. The plugin's refusal appears on the Pod as a
    FailedMount event.
    """
    artifact = world.artifact(namespace="team-a")
    refused = world.node.publish(world.node.call(artifact, namespace="team-b"))
    pod = world.pod(artifact, namespace="team-b")
    reported = world.until(pod.refusals, "the refusal is an event of the Pod", within_seconds=30)
    # The two calls differ in the Pod's UID and the volume's ID, which a message may quote.
    identifier = re.compile(r"[0-9a-f-]{36,}")
    assert identifier.sub("…", refused.message) in identifier.sub("…", reported[0]), (
        "the refusal's message in the Pod's FailedMount event"
    )


@pytest.mark.rule("NS-AUT-13")
@WITH_ADDITION
def test_a_revocation_stops_new_mounts_only(world: World, *, addition: bool) -> None:
    """An artifact stops being resolved, and later recovers. In between, a new Pod, a Pod that
    waited for the download and a Pod that had unmounted are refused. A mounted Pod keeps its files,
    also when kubelet publishes its volume again, and another namespace's artifact of the same
    digest still mounts.
    """
    artifact = world.artifact()
    theirs = world.artifact(namespace="team-b")
    ask(world, artifact, "waiting")
    mounted = world.node.mount(artifact)
    world.node.unpublish(world.node.mount(artifact, pod="unmounted"))
    world.set_resolved(artifact, "False")
    for pod in ("new", "waiting", "unmounted"):
        call = world.node.call(artifact, pod=pod)
        expect_refusal(world, call, f"for the {pod} Pod after Resolved turned False")
    again = world.node.publish(mounted)
    if addition:
        expect_answer(again, "OK", "the repeated publish of a mounted volume after the revocation")
    world.stay_idle(5)
    assert len(world.node.mounted(mounted)) == 1, (
        "mounts on a running Pod's target after revocation"
    )
    expect_files(world.node, mounted, artifact.tree)
    expect_answer(ask(world, theirs), "OK", "a mount of the same digest by a resolved artifact")
    world.set_resolved(artifact, "True")
    expect_answer(ask(world, artifact, "new"), "OK", "a mount after Resolved turned True again")


@pytest.mark.rule("NS-AUT-13")
@pytest.mark.kubelet
def test_a_revoked_artifacts_mount_survives_a_kubelet_restart(world: World) -> None:
    """A Pod's artifact is revoked, and then kubelet restarts. The Pod keeps running and can read
    its files.
    """
    artifact = world.artifact()
    pod = world.pod(artifact)
    pod.wait_until_running()
    world.set_resolved(artifact, "False")
    world.node.restart_kubelet()
    world.advance(10)
    assert pod.phase() == "Running", "the Pod's phase after kubelet's restart"
    assert world.node.read_pod(pod, "config.json") == artifact.tree.contents()["config.json"], (
        "config.json as the Pod reads it after kubelet's restart"
    )


@pytest.mark.rule("NS-AUT-14")
def test_mounts_wait_until_the_artifacts_are_read(world: World) -> None:
    """A plugin starts and cannot read the artifacts. Mounts of a cached and of an unknown artifact
    get Unavailable, also five seconds later. The cached one mounts once the artifacts can be read.
    """
    artifact = world.artifact()
    world.node.mount(artifact)
    world.node.stop_plugin()
    with world.rights_withdrawn():
        world.node.start_plugin()
        answer = world.node.publish_now(world.node.call(artifact, pod="early"))
        expect_answer(
            answer, "UNAVAILABLE", "a mount of a cached tree before the artifacts are read"
        )
        world.advance(5)
        stranger = with_context(world.node.call(artifact, pod="early"), {"artifact": "nobody"})
        expect_answer(
            world.node.publish_now(stranger),
            "UNAVAILABLE",
            "a mount of an unknown artifact before the artifacts are read",
        )
    world.node.mount(artifact, pod="early")


@pytest.mark.rule("NS-AUT-10")
@ADDITION
def test_a_refusal_does_not_name_other_namespaces(world: World) -> None:
    """A tree that is cached for team-a is refused to team-b. The refusal does not name team-a."""
    artifact = world.artifact(namespace="team-a")
    world.node.mount(artifact)
    answer = expect_refusal(world, world.node.call(artifact, namespace="team-b"), "in team-b")
    assert artifact.namespace not in answer.message, "the refusal's message"
