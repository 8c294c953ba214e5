"""node-store#download-and-verification: where a mount's credential goes, and where never."""

from __future__ import annotations

import re
from typing import Any, Final

import pytest

from emulator.hubs.broken_bodies import Stall
from emulator.hubs.huggingface import HuggingFaceHub
from emulator.hubs.wrong_answers import HubDelay, Redirect, Status
from spec_tests.authorities import trust
from spec_tests.conditions import failed, ready, stalled
from spec_tests.contract import one_file
from spec_tests.judging import judging
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.targets import Unsupported
from spec_tests.worlds import OTHER_HOST, TINY, HubRepository, system_authority

HEADER: Final = re.compile(r"authorization\W{1,4}(bearer|basic) +\w", re.IGNORECASE)
MODEL: Final = "model.safetensors"
OTHER: Final = one_file("other.bin", b"other weights")


@pytest.mark.rule("NS-DL-22", "NS-FR-08")
def test_a_credential_never_appears_in_a_response(world: World) -> None:
    """No answer of a mount that waits, and none of one that failed, holds the token.

    Log, objects and cache are searched after every test, whatever it is about.
    """
    repository = world.repository("acme/private", private=True)
    artifact = world.artifact(repository=repository)
    stall = world.hub.faults.add(Stall(offset=100_000), path=MODEL)
    call = world.node.call(artifact)
    answers = [world.node.publish(call)]
    stalled(world)
    answers.append(world.node.publish(call))
    with judging("NS-DL-22"):  # a file may be gone again when the attempt ends
        written = world.leaks().get("NS-DL-22")
        assert not written, written[0]
    world.hub.faults.remove(stall)
    world.hub.faults.add(Status(500), path="*")
    world.hub.faults.release()
    other = world.artifact("other", repository=world.repository("acme/broken", OTHER, private=True))
    answers.append(world.node.publish(world.node.call(other)))
    failed(world, other)
    answers.append(world.node.publish(world.node.call(other)))
    for text in (answer.message for answer in answers):
        with judging("NS-DL-22", "NS-FR-08"):
            assert repository.token not in text
            assert other.token not in text
        with judging("NS-FR-08"):
            assert not HEADER.search(text)
            assert "Signature=" not in text


@pytest.mark.rule("NS-DL-22")
def test_each_repository_gets_only_its_own_credential(world: World) -> None:
    """Two models from two private repositories come at once, each with its own token."""
    first = world.repository("acme/first", private=True)
    second = world.repository("other/second", OTHER, private=True)
    mine = world.artifact("mine", repository=first, namespace="team-a")
    theirs = world.artifact("theirs", repository=second, namespace="team-b")
    for artifact in (mine, theirs):
        world.node.publish(world.node.call(artifact))
    for artifact in (mine, theirs):
        ready(world, artifact)
    for repository in (first, second):
        logged = world.hub_requests(f"*{repository.name}*", host="hub")
        assert logged
        sent = {entry.headers.get("Authorization") for entry in logged}
        assert sent <= {None, f"Bearer {repository.token}"}


@pytest.mark.rule("NS-DL-22")
def test_a_running_download_ignores_another_tenants_credential(world: World) -> None:
    """A download from one repository does not go on with the token of another tenant who joins."""
    first = world.repository("acme/first", private=True)
    second = world.repository("other/second", private=True)
    mine = world.artifact("mine", repository=first, namespace="team-a")
    theirs = world.artifact("theirs", repository=second, namespace="team-b")
    listing = world.hub.faults.add(HubDelay(), at="tree", times=1)
    world.node.publish(world.node.call(mine))
    world.until(lambda: listing.hits, "the listing is requested", within_seconds=5)
    world.node.publish(world.node.call(theirs))
    world.hub.faults.release()
    world.until(
        lambda: world.node.entry(mine.digest).get("state") in {"Ready", "Failed"},
        "the attempt has ended",
        within_seconds=60,
    )
    for entry in world.hub_requests("*acme/first*", host="hub"):
        lent = entry.headers.get("Authorization") == f"Bearer {second.token}"
        assert not lent, "acme/first was requested with the token of other/second"


def _deliver_beside_a_wrong_token(world: World, mine: Artifact, theirs: Artifact) -> None:
    """Have one artifact refused for its token while another waits for the same digest."""
    refused = world.hub.faults.add(HubDelay(), at="any", path="*", times=1)
    world.node.publish(world.node.call(mine.with_token("hf_wrong")))
    world.until(lambda: refused.hits == 1, "the wrong token is being judged", within_seconds=5)
    world.node.publish(world.node.call(theirs))
    world.hub.faults.release()
    world.node.mount(theirs, pod="late")


