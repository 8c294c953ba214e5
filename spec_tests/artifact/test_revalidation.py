"""artifact#resolution-and-revalidation: periodic checks, revocation and recovery."""

import math
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from functools import partial
from itertools import pairwise
from typing import Any, Final
from urllib.parse import urlsplit

import pytest

from emulator.contracts import Json
from emulator.hubs.wrong_answers import Status
from spec_tests import contract
from spec_tests.assertions import assert_between
from spec_tests.conditions import (
    assert_revalidated,
    degraded,
    healthy,
    revoked,
)
from spec_tests.contract import one_file
from spec_tests.judging import OVERLAPS
from spec_tests.model_scope import ModelScopeWorld
from spec_tests.pods import Artifact
from spec_tests.private_artifacts import (
    WEIGHTS,
    PrivateArtifact,
    forget_resolution,
    resolve_private,
)
from spec_tests.scenario import World, Worlds
from spec_tests.targets import Inapplicable
from spec_tests.worker_rights import secrets_unreadable

pytestmark = pytest.mark.worker

PERIOD: Final = 300  # the interval of these tests, in seconds
SHORT_PERIOD: Final = 120
"""The interval of the tests that need the worker to themselves, whose waits add up on a cluster."""
DAY: Final = 86_400
INTERVAL: Final = "model-artifact-revalidate-interval"


@pytest.fixture
def world(world: World) -> World:
    """Give a world of a worker and a hub, where access is checked every five minutes."""
    world.set_setting(INTERVAL, "4m60s")  # in two units, of which the first is not enough
    return world


@pytest.fixture(
    params=[
        "hugging face",
        pytest.param("model scope", marks=pytest.mark.feature("modelscope")),
    ]
)
def resolved(world: World, request: pytest.FixtureRequest) -> PrivateArtifact:
    """Give a resolved artifact of a private repository, on each hub."""
    if request.param == "hugging face":
        return resolve_private(world)
    scope = ModelScopeWorld(world)
    repository = scope.repository("acme/weights", WEIGHTS, private=True)
    artifact = scope.unresolved("a", repository)
    forget_resolution(world, scope.hub, artifact)
    return PrivateArtifact(world, scope.hub, repository, artifact)


@pytest.mark.rule("AR-REV-01")
@OVERLAPS
def test_revalidation_sends_one_head_request(resolved: PrivateArtifact) -> None:
    """A private artifact has resolved, and three intervals pass. After each, and not before, the
    hub must get one HEAD request with the token for a file at the commit, whose redirect is not
    followed. Only lastValidatedTime may change.
    """
    world = resolved.world
    before = resolved.world.resolved(resolved.artifact)
    resolved.move_branch()
    world.advance(PERIOD - 30)
    assert resolved.request_count() == 0, "requests to the hub in the first 270 s of a 5m interval"
    world.advance(60)
    when = "330 s after the resolution, with an interval of 5m"
    assert len(resolved.heads()) == 1, f"HEAD requests {when}"
    head = resolved.heads()[0]
    target = f"{head.path}?{head.query}"
    for part in (resolved.repository.commit, ".safetensors"):
        assert part in target, f"the check must name {part}, but was HEAD {target}"
    assert head.carries(resolved.repository.token), f"HEAD {target} lacks the artifact's token"
    assert head.status == 302, f"the hub's answer to HEAD {target}"
    assert len(resolved.hub.requests.entries(host="cdn")) == 0, (
        "requests that followed the redirect"
    )
    healthy(world, resolved.artifact, when)
    assert_revalidated(world, resolved.artifact, before, when)
    before = world.resolved(resolved.artifact)
    world.advance(2 * PERIOD)
    assert len(resolved.heads()) == 3, "HEAD requests after three intervals"
    assert_revalidated(world, resolved.artifact, before, "after two more intervals")


