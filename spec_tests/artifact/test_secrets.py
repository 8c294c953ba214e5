"""artifact#resolution-and-revalidation: a Secret that is missing or has no token."""

from __future__ import annotations

from typing import Final

import pytest

from emulator.contracts import Json
from spec_tests.conditions import (
    assert_resolution,
    fails_to_resolve,
    healthy,
    resolves_to,
    revoked,
)
from spec_tests.private_artifacts import (
    WEIGHTS,
    forget_resolution,
    resolve_private,
)
from spec_tests.scenario import World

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
    must report SecretNotFound. When the Secret gets a wrong token and then the right one, followed
    by a newline, they must resolve at once.
    """
    private = world.repository("acme/weights", WEIGHTS, private=True)
    world.secret("later", private.token, namespace=world.namespace("team-b"))
    artifacts = []
    for name, repository in (("private", private), ("public", world.default_repository())):
        source = {"huggingFace": {"repository": repository.name, "secretRef": {"name": "later"}}}
        artifacts.append(world.unresolved(name, repository, spec={"source": source}))
        fails_to_resolve(world, artifacts[-1], "SecretNotFound", "whose Secret is only in team-b")
    world.secret("later", "unknown_token", namespace="team-a")
    revoked(world, artifacts[0], "AccessDenied", "after its Secret got a wrong token")
    world.secret("later", f"{private.token}\n", namespace="team-a")
    for artifact in artifacts:
        healthy(world, artifact, "after its Secret got the token and a newline", within_seconds=0)
