"""Hundreds of artifacts against a hub with Hugging Face's limits for an anonymous address.

The worker and the nodes share that address, as they do behind a NAT gateway.
"""

import threading
from collections import Counter
from collections.abc import Callable

import pytest

from emulator.clock import ManualClock
from emulator.contracts import Json
from emulator.http_server import Request, Response
from emulator.hubs import Status
from emulator.hubs.gate import Gate
from emulator.hubs.replies import HubReply, text_reply
from emulator.hubs.wrong_answers import UnconditionalFault
from tests.unit.installed.installation import API, Installation, installed

ARTIFACTS = 450
LIMITS = {"api": 500, "resolvers": 3000}  # https://huggingface.co/docs/hub/rate-limits
WINDOW_SECONDS = 300
INTERVAL_SECONDS = 2700  # in place of a day, which takes the emulator long
WEBHOOKS = ("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration")


class FixedWindows(UnconditionalFault):
    """Counts requests in fixed windows, states what is left, and answers 429 beyond the limit."""

    def __init__(self, clock: ManualClock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self.used: Counter[tuple[str, int]] = Counter()

    def apply(self, request: Request, reply: HubReply, gate: Gate) -> Response:
        bucket = "resolvers" if "/resolve" in request.path else "api"
        window, passed = divmod(int(self._clock.monotonic()), WINDOW_SECONDS)
        with self._lock:
            self.used[bucket, window] += 1
            left = LIMITS[bucket] - self.used[bucket, window]
        if left < 0:
            reply = text_reply(429, "Too Many Requests")
        reply.set_header("RateLimit", f'"{bucket}";r={max(left, 0)};t={WINDOW_SECONDS - passed}')
        policy = f'"fixed window";"{bucket}";q={LIMITS[bucket]};w={WINDOW_SECONDS}'
        reply.set_header("RateLimit-Policy", policy)
        return reply.response()

    def peak(self) -> int:
        """Return the most API requests of any window since the last call."""
        most = max((n for (bucket, _), n in self.used.items() if bucket == "api"), default=0)
        self.used.clear()
        return most


def files_of(number: int) -> dict[str, bytes]:
    return {"config.json": b"{}", "model.safetensors": number.to_bytes(2) * 100}


def statuses(one: Installation) -> list[Json]:
    found = one.cluster.client.list(API, "ModelArtifact", namespace="team-a")
    return [body.get("status") or {} for body in found]


def is_healthy(status: Json) -> bool:
    reasons = {condition["reason"] for condition in status.get("conditions", ())}
    return reasons == {"Resolved", "Healthy"}


def is_proved(status: Json) -> bool:
    return "proof=weights" in status["lastAccess"]["connection"]


def later_than_now(one: Installation) -> Callable[[Json], bool]:
    """Return a test of whether a status has been revalidated since this call."""
    latest = max(status["resolved"]["lastValidatedTime"] for status in statuses(one))
    return lambda status: status["resolved"]["lastValidatedTime"] > latest


def settle(one: Installation) -> None:
    assert one.cluster.settle(timeout_seconds=300)


def minutes_until(one: Installation, done: Callable[[Json], bool], *, healthy: bool = True) -> int:
    """Advance by minutes until all artifacts are done, and check that they stay `healthy`."""
    for minutes in range(30):
        settle(one)
        found = statuses(one)
        assert not healthy or all(map(is_healthy, found))
        if all(map(done, found)):
            return minutes
        one.clock.advance(60)
    raise AssertionError(f"{sum(not done(status) for status in found)} artifacts are starved")


def stop_worker(one: Installation, seconds: float) -> None:
    """Stop the worker, and let some time pass, up to the beginning of a window."""
    one.embedded.stop_worker()
    one.clock.advance(seconds + WINDOW_SECONDS - one.clock.monotonic() % WINDOW_SECONDS)


def remove_proofs(one: Installation) -> None:
    """Store the statuses as 0.6.0 did; only the worker gets such a write past the webhooks."""
    client = one.cluster.client
    configuration = client.get(*WEBHOOKS, "gpustack-delivery")
    client.patch(*WEBHOOKS, "gpustack-delivery", {"webhooks": []})
    for body in client.list(API, "ModelArtifact", namespace="team-a"):
        access = body["status"]["lastAccess"]
        access["connection"] = access["connection"].removesuffix(" proof=weights")
        client.update_status(body)
    client.patch(*WEBHOOKS, "gpustack-delivery", {"webhooks": configuration["webhooks"]})


def test_one_busy_answer_to_a_nodes_listing_costs_no_backoff() -> None:
    with installed() as one:
        one.embedded.start_plugin(one.cluster.add_node("node-a"))
        one.hub.add_repository("acme/m0", files_of(0))
        one.artifact("m0", "team-a", "acme/m0")
        one.resolved("m0", "team-a")
        busy = one.hub.faults.add(Status(503), at="tree", times=1)
        assert one.mounted("pod", "m0", "team-a") == files_of(0)
        assert busy.hits == 1
        events = one.cluster.client.list("v1", "Event", namespace="team-a")
        assert "SourceUnavailable" not in str(events)


@pytest.mark.slow
def test_hundreds_of_artifacts_leave_nodes_their_share() -> None:
    with installed(settings={"model-artifact-revalidate-interval": f"{INTERVAL_SECONDS}s"}) as one:
        windows = FixedWindows(one.clock)
        for endpoint in ("info", "tree", "resolve"):
            one.hub.faults.add(windows, at=endpoint)
        one.clock.advance(WINDOW_SECONDS - one.clock.monotonic() % WINDOW_SECONDS)
        began = one.clock.monotonic()
        for number in range(ARTIFACTS):
            one.hub.add_repository(f"acme/m{number}", files_of(number))
            one.artifact(f"m{number}", "team-a", f"acme/m{number}")
        settle(one)
        one.embedded.start_plugin(one.cluster.add_node("node-a"))
        assert one.mounted("early", "m0", "team-a") == files_of(0)
        assert one.clock.monotonic() - began < 120, "the node does not wait for the next window"
        assert minutes_until(one, is_healthy, healthy=False) <= 11
        assert windows.peak() < 475

        stop_worker(one, 0)
        one.embedded.start_worker()
        one.clock.advance(2 * WINDOW_SECONDS)
        settle(one)
        assert windows.peak() == 0, "a restart asks nothing"

        stop_worker(one, 0)
        remove_proofs(one)
        one.embedded.start_worker()
        assert minutes_until(one, is_proved) <= 10
        assert windows.peak() < 400

        # After a whole interval without a worker, all are due at the same moment.
        is_revalidated = later_than_now(one)
        stop_worker(one, INTERVAL_SECONDS)
        one.embedded.start_worker()
        settle(one)
        one.artifact("new", "team-b")
        settle(one)
        new = one.cluster.client.get(API, "ModelArtifact", "new", namespace="team-b")
        assert is_healthy(new["status"]), "a new artifact does not wait for revalidations"
        assert minutes_until(one, is_revalidated) <= 6
        assert windows.peak() < 400

        is_revalidated = later_than_now(one)
        stop_worker(one, INTERVAL_SECONDS - 3 * WINDOW_SECONDS)
        one.embedded.start_worker()
        assert minutes_until(one, is_revalidated) <= 15
        assert windows.peak() < 400
