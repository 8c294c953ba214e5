"""node-store#download-and-verification: an artifact that resolved to its own anchor."""

from contextlib import ExitStack

import pytest

from emulator.contracts import Json
from spec_tests.conditions import ready
from spec_tests.judging import WITH_ADDITION
from spec_tests.node_steps import (
    ask,
    ended,
    expect_answer,
    expect_failure,
    expect_files,
    requests_since,
)
from spec_tests.peers import FakePeer, counterfeits
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.targets.loopback import free_port
from spec_tests.worlds import TINY

pytestmark = pytest.mark.feature("peer-sync")


def with_expected_digest(world: World) -> Artifact:
    """Create an artifact whose status has digestSource Expected: a digest, but no hub commit.

    The rule is about where the bytes come from. So that an implementation may also ask who is
    entitled to them, the namespace has a second artifact of that digest, which no Pod mounts.
    """
    world.artifact("confirmed")
    artifact = world.artifact("anchored")
    stored = world.stored(artifact)
    resolved = stored["status"]["resolved"]
    stored["status"]["resolved"] = {
        "manifestDigest": resolved["manifestDigest"],
        "digestSource": "Expected",
        "resolvedTime": resolved["resolvedTime"],
    }
    world.api.update_status(stored)
    world.advance(0)
    return artifact


@pytest.mark.rule("NS-DL-05")
@pytest.mark.peers
def test_an_expected_digest_is_downloaded_only_from_peers(worlds: Worlds) -> None:
    """An artifact has resolved to its expected digest, and another node holds that tree. The
    listing and the files come from that peer, without any hub request.
    """
    world = worlds(nodes=("node-a", "node-b"), peer_port=free_port())
    first, second = world.nodes.values()
    first.mount(world.artifact("resolved", namespace="team-b"))
    artifact = with_expected_digest(world)
    ready(world, artifact, first)
    requests_before = len(world.hub_requests())
    call = second.mount(artifact)
    expect_files(second, call, TINY)
    assert requests_since(world, requests_before) == [], "hub requests for an anchored artifact"


@pytest.mark.rule("NS-DL-05")
@pytest.mark.peers
def test_a_forged_listing_is_not_trusted(worlds: Worlds) -> None:
    """Two peers list other files under an artifact's expected digest, and a third is honest. The
    tree comes from the honest one.
    """
    world = worlds(peer_port=free_port())
    artifact = with_expected_digest(world)
    requests_before = len(world.hub_requests())
    with (
        FakePeer(world, "liar-1", TINY, listing=_other_files),
        FakePeer(world, "liar-2", TINY, listing=_other_files),
        FakePeer(world, "honest", TINY) as honest,
    ):
        call = world.node.mount(artifact)
        assert honest.sent_bytes == TINY.size_bytes, "bytes sent by the honest peer"
    expect_files(world.node, call, TINY)
    assert requests_since(world, requests_before) == [], "hub requests for an anchored artifact"


@pytest.mark.rule("NS-DL-05")
@pytest.mark.peers
def test_an_expected_digest_fails_without_a_valid_peer(worlds: Worlds) -> None:
    """No node holds an artifact's expected digest, then only a peer that omits a file from its
    listing, then one that sends wrong bytes. Each attempt fails without a hub request. Once an
    honest peer appears, the tree is delivered.
    """
    world = worlds(peer_port=free_port())
    artifact = with_expected_digest(world)
    _expect_failure(world, artifact, "that no node holds")
    world.advance(61)
    with FakePeer(
        world, "short", TINY, listing=lambda all_: {**all_, "entries": all_["entries"][1:]}
    ):
        _expect_failure(world, artifact, "whose only peer omits a file")
        world.advance(121)
        with FakePeer(world, "corrupt", TINY, content=lambda content: b"x" + content[1:]):
            began = world.now()
            ask(world, artifact)
            state = ended(world, artifact, began=began)["state"]
            assert state == "Failed", (
                "the state of an anchored artifact whose peer sends wrong bytes"
            )
            with FakePeer(world, "honest", TINY):
                expect_files(world.node, world.node.mount(artifact), TINY)
    assert requests_since(world) == [], "hub requests for an anchored artifact"


@pytest.mark.rule("NS-DL-05")
@pytest.mark.peers
def test_a_consistent_counterfeit_is_not_mounted(worlds: Worlds) -> None:
    """Every peer sends other files under an artifact's expected digest, with a listing that fits
    them. That listing states its own digest or the expected one. The attempt fails.
    """
    world = worlds(peer_port=free_port())
    artifact = with_expected_digest(world)
    peers = [
        FakePeer(world, f"forger-{number}", artifact.tree, instead=instead)
        for number, (_, instead) in enumerate(counterfeits(artifact.tree))
    ]
    _, changed = next(counterfeits(artifact.tree))

    def relabelled(listing: Json) -> Json:
        return {**listing, "digest": artifact.digest}

    peers.append(FakePeer(world, "relabeller", artifact.tree, instead=changed, listing=relabelled))
    with ExitStack() as stack:
        for peer in peers:
            stack.enter_context(peer)
        ask(world, artifact)
        state = ended(world, artifact)["state"]
    lies = ", or ".join(lie for lie, _ in counterfeits(artifact.tree))
    assert state == "Failed", f"the state of an anchored artifact whose peers send {lies}"


@pytest.mark.rule("NS-DL-05")
@WITH_ADDITION
def test_an_expected_digest_fails_with_peer_sync_off(worlds: Worlds, *, addition: bool) -> None:
    """An artifact known only by its expected digest is mounted on a node without peer sync. The
    attempt fails as SourceUnavailable, and the hub is not asked. Beyond the contract, the message
    names the digest.
    """
    world = worlds()
    artifact = with_expected_digest(world)
    requests_before = len(world.hub_requests())
    entry = _expect_failure(world, artifact, "on a node without peer sync")
    if addition:
        assert artifact.digest in entry["message"], "the digest in the failure's message"
    assert requests_since(world, requests_before) == [], "hub requests for an anchored artifact"


def _expect_failure(world: World, artifact: Artifact, case: str) -> Json:
    entry = expect_failure(world, artifact, "SourceUnavailable", f"an anchored artifact {case}")
    expect_answer(ask(world, artifact), "UNAVAILABLE", "a mount just after the failure")
    return entry


def _other_files(listing: dict[str, object]) -> dict[str, object]:
    other = {"path": "evil.bin", "size": 1, "digest": "sha256:" + "0" * 64}
    return {**listing, "entries": [other]}
