"""artifact#resolution-and-revalidation: sources that need no hub."""

from __future__ import annotations

import pytest

from spec_tests.conditions import healthy
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.worlds import TINY, HubRepository


def claim_artifact(world: World) -> Artifact:
    """Create an artifact of the claim `weights`, without waiting."""
    source = {"persistentVolumeClaim": {"claimName": "weights", "path": "models/tiny"}}
    return world.unresolved("a", HubRepository("", "", TINY, None), spec={"source": source})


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


def missing(world: World, artifact: Artifact) -> None:
    """Wait until the artifact says that its claim is not there."""
    world.expect("Resolved", lambda: world.resolution(artifact), ("False", "ClaimNotFound"))
    assert world.resolution(artifact, "Degraded")[0] == "True"


@pytest.mark.rule("AR-CLM-01")
def test_a_claim_that_exists_resolves(world: World) -> None:
    """It has neither revision nor digest; no hub is asked."""
    make_claim(world)
    artifact = claim_artifact(world)
    healthy(world, artifact)
    assert not world.resolved(artifact).get("revision")
    assert not world.resolved(artifact).get("manifestDigest")
    assert world.hub_requests() == []


@pytest.mark.rule("AR-CLM-01")
def test_a_claim_that_does_not_exist_is_not_found(world: World) -> None:
    """Only a claim of that name in the artifact's namespace resolves it."""
    make_claim(world, "other")
    make_claim(world, namespace="team-b")
    artifact = claim_artifact(world)
    missing(world, artifact)
    assert world.resolved(artifact) == {}
    make_claim(world)
    healthy(world, artifact)


@pytest.mark.rule("AR-CLM-01")
def test_deleting_the_claim_revokes_the_resolution(world: World) -> None:
    """The artifact is unresolved until the claim is created again."""
    make_claim(world)
    artifact = claim_artifact(world)
    healthy(world, artifact)
    world.api.delete("v1", "PersistentVolumeClaim", "weights", namespace="team-a")
    missing(world, artifact)
    make_claim(world)
    healthy(world, artifact)
