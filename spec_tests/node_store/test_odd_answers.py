"""node-store#download-and-verification: right bytes that a hub sends in an unusual way."""

from typing import Final

import pytest

from emulator.hubs.broken_bodies import Close, Stall
from emulator.hubs.faults import Fault
from emulator.hubs.wrong_answers import IgnoreRange, Redirect, Unmeasured
from spec_tests.conditions import failed, retry_at, stalled
from spec_tests.contract import ExpectedFile, ExpectedTree
from spec_tests.hops import private_model
from spec_tests.judging import judging
from spec_tests.node_steps import (
    ask,
    content_of,
    ended,
    expect_delivery,
    expect_files,
    expect_resume,
    model,
)
from spec_tests.odd_answers import GzipIfAccepted, OtherRange
from spec_tests.scenario import World


@pytest.mark.rule("NS-DL-10")
def test_the_habits_of_real_hubs_do_no_harm(world: World) -> None:
    """Private models arrive without a Content-Length, compressed if the plugin accepts that, and
    after four redirects within the repository, where the token is still needed. Each is mounted.
    """
    habits: dict[str, list[Fault]] = {
        "no Content-Length": [Unmeasured()],
        "the compression that it accepts": [GzipIfAccepted()],
        "redirects at the hub": [Redirect(f"?hop={hop}", status=307) for hop in range(4)],
    }
    for number, (name, faults) in enumerate(habits.items()):
        artifact = private_model(world, f"model-{number}")
        for fault in faults:
            if isinstance(fault, Redirect):
                world.hub.faults.add(fault, at="resolve", path="*.json", times=1)
            else:
                world.hub.faults.add(fault, at="any", method="GET")
        expect_delivery(world, artifact, f"a download that gets {name}")
        expect_files(world.node, world.node.mount(artifact, pod=artifact.name), artifact.tree)
        world.hub.faults.clear()


OTHER_RANGES: Final[dict[str, Fault]] = {
    "the whole file with HTTP 200": IgnoreRange(),
    "a range that begins earlier": OtherRange(earlier_by=512),
    "a range that ends earlier": OtherRange(most_bytes=40_000),
}
"""Answers to a range request whose headers say which bytes they have."""


@pytest.mark.rule("NS-FR-04", "NS-DL-16")
def test_another_range_is_not_taken_for_the_requested_one(world: World) -> None:
    """A connection breaks in a file, and the hub answers ranges with the whole file, or with a
    range that begins or ends earlier. The model is mounted with the right bytes, or fails as
    SourceUnavailable. No byte was wrong, so it is no IntegrityMismatch.
    """
    artifacts = {}
    for number, (name, fault) in enumerate(OTHER_RANGES.items()):
        artifacts[name] = artifact = model(world, f"model-{number}", 150_001)
        world.hub.faults.add(Close(offset=70_001), path=f"{artifact.name}-*", times=1)
        world.hub.faults.add(fault, path=f"{artifact.name}-*")
        ask(world, artifact)
    for name, artifact in artifacts.items():
        with judging("NS-FR-04"):
            reason = ended(world, artifact).get("reason")
            assert reason in {None, "", "SourceUnavailable"}, f"the reason after {name}"
        call = world.node.call(artifact, pod=artifact.name)
        if world.node.publish(call).ok:
            expect_files(world.node, call, artifact.tree, f" after {name}")


@pytest.mark.rule("NS-DL-18")
def test_a_resume_ends_with_the_right_bytes(world: World) -> None:
    """Two attempts fail near the end of a file of 9 MB. The git file is delivered by the next
    attempt. The LFS file's hub then ignores ranges, which may fail as SourceUnavailable, but not as
    IntegrityMismatch.

    A git blob's hash begins with a header, which a saved state already has.
    """
    blob = ExpectedFile("large.json", content_of("large.json", 9_000_001), lfs=False)
    git = world.artifact("git", repository=world.repository("acme/git", ExpectedTree((blob,))))
    lfs = model(world, "lfs", 9_000_001)
    world.hub.faults.add(Close(offset=8_900_001))
    for artifact in (git, lfs):
        ask(world, artifact)
    retry_time = max(retry_at(failed(world, artifact)) for artifact in (git, lfs))
    world.hub.faults.clear()
    world.hub.faults.add(IgnoreRange(), path="lfs-*")
    world.advance(retry_time - world.now() + 1)
    expect_resume(world, git, "the resume of a git file")
    expect_files(world.node, world.node.mount(git), git.tree)
    began = world.now()
    ask(world, lfs)
    outcome = ended(world, lfs, began=began).get("reason") or "Ready"
    assert outcome in {"Ready", "SourceUnavailable"}, "a resume that gets the whole file"
    if outcome == "Ready":
        expect_files(world.node, world.node.mount(lfs, pod=lfs.name), lfs.tree)


@pytest.mark.rule("NS-DL-15")
def test_a_retry_outlives_its_signed_url(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A range stalls, and the signed URL that the hub redirected it to expires meanwhile. The
    plugin asks the hub again, and the same attempt delivers the model.
    """
    monkeypatch.setattr(world.hub.content, "url_lifetime_seconds", 20)
    artifact = model(world, "model", 150_001)
    world.hub.faults.add(Stall(offset=70_001), times=1)
    ask(world, artifact)
    stalled(world)
    world.advance(30)
    expect_delivery(world, artifact, "a download whose signed URL expired during a stall")
