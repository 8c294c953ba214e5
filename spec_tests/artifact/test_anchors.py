"""artifact#resolution-and-revalidation: artifacts anchored by spec.expectedDigest."""

from typing import Any, Final

import pytest

from emulator.hubs.broken_bodies import HubHangup
from emulator.hubs.faults import Fault
from emulator.hubs.wrong_answers import Rewrite, Status
from spec_tests.conditions import (
    assert_resolution,
    assert_revalidated,
    condition_of,
    degraded,
    fails_to_resolve,
    healthy,
    resolves,
    resolves_to,
    revoked,
)
from spec_tests.judging import OVERLAPS, WITH_ADDITION
from spec_tests.model_scope import ModelScopeWorld
from spec_tests.pods import Artifact
from spec_tests.private_artifacts import forget_resolution
from spec_tests.scenario import World
from spec_tests.worlds import TINY, HubRepository

pytestmark = pytest.mark.worker

INTERVAL: Final = "model-artifact-revalidate-interval"
OTHER: Final = "sha256:" + "ab" * 32
DOWN: Final = Status(503)
REFUSED: Final = Status(403)


@pytest.fixture
def world(world: World) -> World:
    """Give a world of a worker and a hub, where access is checked every five minutes."""
    world.set_setting(INTERVAL, "5m")
    return world


def with_expected_digest(
    world: World,
    digest: str = TINY.digest,
    repository: HubRepository | None = None,
    name: str = "a",
) -> Artifact:
    """Create an artifact that names its digest, without waiting."""
    source = repository or world.default_repository()
    return world.unresolved(name, source, spec={"expectedDigest": digest})


def expect_mismatch(world: World, artifact: Artifact, expected: str) -> None:
    """Expect DigestMismatch, with a message that names the listed and the expected digest."""
    fails_to_resolve(world, artifact, "DigestMismatch", "whose expectedDigest is not the hub's")
    message = condition_of(world.stored(artifact), "Resolved")["message"]
    for digest in (artifact.digest, expected):
        assert digest in message, f"the message of Resolved must name {digest}, but is {message!r}"


def expect_fallback(world: World, artifact: Artifact, *, within_seconds: int) -> None:
    """Wait until an artifact's status has the expected digest, and nothing that a hub supplies."""
    when = "after a minute of outage"
    healthy(world, artifact, when, within_seconds=within_seconds)
    resolved = world.resolved(artifact)
    fields = (
        "manifestDigest",
        "digestSource",
        "revision",
        "fileCount",
        "sizeBytes",
        "lastValidatedTime",
    )
    found = {field: resolved[field] for field in fields if resolved.get(field)}
    expected = {"manifestDigest": TINY.digest, "digestSource": "Expected"}
    assert found == expected, f"status.resolved of {artifact.name} {when}"


@pytest.mark.rule("AR-ANC-01")
def test_an_unexpected_digest_is_a_mismatch(world: World) -> None:
    """One artifact of a repository has resolved, and a second expects a digest that differs in its
    last digit. The second must fail with DigestMismatch and name both digests.
    """
    world.artifact()
    other_digit = "1" if TINY.digest.endswith("0") else "0"
    almost = TINY.digest[:-1] + other_digit
    expect_mismatch(world, with_expected_digest(world, almost), almost)


@pytest.mark.rule("AR-ANC-01")
@pytest.mark.feature("modelscope")
def test_an_unexpected_digest_on_model_scope_is_a_mismatch(world: World) -> None:
    """An artifact expects another digest than ModelScope lists. It must fail with DigestMismatch
    and name both digests.
    """
    scope = ModelScopeWorld(world)
    artifact = scope.unresolved("a", scope.repository(), spec={"expectedDigest": TINY.digest})
    expect_mismatch(world, artifact, TINY.digest)


@pytest.mark.rule("AR-ANC-01")
def test_a_matching_digest_resolves_from_the_hub(world: World) -> None:
    """An artifact expects the digest that the hub lists. It must resolve with digestSource Hub, a
    file count and a size.
    """
    artifact = with_expected_digest(world)
    resolves_to(world, artifact, TINY)
    healthy(world, artifact)


@pytest.mark.rule("AR-ANC-02")
@pytest.mark.parametrize("outage", [DOWN, HubHangup()], ids=["503", "closed connections"])
@OVERLAPS
def test_a_confirmed_outage_resolves_to_the_expected_digest(world: World, outage: Fault) -> None:
    """Two artifacts with an expected digest are created 45 seconds apart during an outage. Each
    must resolve to that digest, without a commit, after its own minute and not before.
    """
    world.hub.faults.add(outage, at="any")
    created = {}
    for name in ("first", "second"):
        began = world.now()
        artifact = with_expected_digest(world, name=name)
        fails_to_resolve(world, artifact, "SourceUnavailable", "at its first try in an outage")
        created[artifact] = began
        if name == "first":
            world.advance(45)
    for (artifact, began), within_seconds in zip(created.items(), (25, 55), strict=True):
        expect_fallback(world, artifact, within_seconds=within_seconds)
        assert world.now() - began >= 55, f"seconds of outage until {artifact.name} resolved"