@pytest.mark.rule("AR-REV-01")
def test_checks_go_on_after_a_restart_and_follow_the_setting(world: World) -> None:
    """The worker is down for a moment in the middle of an interval, while a Secret changes. The new
    worker must check that token at once, and a public artifact when it is due at the latest. When
    the Setting is then shortened, the checks must follow it.
    """
    world.set_setting(INTERVAL, f"{SHORT_PERIOD}s")
    private = resolve_private(world)
    nested = world.repository("acme/nested", one_file("no/file/at/the/root.bin", b"weights"))
    public = world.artifact("public", repository=nested)
    before = world.resolved(public)
    world.advance(SHORT_PERIOD // 2)
    with world.worker_stopped():
        private.rotate("another_token")
    world.until(
        lambda: any(head.carries("another_token") for head in private.heads()),
        "the new worker checks the token that changed while no worker ran",
        within_seconds=30,
    )
    world.advance(SHORT_PERIOD // 2 + 15)
    assert_revalidated(world, public, before, "after an interval with a restart in its middle")
    world.set_setting(INTERVAL, "1m")
    world.advance(SHORT_PERIOD)  # A check that is already scheduled may keep its time.
    for _ in range(2):  # The old interval may also put a check into one such span.
        before = world.resolved(public)
        world.advance(75)
        assert_revalidated(world, public, before, "within 75 s, after the interval became 1m")


@pytest.mark.rule("AR-REV-01")
def test_the_interval_is_a_day_unless_set(worlds: Worlds) -> None:
    """An artifact has resolved, and no interval is set. Its first check must come after 24 hours,
    and not before.
    """
    world = worlds(nodes=(), worker=True)
    if checks_a_day_after_its_status(resolve_private(world)):
        return
    world.api.delete(contract.API, "ModelArtifact", "a", namespace="team-a")
    artifact = world.artifact("b")
    resolved = PrivateArtifact(world, world.hub, world.default_repository(), artifact)
    world.hub.requests.clear()
    world.advance(DAY - 120)
    assert len(resolved.heads()) == 0, "HEAD requests before the day is over"
    world.advance(240)
    assert len(resolved.heads()) == 1, "HEAD requests after a day"


def checks_a_day_after_its_status(resolved: PrivateArtifact) -> bool:
    """Backdate lastValidatedTime, and return whether revalidation comes a day after that time.

    A worker need not schedule by that field. If it does, the test need not simulate a whole day.
    """
    world = resolved.world
    stored = world.stored(resolved.artifact)
    moment = datetime.fromtimestamp(int(world.now()) - DAY + 120, UTC)
    stored["status"]["resolved"]["lastValidatedTime"] = moment.strftime("%Y-%m-%dT%H:%M:%SZ")
    path = f"/apis/{contract.API}/namespaces/team-a/modelartifacts/a/status"
    world.as_user(world.backend.worker_user, {}).put(path, stored)
    world.advance(90)
    early = resolved.heads()
    world.advance(60)
    return not early and len(resolved.heads()) == 1


@pytest.mark.rule("AR-REV-01")
def test_a_changed_secret_is_checked_at_once(resolved: PrivateArtifact) -> None:
    """Two artifacts share a Secret, which gets two valid tokens in turn and then an unknown one.
    Both must be checked at once with each new token, and get an InvalidToken event for the last.
    While the hub cannot say whose token it is, that is no rejection.
    """
    world = resolved.world
    artifacts = (resolved.artifact, resolved.twin())
    resolved.hub.faults.add(Status(503), at="whoami")
    for token in ("second_token", "third_token"):
        before = {artifact: world.resolved(artifact) for artifact in artifacts}
        world.advance(2)  # lastValidatedTime has whole seconds.
        resolved.hub.requests.clear()
        resolved.rotate(token)
        world.expect(
            f"the artifacts that are not checked after their Secret got its {token}",
            partial(unchecked, world, before),
            [],
            within_seconds=0,
        )
        assert {head.carries(token) for head in resolved.heads()} == {True}, (
            f"whether the HEAD requests carry the {token}"
        )
        assert len(resolved.heads()) <= 2, "HEAD requests for two artifacts after one change"
        for artifact in artifacts:
            healthy(world, artifact, "after its token changed")

    def warned() -> list[str]:
        events = world.api.list("v1", "Event", namespace="team-a")
        uids = {
            each["involvedObject"].get("uid")
            for each in events
            if each.get("type") == "Warning" and each.get("reason") == "InvalidToken"
        }
        return [artifact.name for artifact in artifacts if artifact.uid in uids]

    what = "the artifacts with a Warning event InvalidToken"
    assert warned() == [], f"{what} while their token is valid"
    resolved.hub.faults.clear()
    world.secret("a-token", "unknown_token", namespace="team-a")
    world.expect(f"{what} after their Secret got an unknown token", warned, ["a", "twin"])


def unchecked(world: World, before: dict[Artifact, Json]) -> list[str]:
    """Return the names of the artifacts whose status.resolved is what it was before."""
    return [artifact.name for artifact, old in before.items() if world.resolved(artifact) == old]


@pytest.mark.rule("AR-REV-01")
@OVERLAPS
def test_unrelated_changes_cause_no_hub_request(resolved: PrivateArtifact) -> None:
    """In the middle of an interval an artifact's labels and other Secrets change, one of them of
    the same name in another namespace. That must neither cause a check nor postpone the next.
    """
    world = resolved.world
    world.advance(PERIOD // 2)
    world.secret("unrelated", "a_token", namespace="team-a")
    world.secret("a-token", "a_token", namespace=world.namespace("team-b"))
    labels = {"metadata": {"labels": {"team": "a"}}}
    world.api.patch(contract.API, "ModelArtifact", "a", labels, namespace="team-a")
    world.advance(PERIOD // 2 - 30)
    assert resolved.request_count() == 0, "requests to the hub after unrelated changes"
    world.advance(60)
    assert len(resolved.heads()) == 1, "HEAD requests 30 s after the end of the interval"


def pass_next_check(resolved: PrivateArtifact) -> None:
    """Advance past the next revalidation."""
    resolved.world.advance(PERIOD + 15)


def expect_revocation(resolved: PrivateArtifact, status: int, reason: str, when: str) -> None:
    """Wait for a refusal with an HTTP status, and expect the revocation a minute after it.

    The minute counts from the hub's log, so a test that looks late cannot find it too short.
    """
    world = resolved.world
    refusals = world.until(
        lambda: [entry for entry in resolved.hub.requests.entries() if entry.status == status],
        f"the worker checks the artifact {when}",
        within_seconds=70,
    )
    degraded(world, resolved.artifact, f"at the first refusal {when}")
    world.advance(50)
    revoked(world, resolved.artifact, reason, f"a minute after a refusal {when}", within_seconds=10)
    seconds = world.now() - refusals[0].started
    assert seconds >= 58, f"seconds from the first refusal {when} to the revocation"


@pytest.mark.rule("AR-REV-02")
@OVERLAPS
def test_a_refusal_revokes_when_it_is_repeated_a_minute_later(resolved: PrivateArtifact) -> None:
    """One of two namespaces loses access to a repository, regains it after the branch has moved,
    and loses it again. Each time only its artifact must become Degraded and, a minute later, be
    revoked. In between it must recover with its old commit and digest.
    """
    world = resolved.world
    artifact = resolved.artifact
    before = world.resolved(artifact)
    theirs = resolved.twin("team-b")
    resolved.revoke_access()
    world.advance(PERIOD - 15)
    expect_revocation(resolved, 404, "AccessDenied", "after its token lost access")
    assert world.resolved(artifact) == before, "status.resolved after the revocation"
    healthy(world, theirs, "after another namespace lost access", within_seconds=0)
    resolved.move_branch()
    resolved.restore_access()
    world.advance(600)
    healthy(world, artifact, "ten minutes after its access was restored")
    assert_revalidated(world, artifact, before, "after its access was restored")
    resolved.hub.requests.clear()
    resolved.revoke_access()
    resolved.rotate("another_token")
    expect_revocation(resolved, 404, "AccessDenied", "after it lost access a second time")


@pytest.mark.rule("AR-REV-02")
def test_a_revocation_outlasts_a_restart_and_an_outage(world: World) -> None:
    """A private artifact loses access, a public one's repository becomes gated, and the worker
    restarts after the first refusal. Both must be revoked, stay so through another restart, a new
    token and an outage, and recover within ten minutes when access is back.
    """
    world.set_setting(INTERVAL, f"{SHORT_PERIOD}s")
    resolved = resolve_private(world)
    repository = world.repository("acme/public", WEIGHTS)
    artifacts = (resolved.artifact, world.artifact("public", repository=repository))
    resolved.revoke_access()
    repository.hub.gated = True
    world.advance(SHORT_PERIOD + 15)
    world.restart_worker()
    world.advance(75)
    for artifact in artifacts:
        revoked(world, artifact, "AccessDenied", "after refusals before and after a restart")
    resolved.hub.faults.add(Status(503), at="any")
    world.restart_worker()
    resolved.hub.requests.clear()
    resolved.rotate("another_token")
    for name in (resolved.repository.name, repository.name):
        asked = partial(world.hub_requests, f"*/{name}*")
        world.until(asked, f"the new worker asks the hub about {name}", within_seconds=660)
        world.advance(5)
        for artifact in artifacts:
            assert world.resolution(artifact)[0] == "False", (
                f"Resolved of the revoked artifact {artifact.name} after a restart in an outage"
            )
    resolved.hub.faults.clear()
    resolved.restore_access()
    repository.hub.gated = False
    for artifact in artifacts:
        healthy(world, artifact, "ten minutes after its access was restored", within_seconds=660)


@pytest.mark.rule("AR-REV-02")
@OVERLAPS
def test_a_transient_refusal_does_not_revoke(world: World) -> None:
    """The hub refuses two checks within seconds, passes the next, and later refuses again. The
    first two must not revoke the artifact, nor shorten the minute that the later refusal needs.
    """
    resolved = resolve_private(world)
    rule = resolved.hub.faults.add(Status(403), at="resolve", times=2)
    resolved.rotate("second_token")
    degraded(world, resolved.artifact, "after the hub refused its new token")
    resolved.rotate("third_token")
    world.expect("refused checks after two new tokens", lambda: rule.hits, 2, within_seconds=0)
    world.advance(5)
    degraded(world, resolved.artifact, "after two refusals within seconds")
    healthy(world, resolved.artifact, "a minute after the last refusal", within_seconds=70)
    resolved.hub.requests.clear()
    resolved.hub.faults.add(Status(403), at="resolve")
    resolved.rotate("fourth_token")
    expect_revocation(resolved, 403, "AccessDenied", "after a check had passed")


@pytest.mark.rule("AR-REV-02")
@pytest.mark.parametrize("first", [403, 503])
@OVERLAPS
def test_a_different_refusal_resets_the_confirmation_timer(world: World, first: int) -> None:
    """A check fails with 403 or 503, and from the next one on the commit is not found. The earlier
    failure confirms nothing, so the revocation must come a minute after the first 404.
    """
    resolved = resolve_private(world)
    gone = Status(404, headers=(("X-Error-Code", "RevisionNotFound"),))
    earlier = resolved.hub.faults.add(Status(first), at="resolve")
    resolved.hub.faults.add(gone, at="resolve")
    resolved.rotate("another_token")
    degraded(world, resolved.artifact, f"after the hub answered {first}", within_seconds=60)
    resolved.hub.faults.remove(earlier)
    world.advance(50)
    expect_revocation(resolved, 404, "RevisionNotFound", f"after an earlier {first}")


@pytest.mark.rule("AR-REV-03")
@OVERLAPS
def test_an_outage_never_revokes(resolved: PrivateArtifact) -> None:
    """The hub answers 503 for ten minutes. The artifact must be Degraded but keep its resolution,
    be checked every minute, and recover when the hub does.
    """
    world = resolved.world
    before = resolved.world.resolved(resolved.artifact)
    rule = resolved.hub.faults.add(Status(503), at="any")
    pass_next_check(resolved)
    degraded(world, resolved.artifact, "after a check that the hub answered with 503")
    resolved.hub.requests.clear()
    world.advance(600)
    degraded(world, resolved.artifact, "after ten minutes of 503")
    assert world.resolved(resolved.artifact) == before, "status.resolved after ten minutes of 503"
    # One check may consist of several requests, such as those of a client that retries.
    times = [-math.inf, *(entry.started for entry in resolved.hub.requests.entries())]
    checks = sum(later - earlier > 30 for earlier, later in pairwise(times))
    assert_between(checks, 8, 11, "checks in ten minutes of outage, each after 30 s of silence")
    resolved.hub.faults.remove(rule)
    healthy(world, resolved.artifact, "a minute after the outage", within_seconds=70)


@pytest.mark.rule("AR-REV-03")
@OVERLAPS
def test_an_unreachable_hub_never_revokes(world: World) -> None:
    """The hub refuses one check. It is then unreachable, fails only requests for files, and limits
    their rate, for two minutes each. None of that may confirm the refusal or revoke the artifact.
    """
    resolved = resolve_private(world)
    resolved.hub.faults.add(Status(403), at="resolve")
    resolved.rotate("another_token")
    degraded(world, resolved.artifact, "after the hub refused its new token")
    with unreachable(resolved.hub):
        resolved.hub.faults.clear()
        world.advance(130)
        degraded(world, resolved.artifact, "after one refusal and 130 s without a connection")
    for status in (502, 429):
        rule = resolved.hub.faults.add(Status(status, retry_after=1), at="resolve")
        world.advance(130)
        degraded(world, resolved.artifact, f"after 130 s of {status} for its files")
        resolved.hub.faults.remove(rule)
    healthy(world, resolved.artifact, "a minute after the outage", within_seconds=70)


@contextmanager
def unreachable(hub: Any) -> Iterator[None]:
    """Stop a hub for the block. Its ports stay bound, or a parallel test could be given them."""
    hub.stop()
    with ExitStack() as stack:
        stack.callback(hub.start)
        for address, url in ((hub.address, hub.url), (hub.content_address, hub.content_url)):
            holder = stack.enter_context(socket.socket())
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind((address, urlsplit(url).port))
        yield


@pytest.mark.rule("AR-REV-03")
def test_an_unreadable_secret_is_an_outage(world: World) -> None:
    """The worker loses its permission to read an artifact's Secret for minutes. The artifact must
    become Degraded but stay resolved, and the hub must not be asked without the token.
    """
    world.set_setting(INTERVAL, f"{SHORT_PERIOD}s")
    resolved = resolve_private(world)
    with secrets_unreadable(world, resolved.artifact.namespace):
        world.advance(SHORT_PERIOD + 15)
        if any(head.carries(resolved.repository.token) for head in resolved.heads()):
            raise Inapplicable("the worker has the Secret from a watch that is still open")
        degraded(world, resolved.artifact, "at a check that could not read its Secret")
        world.advance(180)
        degraded(world, resolved.artifact, "after three more minutes without its Secret")
        assert resolved.request_count() == 0, "requests to the hub without the Secret"
    healthy(world, resolved.artifact, "once its Secret is readable again", within_seconds=70)
