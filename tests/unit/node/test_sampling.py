"""A range request as proof of access: which responses count, and where the token is sent."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from gpustack_delivery.adapters.host import SystemClock
from gpustack_delivery.adapters.http import Http
from gpustack_delivery.errors import AttemptFault, FailureReason
from gpustack_delivery.node import sampling
from gpustack_delivery.node.downloading import Cancellation, NodeDownloadLimits, TargetFile
from gpustack_delivery.redaction import Token
from gpustack_delivery.vocabulary.manifest import ManifestEntry
from tests.unit.origin import Origin, ReceivedRequest, ResponseWriter

CONTENT = bytes(range(256)) * 20
ENTRY = ManifestEntry("a b", len(CONTENT), "sha256:" + hashlib.sha256(CONTENT).hexdigest())


def sample(url: str, cancellation: Cancellation | None = None) -> bytes:
    """Request 100 bytes in the middle, with a token."""
    clock = SystemClock()
    sampler = sampling.Sampler(Http(environment={}), NodeDownloadLimits(clock), clock)
    return sampler.sample(
        TargetFile(ENTRY, f"{url}/file", Path("unused")),
        (1000, 1100),
        lambda: Token("hf_secret"),
        cancellation or Cancellation(),
    )


def test_the_sample_comes_from_the_redirects_target() -> None:
    """The redirect is followed, without the credential."""
    with Origin(lambda seen, wire: wire.respond_range(seen, CONTENT)) as content:
        with Origin(lambda seen, wire: wire.respond(302, Location=f"{content.url}/x")) as hub:
            assert sample(hub.url) == CONTENT[1000:1100]
        assert hub.seen[0].headers["authorization"] == "Bearer hf_secret"
        assert "authorization" not in content.seen[0].headers


def test_a_small_file_is_sampled_from_a_200_response() -> None:
    """The range is cut out of the full body."""
    with Origin(lambda seen, wire: wire.respond(200, CONTENT)) as hub:
        assert sample(hub.url) == CONTENT[1000:1100]


@pytest.mark.parametrize(
    ("status", "body", "reason"),
    [
        (403, b"", FailureReason.ACCESS_DENIED),
        (200, b"<html>sign in</html>", FailureReason.INTEGRITY_MISMATCH),
        (503, b"", FailureReason.SOURCE_UNAVAILABLE),
    ],
)
def test_other_responses_fail_with_their_reason(
    status: int, body: bytes, reason: FailureReason, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A refusal, a login page and repeated server errors are no proof of access."""
    monkeypatch.setattr(sampling, "_RETRY_DELAYS", (0.0,))

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        wire.respond(status, body)

    with Origin(handler) as hub, pytest.raises(AttemptFault) as fault:
        sample(hub.url)
    assert fault.value.reason is reason


def test_a_cancelled_attempt_is_not_retried() -> None:
    """Cancellation ends the retry delay, and no further request is sent."""
    cancellation = Cancellation()

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        cancellation.cancel()
        wire.respond(503)

    with Origin(handler) as hub, pytest.raises(AttemptFault):
        sample(hub.url, cancellation)
    assert len(hub.seen) == 1