@pytest.mark.rule("AR-ANC-02")
def test_an_early_retry_does_not_confirm_an_outage(world: World) -> None:
    """The Secret of an artifact with an expected digest changes 20 seconds into an outage. The
    second failure must not resolve the artifact before a minute has passed. Once it has resolved,
    it must stay so during the outage, until its Secret is deleted.
    """
    repository = world.repository("acme/private", private=True)
    rule = world.hub.faults.add(DOWN, at="info")
    artifact = with_expected_digest(world, repository=repository)
    fails_to_resolve(world, artifact, "SourceUnavailable", "while the hub answers 503")
    world.advance(20)
    hits = rule.hits
    world.secret("a-token", "another_token", namespace="team-a")
    world.until(lambda: rule.hits > hits, "the hub is asked again after the Secret has changed")
    world.advance(10)
    assert_resolution(world, artifact, "SourceUnavailable", "after two failures in 30 s")
    expect_fallback(world, artifact, within_seconds=60)  # The minute may count from either try.
    world.secret("a-token", repository.token, namespace="team-a")
    world.advance(5)
    assert_resolution(world, artifact, "Resolved", "after its Secret changed again in the outage")
    world.api.delete("v1", "Secret", "a-token", namespace="team-a")
    revoked(world, artifact, "SecretNotFound", "after its Secret was deleted")


@pytest.mark.rule("AR-ANC-02")
@OVERLAPS
def test_an_outage_without_an_expected_digest_stays_unresolved(world: World) -> None:
    """The hub answers 503 for five minutes to an artifact without an expected digest. The artifact
    must stay unresolved.
    """
    world.hub.faults.add(DOWN, at="any")
    artifact = world.unresolved("a", world.default_repository())
    world.advance(300)
    fails_to_resolve(world, artifact, "SourceUnavailable", "after five minutes of outage")


@pytest.mark.rule("AR-ANC-02")
def test_a_short_outage_resolves_from_the_hub(world: World) -> None:
    """The hub fails the first try of two artifacts, and answers the second. Its listing must
    decide: the artifact that expects its digest resolves from the hub, and the other one fails.
    """
    rule = world.hub.faults.add(DOWN, at="any")
    right = with_expected_digest(world)
    wrong = with_expected_digest(world, OTHER, name="wrong")
    for artifact in (right, wrong):
        fails_to_resolve(world, artifact, "SourceUnavailable", "while the hub answers 503")
    world.hub.faults.remove(rule)
    when = "a minute after the outage ended"
    healthy(world, right, when, within_seconds=70)
    resolves_to(world, right, TINY, when)
    revoked(world, wrong, "DigestMismatch", when, within_seconds=10)


@pytest.mark.rule("AR-ANC-02")
@OVERLAPS
def test_a_refusal_never_falls_back_to_the_expected_digest(world: World) -> None:
    """Five artifacts with an expected digest fail, each for another reason than an outage. The hub
    must be asked again within ten minutes, and all five must stay unresolved.
    """
    cases: dict[str, dict[str, Any]] = {
        "AccessDenied": {"source": {"huggingFace": {"repository": "acme/absent"}}},
        "RevisionNotFound": {
            "source": {"huggingFace": {"repository": "acme/tiny", "revision": "absent"}}
        },
        "EmptyManifest": {"allowPatterns": ["absent"]},
        "DigestMismatch": {},
        "SecretNotFound": {
            "source": {"huggingFace": {"repository": "acme/tiny", "secretRef": {"name": "absent"}}}
        },
    }
    repository = world.default_repository()
    artifacts = {
        reason: world.unresolved(reason.lower(), repository, spec={"expectedDigest": OTHER, **spec})
        for reason, spec in cases.items()
    }
    for reason, artifact in artifacts.items():
        fails_to_resolve(world, artifact, reason, "at its first try")
    world.hub.requests.clear()
    world.advance(605)
    world.until(
        lambda: world.hub_requests("*acme/absent*"),
        "the hub is asked again, ten minutes after its refusal",
        within_seconds=60,
    )
    world.advance(1)
    for reason, artifact in artifacts.items():
        fails_to_resolve(world, artifact, reason, "after ten minutes of the same answer")


@pytest.mark.rule("AR-ANC-02")
@OVERLAPS
def test_a_refusal_resets_the_outage_timer(world: World) -> None:
    """The hub answers an artifact with an expected digest with 503, then with 403, and then with
    503 from there on. The minute until it resolves must count from the second outage.
    """
    world.hub.faults.add(DOWN, at="info", times=1)
    refusal = world.hub.faults.add(REFUSED, at="info", times=1)
    artifact = with_expected_digest(world)
    fails_to_resolve(world, artifact, "SourceUnavailable", "after the hub answered 503")
    world.until(
        lambda: refusal.hits == 1,
        "the hub is asked again a minute after its 503",
        within_seconds=70,
    )
    outage = world.hub.faults.add(DOWN, at="any")
    for _ in range(22):  # until the refusal is asked about again
        if outage.hits:
            break
        world.advance(30)
    assert outage.hits, "the hub was not asked again in the eleven minutes after its 403"
    world.advance(10)
    assert_resolution(world, artifact, "SourceUnavailable", "after a 503, a 403 and one more 503")
    expect_fallback(world, artifact, within_seconds=60)


