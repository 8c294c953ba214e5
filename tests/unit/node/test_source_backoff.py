"""Each source has its own backoff, which grows with each attempt that makes no progress."""

import json
import threading
from typing import Any

import pytest

from gpustack_delivery.errors import AttemptError, FailureReason, ResolutionReason, SourceError
from gpustack_delivery.node.attempt_steps import AttemptSteps
from gpustack_delivery.redaction import Token
from spec_tests.waiting import eventually
from tests.unit.node.harness import COMMIT, NodeHarness

TEAM_B: dict[str, Any] = {"namespace": "team-b", "name": "copy"}
DOWN = SourceError(ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 503")


def fail(node: NodeHarness, digest: str, pod: str = "u1", **fields: Any) -> float:
    """Start an attempt, which must fail; return the seconds of its backoff."""
    code, message = node.publish(digest, pod, **fields)
    assert code == "ABORTED", message
    node.wait_for_attempts()
    record = node.plugin._cache.digest_records.get(digest)
    assert record.retry_at is not None
    return round(record.retry_at - node.clock.now())


def only_good(token: Token | None) -> SourceError | None:
    """Return an access denial for every token except "good", and None for that one."""
    if token == Token("good"):
        return None
    return SourceError(ResolutionReason.ACCESS_DENIED, "HTTP 403")


def test_an_artifact_that_gains_a_commit_skips_its_backoff_even_after_a_restart(
    node: NodeHarness,
) -> None:
    """A download that failed with only an `expectedDigest` is retried once the hub resolves it."""
    digest = node.add_granted()
    node.start()
    fail(node, digest)
    node.restart()
    assert "no node holds" in node.publish(digest)[1]
    node.add_artifact()
    node.mount(digest)


@pytest.mark.parametrize(("commit", "code"), [("", "ABORTED"), (COMMIT, "UNAVAILABLE")])
def test_an_earlier_releases_backoff_applies_to_all_sources_unless_only_peers_failed(
    node: NodeHarness, commit: str, code: str
) -> None:
    digest = node.add_artifact() if commit else node.add_granted()
    node.hub.listing_error = DOWN
    node.start()
    fail(node, digest)
    node.stop()
    path = next(node.cache.rglob(f"digests/{digest[7:]}.json"))
    record = json.loads(path.read_text())
    del record["source"]
    path.write_text(json.dumps(record))
    node.add_artifact("copy", "team-b", repository="other/copy")
    node.start()
    assert node.publish(digest, "u2", **TEAM_B)[0] == code


def test_the_backoff_of_one_artifact_does_not_delay_another_with_its_own_token(
    node: NodeHarness,
) -> None:
    digest = node.add_artifact(secret="hub")
    node.add_artifact("copy", "team-b", secret="hub")
    node.hub.fault_of_token = only_good
    node.start()
    fail(node, digest, token="wrong")
    node.mount(digest, "u2", **TEAM_B, token="good")


def test_a_corrected_token_waits_only_the_first_minute(node: NodeHarness) -> None:
    """A mount call with a new token is tried a minute after a denial, despite a longer backoff.

    A Pod with a wrong token cannot starve another Pod of the same artifact.
    """
    digest = node.add_artifact(secret="hub")
    node.hub.fault_of_token = only_good
    node.start()
    fail(node, digest, token="wrong")
    node.clock.advance(61)
    assert fail(node, digest, token="wrong") == 120
    assert node.publish(digest, "u2", token="good")[0] == "UNAVAILABLE"
    node.clock.advance(61)
    assert node.publish(digest, token="wrong")[0] == "UNAVAILABLE"
    node.mount(digest, "u2", token="good")


def test_two_dead_sources_each_back_off(node: NodeHarness) -> None:
    digest = node.add_artifact()
    node.add_artifact("copy", "team-b", repository="other/copy")
    node.hub.listing_error = DOWN
    node.start()
    for seconds in (60, 120):
        assert fail(node, digest) == seconds
        assert fail(node, digest, "u2", **TEAM_B) == seconds
        node.restart()
        assert node.publish(digest)[0] == "UNAVAILABLE"
        assert node.publish(digest, "u2", **TEAM_B)[0] == "UNAVAILABLE"
        node.clock.advance(seconds + 1)
    assert len(node.hub.listed) == 4


def test_a_running_attempt_goes_on_to_a_good_source(node: NodeHarness) -> None:
    digest = node.add_artifact(secret="hub")
    node.add_artifact("copy", "team-b", repository="other/copy", secret="hub")
    both_joined = threading.Event()

    def down_without_token(token):
        if not token and both_joined.wait(20):
            return DOWN
        return None

    node.hub.fault_of_token = down_without_token
    node.start()
    assert node.publish(digest)[0] == "ABORTED"
    assert node.publish(digest, "u2", **TEAM_B, token="good")[0] == "ABORTED"
    both_joined.set()
    eventually(lambda: node.model(digest).get("state") == "Ready", "a published tree")


def test_only_an_attempt_that_gets_further_than_all_before_resets_the_backoff(
    node: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = iter([0, 0, 100, 200, 0, 200, 300])

    def run(steps: AttemptSteps) -> None:
        steps.attempt.listed(1000, next(kept))
        raise AttemptError(FailureReason.SOURCE_UNAVAILABLE, "HTTP 502")

    monkeypatch.setattr(AttemptSteps, "run", run)
    digest = node.add_artifact()
    node.start()
    for minutes in (1, 2, 1, 1, 2, 4, 1):
        assert fail(node, digest) == minutes * 60
        node.clock.advance(minutes * 60 + 1)
