"""A range request as proof of access: which responses count, and where the token is sent."""

import hashlib
from contextlib import nullcontext
from dataclasses import replace

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.download import origin
from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.download.origin import RETRIES
from gpustack_delivery.download.sampling import Sampler
from gpustack_delivery.download.scheduler import Scheduler
from gpustack_delivery.errors import AttemptError, FailureReason
from gpustack_delivery.net.http import Http
from gpustack_delivery.net.rate_limits import RateLimits
from gpustack_delivery.redaction import Token
from tests.unit.fakes import ManualClock
from tests.unit.origin import Origin, ReceivedRequest, ResponseWriter

CONTENT = bytes(range(256)) * 20
ENTRY = ManifestEntry("a b", len(CONTENT), "sha256:" + hashlib.sha256(CONTENT).hexdigest())


class SkippedPauses(Cancellation):
    """A `Cancellation` whose pauses advance the manual clock instead of waiting."""

    def pause(self, clock, seconds):
        clock.advance(seconds)


def sample(
    url: str,
    cancellation: Cancellation | None = None,
    *,
    patient: bool = True,
    entry: ManifestEntry = ENTRY,
) -> bytes:
    """Return bytes 1000 to 1099 of a file, sampled with a token; retry only if `patient`."""
    clock = ManualClock()
    http = Http(environment={}, rate_limits=RateLimits(clock))
    hub = origin.Origin(http, clock, lambda _: f"{url}/file", lambda: Token("hf_secret"))
    sampler = Sampler(
        hub, Scheduler(clock), clock, cancellation or SkippedPauses(), lambda: not patient
    )
    return sampler(entry, 1000, 1100)


def test_the_sample_comes_from_the_redirects_target() -> None:
    with Origin(lambda seen, wire: wire.respond_range(seen, CONTENT)) as content:
        with Origin(lambda seen, wire: wire.respond(302, Location=f"{content.url}/x")) as hub:
            assert sample(hub.url) == CONTENT[1000:1100]
        assert hub.seen[0].headers["authorization"] == "Bearer hf_secret"
        assert "authorization" not in content.seen[0].headers


def test_a_small_file_is_sampled_from_a_200_response() -> None:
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
    status: int, body: bytes, reason: FailureReason
) -> None:
    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        wire.respond(status, body)

    with Origin(handler) as hub, pytest.raises(AttemptError) as fault:
        sample(hub.url)
    assert fault.value.reason is reason


@pytest.mark.parametrize("patient", [True, False])
@pytest.mark.parametrize(
    ("status", "headers", "times"), [(429, {"Retry-After": "30"}, 1), (503, {}, RETRIES)]
)
def test_a_sample_is_retried_after_a_temporary_failure(status, headers, times, patient):
    """A 429 or 503 is retried, unless the caller can get the file from a peer instead.

    Without the sample, a file that the node already has must be downloaded again.
    """

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if len(hub.seen) <= times:
            wire.respond(status, **headers)
        else:
            wire.respond_range(seen, CONTENT)

    outcome = nullcontext() if patient else pytest.raises(AttemptError)
    with Origin(handler) as hub, outcome:
        assert sample(hub.url, patient=patient) == CONTENT[1000:1100]


def test_a_hub_that_ignores_ranges_is_asked_once() -> None:
    """If the hub answers a request for a few bytes with a large whole file, there is no retry."""
    with Origin(lambda seen, wire: wire.respond(200, bytes(2 << 20))) as hub:
        with pytest.raises(AttemptError):
            sample(hub.url, entry=replace(ENTRY, size_bytes=2 << 20))
        assert len(hub.seen) == 1


def test_a_cancelled_attempt_is_not_retried() -> None:
    cancellation = Cancellation()

    def handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        cancellation.cancel()
        wire.respond(503)

    with Origin(handler) as hub, pytest.raises(AttemptError):
        sample(hub.url, cancellation)
    assert len(hub.seen) == 1
