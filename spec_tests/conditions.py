"""The conditions that many tests wait for."""

from contextlib import AbstractContextManager
from datetime import datetime
from typing import Final

from emulator.contracts import Json
from spec_tests.assertions import comparison, with_details
from spec_tests.contract import ExpectedTree
from spec_tests.nodes import SpecNode
from spec_tests.observe import UserClient
from spec_tests.pods import Artifact
from spec_tests.scenario import World

ATTEMPT_SECONDS: Final = 240
"""How long an attempt may retry a hub that answers with errors.

The contract sets no limit. This one ends before an attempt without mount calls is canceled.
"""
_MANIFEST_LINES: Final = 30


def failed(world: World, artifact: Artifact, *, retry_after: float = 0.0) -> Json:
    """Wait until the first node's status lists an artifact as Failed, and return that entry.

    With `retry_after`, only a failure whose retryTime is later counts.

    Raises:
        AssertionError: the digest was published instead, or nothing came of the attempt.
    """

    def probe() -> Json | None:
        entry = world.node.entry(artifact.digest)
        assert entry.get("state") != "Ready", (
            f"the download of {artifact.name} had to fail, but the node lists it as Ready"
        )
        if entry.get("state") != "Failed":
            return None
        if retry_after and retry_at(entry) <= retry_after:
            return None
        return entry

    what = f"the node lists {artifact.name} as Failed"
    return world.until(probe, what, within_seconds=ATTEMPT_SECONDS)


def ready(world: World, artifact: Artifact, node: SpecNode | None = None) -> Json:
    """Wait until a node, by default the first, lists a digest as Ready; return its entry."""

    def probe() -> Json | None:
        entry = (node or world.node).entry(artifact.digest)
        if entry.get("state") == "Ready":
            return entry
        return None

    return world.until(probe, f"the node lists {artifact.name} as Ready", within_seconds=60)


def invalid_request(world: World, artifact: Artifact) -> bool:
    """Try to mount an artifact, and return whether that fails with the reason InvalidRequest.

    The reason may be in the CSI response or in the node's status.
    """
    for _ in range(10):
        answer = world.node.publish(world.node.call(artifact))
        if answer.ok:
            break
        if "InvalidRequest" in answer.message:
            return True
        world.advance(1)
        if world.node.entry(artifact.digest).get("reason") == "InvalidRequest":
            return True
    return False


def stalled(world: World) -> None:
    """Wait until a download has reached a `Stall` fault of the hub."""
    world.until(
        lambda: world.hub.faults.gate.waiting,
        "a download reaches the byte at which the hub stalls",
        within_seconds=5,
    )


def served(world: World, path: str) -> World:
    """Wait until the API server serves a path of an aggregated API; return the world."""
    world.expect(f"the status of GET {path}", lambda: world.admin.request("GET", path)[0], 200)
    return world


def permitted(world: World, user: UserClient, path: str, grant: str) -> None:
    """Wait until a user may GET a path. An API server learns of a new grant by a watch."""
    world.expect(
        f"the HTTP status of GET {path} with {grant}", lambda: user.request("GET", path)[0], 200
    )


def retry_at(entry: Json) -> float:
    """Return the retryTime of an entry of status.models, in seconds since the epoch."""
    return datetime.fromisoformat(entry["retryTime"]).timestamp()


def condition_of(found: Json, kind: str) -> Json:
    """Return the condition of a type, which the object must have."""
    conditions: list[Json] = found["status"]["conditions"]
    for condition in conditions:
        if condition["type"] == kind:
            return condition
    raise AssertionError(f"{found['metadata']['name']} has no condition {kind}")


def wait_for_resolution(world: World, artifact: Artifact) -> tuple[str, str]:
    """Wait until an artifact's Resolved is True or False, and return its status and reason."""

    def probe() -> tuple[str, str] | None:
        status, reason = world.resolution(artifact)
        if status not in {"True", "False"}:
            return None
        return status, reason

    return world.until(
        probe,
        f"the condition Resolved of {_named(artifact)} is True or False",
        within_seconds=60,
    )


def resolves(world: World, artifact: Artifact, when: str = "") -> Json:
    """Expect an artifact's first resolution to succeed, and return status.resolved.

    Here and below, `when` tells the reader of a failure what the test had done.
    """
    found = wait_for_resolution(world, artifact)
    message = condition_of(world.stored(artifact), "Resolved").get("message")
    what = f"the condition Resolved of {_named(artifact, when)}, whose message is {message!r}"
    _check(what, found, ("True", "Resolved"))
    return world.resolved(artifact)


