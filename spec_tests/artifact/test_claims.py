"""artifact#resolution-and-revalidation: sources that need no hub."""

import pytest

from spec_tests.conditions import (
    assert_resolution,
    fails_to_resolve,
    healthy,
    revoked,
)
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.worlds import TINY, HubRepository

pytestmark = pytest.mark.worker


def claim_artifact(world: World, name: str = "a", namespace: str = "team-a") -> Artifact:
    """Create an artifact of the claim `weights`, without waiting."""
    source = {"persistentVolumeClaim": {"claimName": "weights", "path": "models/tiny"}}
    return world.unresolved(
        name, HubRepository("", "", TINY, None), namespace=namespace, spec={"source": source}
    )


def make_claim(world: World, name: str = "weights", namespace: str = "team-a") -> None:
    """Create a claim."""
    world.namespace(namespace)
    world.api.create(
        {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": name, "namespace": namespace},
            "spec": {
                "accessModes": ["ReadOnlyMany"],
                "resources": {"requests": {"storage": "1Gi"}},
            },
        }
    )
    world.advance(0)


@pytest.mark.rule("AR-CLM-01")
def test_a_claim_that_exists_resolves(world: World) -> None:
    """An artifact names a claim that exists. It must resolve without a revision, a digest or a
    request to the hub.
    """
    make_claim(world)
    artifact = claim_artifact(world)
    healthy(world, artifact, "whose claim exists")
    for field in ("revision", "manifestDigest"):
        assert world.resolved(artifact).get(field, "") == "", f"status.resolved.{field} of a claim"
    assert [entry.path for entry in world.hub_requests()] == [], "requests to the hub"


@pytest.mark.rule("AR-CLM-01")
def test_a_claim_that_does_not_exist_is_not_found(world: World) -> None:
    """An artifact's claim exists only in another namespace. The artifact must report ClaimNotFound
    until the claim is created in its own.
    """
    make_claim(world, "other")
    make_claim(world, namespace="team-b")
    artifact = claim_artifact(world)
    fails_to_resolve(world, artifact, "ClaimNotFound", "whose claim exists only in team-b")
    world.come_to_rest()
    make_claim(world)
    healthy(world, artifact, "after its claim was created")


@pytest.mark.rule("AR-CLM-01")
def test_deleting_the_claim_revokes_the_resolution(world: World) -> None:
    """A claim that two artifacts name is deleted and created again. Both must be unresolved in
    between, while an artifact of another namespace's claim of that name stays resolved.
    """
    make_claim(world)
    make_claim(world, namespace="team-b")
    ours = [claim_artifact(world, name) for name in ("a", "b")]
    theirs = claim_artifact(world, namespace="team-b")
    for artifact in (*ours, theirs):
        healthy(world, artifact, "whose claim exists")
    world.come_to_rest()
    world.api.delete("v1", "PersistentVolumeClaim", "weights", namespace="team-a")
    for artifact in ours:
        revoked(world, artifact, "ClaimNotFound", "after its claim was deleted", within_seconds=60)
    assert_resolution(world, theirs, "Resolved", "after the claim of team-a was deleted")
    # A worker may revoke while Kubernetes' finalizer still holds the claim.
    world.until(
        lambda: not world.api.list("v1", "PersistentVolumeClaim", namespace="team-a"),
        "the deleted claim is gone",
    )
    world.come_to_rest()
    make_claim(world)
    for artifact in ours:
        healthy(world, artifact, "after its claim was created again")