@pytest.mark.rule("NS-DL-22")
def test_a_credential_is_used_for_its_own_repository_only(world: World) -> None:
    """Two artifacts of one digest in two private repositories never lend each other a token."""
    first = world.repository("acme/first", private=True)
    second = world.repository("other/second", private=True)
    mine = world.artifact("mine", repository=first, namespace="team-a")
    theirs = world.artifact("theirs", repository=second, namespace="team-b")
    assert mine.digest == theirs.digest
    _deliver_beside_a_wrong_token(world, mine, theirs)
    assert first.token != second.token
    for entry in world.hub_requests("*other/second*", host="hub"):
        assert entry.headers.get("Authorization") in {None, f"Bearer {second.token}"}
    for entry in world.hub_requests("*acme/first*", host="hub"):
        assert entry.headers.get("Authorization") in {None, "Bearer hf_wrong"}


@pytest.mark.rule("NS-DL-22")
def test_a_public_repository_gets_no_credential(world: World) -> None:
    """A public repository gets no token, though another artifact of the digest has one."""
    private, public = world.repository("acme/first", private=True), world.repository("other/open")
    mine = world.artifact("mine", repository=private, namespace="team-a")
    theirs = world.artifact("theirs", repository=public, namespace="team-b")
    _deliver_beside_a_wrong_token(world, mine, theirs)
    logged = world.hub_requests("*other/open*", host="hub")
    assert logged
    assert not [entry for entry in logged if entry.authorized]


@pytest.mark.rule("NS-DL-23")
def test_a_cross_host_redirect_drops_the_credential(world: World) -> None:
    """The host that an LFS file comes from does not see the token."""
    repository = world.repository("acme/private", private=True)
    artifact = world.artifact(repository=repository)
    world.node.mount(artifact)
    elsewhere = world.hub_requests(host="cdn")
    assert elsewhere, "the redirect to the content host was not followed"
    assert not [entry for entry in elsewhere if entry.carries(repository.token)]
    assert [entry for entry in world.hub_requests(host="hub") if entry.authorized]


@pytest.mark.rule("NS-DL-23")
@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_every_redirect_status_drops_the_credential(world: World, status: int) -> None:
    """Whatever the status of the redirect, the other host gets no credential."""
    repository = world.repository("acme/private", private=True)
    artifact = world.artifact(repository=repository)
    with world.another_hub(host=OTHER_HOST) as content:
        logged = redirected(world, artifact, content, status=status)
    assert logged
    assert not [entry for entry in logged if entry.authorized]


def redirected(
    world: World, artifact: Artifact, content: HuggingFaceHub, *, status: int = 302
) -> list[Any]:
    """Mount an artifact with one file redirected to another hub; return that hub's requests."""
    content.add_repository("acme/copy", TINY.contents())
    target = f"{content.url}/acme/copy/resolve/main/config.json"
    world.hub.faults.add(Redirect(target, status=status), path="config.json")
    world.node.mount(artifact)
    return content.requests.entries("/acme/copy/*")


@pytest.mark.rule("NS-DL-23")
def test_a_redirect_to_http_drops_the_credential(world: World) -> None:
    """A redirect from https to http on the same host loses the credential on its way.

    The hub's authority is both the system's and the CA bundle's, and a plugin may trust either.
    """
    authority = system_authority()
    with world.another_hub(authority=authority) as hub:
        found = hub.add_repository("acme/private", TINY.contents(), private=True, readers=["me"])
        hub.add_token("hf_private_token", user="me")
        bundle = trust(world, authority)
        world.reconfigure(
            lambda spec: spec.update(
                hub={"huggingFaceEndpoint": hub.url, "caBundleConfigMap": bundle}
            ),
        )
        commit = found.resolve("main")
        assert commit is not None
        repository = HubRepository("acme/private", commit.id, TINY, found, "hf_private_token")
        artifact = world.artifact(repository=repository)
        world.hub.add_repository("acme/copy", TINY.contents())
        plain = f"{world.hub.url}/acme/copy/resolve/main/config.json"
        redirect = hub.faults.add(Redirect(plain), path="config.json")
        world.node.publish(world.node.call(artifact))
        world.until(
            lambda: {"Ready", "Failed"} & {world.node.entry(artifact.digest).get("state")},
            "the attempt has ended",
            within_seconds=30,
        )
        if not redirect.hits:
            raise Unsupported(
                "the plugin asked the https hub for no file: it has to trust the authority in "
                "SSL_CERT_FILE or in spec.hub.caBundleConfigMap"
            )
    sent = [entry for entry in world.hub_requests("/acme/copy/*") if entry.authorized]
    assert not sent, "the token was sent over http after a redirect from https"