@pytest.mark.rule("AR-ANC-02")
@OVERLAPS
def test_a_later_outage_keeps_what_the_hub_answered(world: World) -> None:
    """An artifact with an expected digest has resolved from the hub, which then fails for minutes.
    The artifact must stay resolved, with its commit and digestSource Hub.
    """
    artifact = with_expected_digest(world)
    healthy(world, artifact)
    before = world.resolved(artifact)
    outage = world.hub.faults.add(DOWN, at="any")
    world.advance(450)
    assert outage.hits >= 2, "requests to the hub in 450 s of outage, with an interval of 5m"
    assert world.resolved(artifact) == before, "status.resolved after 450 s of outage"
    degraded(world, artifact, "after 450 s of outage")


def listings(world: World, commit: str) -> list[Any]:
    """Return the requests for the whole tree of a commit."""
    asked = world.hub_requests(f"/api/models/acme/tiny/tree/{commit}")
    return [entry for entry in asked if "recursive" in entry.query]


@pytest.mark.rule("AR-ANC-03")
@WITH_ADDITION
@OVERLAPS
def test_revalidation_lists_the_resolved_commit(world: World, *, addition: bool) -> None:
    """An artifact with patterns and an expected digest has resolved, and its branch moves. The next
    check must list the resolved commit, pass, and change only lastValidatedTime.
    """
    repository = world.default_repository()
    kept = TINY.only("config.json", "tokenizer/vocab.txt")
    spec = {
        "allowPatterns": ["*.json", "*.txt", "*.md"],
        "ignorePatterns": ["*.md"],
        "expectedDigest": kept.digest,
    }
    artifact = world.unresolved("a", repository, spec=spec)
    forget_resolution(world, world.hub, artifact)
    before = resolves_to(world, artifact, kept)
    repository.hub.commit({"config.json": b"something else"})
    world.advance(330)
    when = "330 s after the resolution, with an interval of 5m"
    assert len(listings(world, repository.commit)) == 1, f"new listings of the commit {when}"
    if addition:
        assert len(world.hub.requests.entries(method="HEAD")) == 0, f"HEAD requests {when}"
    healthy(world, artifact, when)
    assert_revalidated(world, artifact, before, when)


def with_another_readme(entries: Any) -> Any:
    """Return a listing whose README.md has another digest, but the same size."""
    other = {"oid": "0" * 40}
    return [entry | other if entry["path"] == "README.md" else entry for entry in entries]


@pytest.mark.rule("AR-ANC-03")
@OVERLAPS
def test_a_repeated_digest_mismatch_revokes(world: World) -> None:
    """The hub begins to list other files for the commit of an artifact with an expected digest. The
    artifact must become Degraded, be revoked a minute later, and recover with the old listing.
    """
    artifact = with_expected_digest(world)
    before = resolves(world, artifact)
    rule = world.hub.faults.add(Rewrite(with_another_readme), at="tree")
    world.advance(290)
    degraded(world, artifact, "at the first listing with a changed file", within_seconds=30)
    world.advance(65)
    revoked(world, artifact, "DigestMismatch", "a minute after a listing first changed a file")
    assert world.resolved(artifact) == before, "status.resolved after the revocation"
    world.hub.faults.remove(rule)
    world.advance(600)
    when = "ten minutes after the old file was listed again"
    healthy(world, artifact, when)
    assert_revalidated(world, artifact, before, when)


@pytest.mark.rule("AR-ANC-03")
@pytest.mark.feature("modelscope")
@OVERLAPS
def test_revalidation_lists_the_resolved_commit_on_model_scope(world: World) -> None:
    """An artifact with an expected digest has resolved on ModelScope. Its next check must list the
    whole tree of the resolved commit, and look up no branch.
    """
    scope = ModelScopeWorld(world)
    repository = scope.repository()
    artifact = scope.unresolved("a", repository, spec={"expectedDigest": repository.tree.digest})
    forget_resolution(world, scope.hub, artifact)
    world.advance(330)
    again = [entry for entry in scope.requests() if entry.method != "HEAD"]
    paths = {entry.path for entry in again}
    assert paths == {"/api/v1/models/acme/tiny/repo/files"}, "the paths that the check requested"
    others = [entry.query for entry in again if f"Revision={repository.commit}" not in entry.query]
    assert others == [], f"listings of another revision than the commit {repository.commit}"
    assert any("Recursive=" in entry.query for entry in again), (
        "the check must list the whole tree, but listed only its root"
    )
    healthy(world, artifact)
