"""A resolved artifact of a private repository, whose access a test can change."""

from dataclasses import dataclass, replace
from typing import Any, Final

from spec_tests.conditions import (
    healthy,
)
from spec_tests.contract import one_file, pseudo_random
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.strict_dict import plain
from spec_tests.worlds import HubRepository

WEIGHTS: Final = one_file("q4+lora #1&%41.safetensors", pseudo_random(9_000, seed=7))
"""A model of one LFS file, whose name needs escaping and whose download goes to the CDN."""


@dataclass
class PrivateArtifact:
    """A private artifact that is resolved, and the hub that it came from."""

    world: World
    hub: Any
    repository: HubRepository
    artifact: Artifact

    def heads(self) -> list[Any]:
        """Return the HEAD requests that the hub has seen."""
        return [entry for entry in self.hub.requests.entries("*") if entry.method == "HEAD"]

    def request_count(self) -> int:
        """Return how many requests the hub has seen."""
        return len(self.hub.requests.entries("*"))

    def rotate(self, token: str) -> None:
        """Put another token that reads the repository into the artifact's Secret."""
        self.hub.add_token(token, user=self.repository.name)
        self.world.secret("a-token", token, namespace="team-a")

    def twin(self, namespace: str = "team-a") -> Artifact:
        """Create a second artifact with this one's spec, and return it once it is resolved.

        Outside team-a it gets a Secret and a token of its own.
        """
        world = self.world
        name = "twin"
        repository = replace(self.repository, token="")
        if namespace != "team-a":
            name = self.artifact.name
            repository = replace(repository, token=f"token_of_{namespace}")
            self.hub.add_token(repository.token, user=namespace)
            repository.hub.readers.add(namespace)
        spec = plain(world.stored(self.artifact)["spec"])
        twin = world.unresolved(name, repository, namespace=namespace, spec=spec)
        forget_resolution(world, self.hub, twin)
        return twin

    def move_branch(self) -> None:
        """Commit other files to the branch that the artifact names."""
        self.repository.hub.commit({"config.json": b"later"}, branch=self.hub.default_branch)

    def revoke_access(self) -> None:
        """Revoke the token's read access."""
        self.repository.hub.readers.discard(self.repository.name)

    def restore_access(self) -> None:
        """Let the token read the repository again."""
        self.repository.hub.readers.add(self.repository.name)


def resolve_private(world: World) -> PrivateArtifact:
    """Return a resolved artifact of a private repository on Hugging Face."""
    repository = world.repository("acme/weights", WEIGHTS, private=True)
    artifact = world.artifact("a", repository=repository)
    forget_resolution(world, world.hub, artifact)
    return PrivateArtifact(world, world.hub, repository, artifact)


def forget_resolution(world: World, hub: Any, artifact: Artifact) -> None:
    """Wait for an artifact's resolution, and clear the hub's log of its requests."""
    healthy(world, artifact)
    world.advance(1)  # A worker may check the token after it has written the status.
    hub.requests.clear()
