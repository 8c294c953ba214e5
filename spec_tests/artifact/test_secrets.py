"""artifact#resolution-and-revalidation: a missing Secret or token, and where a token goes."""

from collections.abc import Sequence
from typing import Final

import pytest

from emulator.contracts import Json
from emulator.hubs.wrong_answers import Redirect
from spec_tests.bare_hub import BareHub, bare_hub
from spec_tests.conditions import (
    assert_resolution,
    fails_to_resolve,
    healthy,
    resolves_to,
    revoked,
    wait_for_resolution,
)
from spec_tests.hub_names import near_misses
from spec_tests.judging import ADDITION
from spec_tests.private_artifacts import (
    WEIGHTS,
    forget_resolution,
    resolve_private,
)
from spec_tests.scenario import World
from spec_tests.warming import PrefetchWorld

pytestmark = pytest.mark.worker

WITHOUT_TOKEN: Final[dict[str, Json | None]] = {
    "was deleted": None,
    "got another key instead of token": {"password": "eA=="},
    "got an empty token": {"token": ""},
    "got a blank token": {"token": "IAo="},
}


def replace_secret(world: World, data: Json | None) -> None:
    """Replace the data of team-a's Secret a-token, or delete the Secret if `data` is None."""
    if data is None:
        world.api.delete("v1", "Secret", "a-token", namespace="team-a")
    else:
        found = world.api.get("v1", "Secret", "a-token", namespace="team-a")
        world.api.update(found | {"data": data})


@pytest.mark.rule("AR-REV-04")
def test_a_deleted_secret_revokes_at_once(world: World) -> None:
    """The Secret of two artifacts is deleted or loses its token in several ways, and comes back
    each time. Both must be revoked at once without a request to the hub, and then recover with
    their old commit. Another namespace with a Secret of that name must not be affected. On the
    emulator, the worker's watch misses a last deletion and expires, which must revoke too.
    """
    resolved = resolve_private(world)
    artifacts = (resolved.artifact, resolved.twin())
    theirs = resolved.twin("team-b")
    resolved.move_branch()
    for how, data in WITHOUT_TOKEN.items():
        when = f"after the Secret team-a/a-token {how}"
        world.come_to_rest()
        replace_secret(world, data)
        for artifact in artifacts:
            revoked(world, artifact, "SecretNotFound", when)
        assert resolved.request_count() == 0, f"requests to the hub {when}"
        assert_resolution(world, theirs, "Resolved", when)
        world.secret("a-token", resolved.repository.token, namespace="team-a")
        for artifact in artifacts:
            healthy(world, artifact, "after its token came back", within_seconds=0)
            after = resolves_to(world, artifact, WEIGHTS, "after its token came back")
            assert after["revision"] == resolved.repository.commit, (
                "the commit after the token came back"
            )
        forget_resolution(world, resolved.hub, resolved.artifact)
    with world.watches_interrupted("secrets"):
        replace_secret(world, None)
    when = "after its Secret was deleted while the watch was interrupted"
    revoked(world, resolved.artifact, "SecretNotFound", when, within_seconds=60)
    world.secret("a-token", "unknown_token", namespace="team-a")
    world.advance(5)
    assert world.resolution(resolved.artifact)[0] == "False", (
        "Resolved after the Secret came back with a token that the hub refuses"
    )


@pytest.mark.rule("AR-REV-04")
def test_an_artifact_resolves_once_its_secret_exists(world: World) -> None:
    """A private and a public artifact name a Secret that exists only in another namespace. Both
    must report SecretNotFound. When the Secret gets a wrong token and then the right one, between
    a space and a line end, they must resolve at once.
    """
    private = world.repository("acme/weights", WEIGHTS, private=True)
    world.secret("later", private.token, namespace=world.namespace("team-b"))
    artifacts = []
    for name, repository in (("private", private), ("public", world.default_repository())):
        source = {"huggingFace": {"repository": repository.name, "secretRef": {"name": "later"}}}
        artifacts.append(world.unresolved(name, repository, spec={"source": source}))
        fails_to_resolve(world, artifacts[-1], "SecretNotFound", "whose Secret is only in team-b")
    world.come_to_rest()
    world.secret("later", "unknown_token", namespace="team-a")
    revoked(world, artifacts[0], "AccessDenied", "after its Secret got a wrong token")
    world.secret("later", f" {private.token}\r\n", namespace="team-a")
    for artifact in artifacts:
        healthy(world, artifact, "after its Secret got the token and whitespace", within_seconds=0)


@pytest.mark.rule("AR-REV-04")
@ADDITION
def test_a_terminating_artifact_is_still_revoked(world: World) -> None:
    """A deleted artifact is held by its consumer, and then loses its Secret. It must be revoked,
    because new Pods could still mount it.
    """
    artifact = resolve_private(world).artifact
    PrefetchWorld(world).deployment("serving", artifact)
    world.until(
        lambda: world.stored(artifact)["metadata"].get("finalizers"),
        "the referenced artifact has a finalizer",
        within_seconds=30,
    )
    world.delete(artifact)
    world.advance(0)
    replace_secret(world, None)
    revoked(world, artifact, "SecretNotFound", "in Terminating, after its Secret was deleted")


def expect_no_token_after_redirects(
    bare: BareHub, hops: Sequence[str], names: Sequence[str]
) -> None:
    """Redirect each kind of request to the other servers and to `names`, and check for leaks."""
    world, hub = bare.world, bare.hub
    world.set_setting(f"model-artifact-{bare.kind.lower()}-endpoint", hub.url)
    for number, origin in enumerate((bare.other_port.origin, bare.disguised_host, *names)):
        for hop in hops:
            hub.faults.clear()
            hub.faults.add(Redirect(f"{origin}/elsewhere", status=307), at=hop)
            repository, spec = bare.private(f"{hop}-{number}")
            wait_for_resolution(world, world.unresolved(f"{hop}-{number}", repository, spec=spec))
            world.advance(0)  # The token may be checked after the status is written.
            sent = bare.leaks(repository.token)
            assert sent == [], f"requests with the token after {hub.url} redirected to {origin}"


@pytest.mark.rule("AR-HF-03")
@ADDITION
def test_the_token_follows_no_redirect_to_another_host(world: World) -> None:
    """The hub redirects a lookup, a listing or the check of a token to another port or host whose
    URL begins like its endpoint, and to hosts with a similar name. A worker may follow, but none of
    them may get the token.

    Go's HTTP client forwards it to another port and to a subdomain by default.
    """
    with bare_hub(world, "huggingFace") as bare:
        expect_no_token_after_redirects(bare, ("info", "tree", "whoami"), near_misses(bare.hub))


@pytest.mark.rule("AR-MS-01")
@pytest.mark.feature("modelscope")
@ADDITION
def test_model_scopes_token_follows_no_redirect_to_another_host(world: World) -> None:
    """ModelScope redirects the commits API, git or the listing to another port or host whose URL
    begins like its endpoint, and to a subdomain. A worker may follow, but without the token, be it
    a bearer token, git's password or a cookie.
    """
    with bare_hub(world, "modelScope") as bare:
        expect_no_token_after_redirects(bare, ("info", "git", "tree"), near_misses(bare.hub)[:1])