def resolves_to(world: World, artifact: Artifact, tree: ExpectedTree, when: str = "") -> Json:
    """Like `resolves`, and check that status.resolved describes exactly these files."""
    resolved = resolves(world, artifact, when)
    expected = {
        "fileCount": len(tree.files),
        "sizeBytes": tree.size_bytes,
        "manifestDigest": tree.digest,
        "digestSource": "Hub",
    }
    found = {field: resolved.get(field) for field in expected}
    with showing_manifest(tree.manifest):
        _check(f"status.resolved of {_named(artifact, when)}", found, expected)
    return resolved


def showing_manifest(manifest: bytes) -> AbstractContextManager[None]:
    """Show the expected manifest with a failure in the block, because a digest explains nothing."""
    lines = manifest.decode().split("\n")[:-1]
    shown = [repr(line + "\n") for line in lines[:_MANIFEST_LINES]]
    if len(lines) > _MANIFEST_LINES:
        shown.append(f"and {len(lines) - _MANIFEST_LINES} more lines")
    return with_details(["The expected digest is the SHA-256 of:", *shown])


def fails_to_resolve(world: World, artifact: Artifact, reason: str, when: str) -> None:
    """Expect the first resolution to fail for a reason, to set Degraded and to record nothing."""
    named = _named(artifact, when)
    found = wait_for_resolution(world, artifact)
    _check(f"the condition Resolved of {named}", found, ("False", reason))
    _check(f"status.resolved of {named}", world.resolved(artifact), {})
    world.expect(
        f"Degraded of {named}",
        lambda: world.resolution(artifact, "Degraded")[0],
        "True",
        within_seconds=0,
    )


def assert_resolution(world: World, artifact: Artifact, reason: str, when: str) -> None:
    """Check that an artifact's Resolved condition has this reason now, without waiting.

    Its status must be True for the reason "Resolved", and False for any other.
    """
    expected = str(reason == "Resolved"), reason
    _check(
        f"the condition Resolved of {_named(artifact, when)}", world.resolution(artifact), expected
    )


def assert_revalidated(world: World, artifact: Artifact, before: Json, when: str) -> None:
    """Check that lastValidatedTime has moved on, and that nothing else in status.resolved has."""
    after = world.resolved(artifact)
    named = _named(artifact, when)
    old = before["lastValidatedTime"]
    new = after["lastValidatedTime"]
    assert new > old, f"lastValidatedTime of {named} must be later than {old}, but is {new}"
    _check(f"status.resolved of {named}", after, {**before, "lastValidatedTime": new})


def revoked(
    world: World, artifact: Artifact, reason: str, when: str, *, within_seconds: int = 0
) -> None:
    """Wait until an artifact has Resolved=False for a reason, and Degraded=True."""
    world.expect(
        f"the conditions of {_named(artifact, when)}",
        lambda: {
            "Resolved": world.resolution(artifact),
            "Degraded": world.resolution(artifact, "Degraded")[0],
        },
        {"Resolved": ("False", reason), "Degraded": "True"},
        within_seconds=within_seconds,
    )


def degraded(world: World, artifact: Artifact, when: str, *, within_seconds: int = 0) -> None:
    """Wait until an artifact is Degraded, and check that it is still resolved."""
    world.expect(
        f"Degraded of {_named(artifact, when)}",
        lambda: world.resolution(artifact, "Degraded")[0],
        "True",
        within_seconds=within_seconds,
    )
    assert_resolution(world, artifact, "Resolved", when)


def healthy(world: World, artifact: Artifact, when: str = "", *, within_seconds: int = 60) -> None:
    """Wait until an artifact has Resolved=True and Degraded=False."""
    world.expect(
        f"the conditions of {_named(artifact, when)}",
        lambda: {kind: world.resolution(artifact, kind) for kind in ("Resolved", "Degraded")},
        {"Resolved": ("True", "Resolved"), "Degraded": ("False", "Healthy")},
        within_seconds=within_seconds,
    )


def _named(artifact: Artifact, when: str = "") -> str:
    return f"ModelArtifact {artifact.namespace}/{artifact.name} {when}".rstrip()


def _check(what: str, found: object, expected: object) -> None:
    """Assert that two values are equal, and show both, as pytest does only in test modules."""
    assert found == expected, f"{what}: {comparison('==', found, expected)}"
