"""Tries a changed connection for thousands of artifacts, without exhausting a source's rate limit.

`decisions.artifacts.connection_changes` says what a connection check is. The checks are spread over
a few minutes, artifacts that ask the same question share one, and part of a rate limit is left for
other work.
"""

import threading
from collections.abc import Hashable
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from math import inf
from typing import Final

from gpustack_delivery.api_types.artifact import ArtifactStatus, ModelArtifact
from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.causes import Cause
from gpustack_delivery.decisions.artifacts import connection_changes as changes
from gpustack_delivery.decisions.artifacts.outcomes import StepFailure, without_foreign_refusal
from gpustack_delivery.decisions.artifacts.resolution import REVOKING, source_step
from gpustack_delivery.decisions.artifacts.retry_delays import UNAVAILABLE_SECONDS
from gpustack_delivery.decisions.settings import (
    REVALIDATE_INTERVAL,
    keeps_refused,
    needs_own_refusal,
)
from gpustack_delivery.errors import ResolutionReason
from gpustack_delivery.net.rate_limits import leaving_a_reserve
from gpustack_delivery.worker.access.connections import server_of
from gpustack_delivery.worker.controllers import ControllerContext
from gpustack_delivery.worker.controllers.artifact_sources import ArtifactSources

# Once this many repositories in a row have kept a thread waiting in vain, their server is taken to
# be silent for a minute. Otherwise a proxy that drops packets would cost a timeout per artifact.
_SILENT_REPOSITORIES: Final = 3
_SLOW_SECONDS: Final = 2.0
# A rate limit postpones checks. But one that lets none through for this long fails them.
_LIMITED_SECONDS: Final = 240.0
# After an upgrade, the downloads that restarted plugins resume get the hub's rate limit first.
PROOF_DELAY_SECONDS: Final = 120.0
_ALWAYS_LIMITED: Final = StepFailure(
    ResolutionReason.SOURCE_UNAVAILABLE,
    "the server has answered only HTTP 429 (too many requests)",
    answered=True,
)


@dataclass(frozen=True, slots=True)
class ConnectionCheckResult:
    """An artifact's status after a check, or while it waits for one, and when to look again.

    `refusal` is one that has to be concluded like that of a revalidation.
    """

    status: ArtifactStatus
    requeue_seconds: float | None = None
    passed: bool = False
    refusal: StepFailure | None = None


@dataclass(frozen=True, slots=True)
class _Answer:
    failure: StepFailure | None
    valid_until: float = inf


@dataclass(slots=True)
class _Round:
    """What the checks since the last change have found; times are monotonic.

    Attributes:
        answers: by question.
        paused_until: by server and credential, after its rate limit was reached.
        admitted: the servers that have had another outcome than a rate limit, with any credential.
        unanswered: by server, the repositories that have timed out since it last answered.
        silences: by server, the failure that stands in for further checks.
    """

    began: float
    artifacts: int = 0
    answers: dict[Hashable, _Answer] = field(default_factory=dict)
    paused_until: dict[Hashable, float] = field(default_factory=dict)
    admitted: set[Hashable] = field(default_factory=set)
    unanswered: dict[Hashable, set[str]] = field(default_factory=dict)
    silences: dict[Hashable, _Answer] = field(default_factory=dict)


class ConnectionChecks:
    """Runs the checks for the artifact controller's threads. `_lock` guards a round's silences."""

    def __init__(self, context: ControllerContext, sources: ArtifactSources) -> None:
        self._context = context
        self._clock = context.clock
        self._sources = sources
        self._lock = threading.Lock()
        self._round = _Round(self._clock.monotonic())

    def begin_round(self) -> None:
        """Forget all answers, because a connection may have changed."""
        artifacts = len(self._context.informers.artifacts.items())
        self._round = _Round(self._clock.monotonic(), artifacts)

    def advance(
        self, artifact: ModelArtifact, source: RemoteSource, change: str | None, *, unproved: bool
    ) -> ConnectionCheckResult:
        """Try an artifact's connection if its turn has come; `change` names what has changed.

        Without a change, the artifact only lacks the proof of its weights. There is nothing that an
        administrator could undo then, and nothing to report of an outage before the revalidation.
        """
        this_round = self._round
        status = artifact.status
        secret = (artifact.metadata.namespace, source.secret_name) if source.secret_name else ()
        question = (artifact.spec, status.resolved and status.resolved.revision, secret)
        login = (server_of(source), secret)
        now = self._clock.monotonic()
        answer = this_round.answers.get(question)
        if answer is None or answer.valid_until <= now:
            turn = changes.turn_seconds(artifact, this_round.artifacts)
            if answer is not None and login in this_round.paused_until:
                turn += changes.LONGEST_ROUND_SECONDS  # repetitions must not starve first checks
            first = this_round.began + (0.0 if change else PROOF_DELAY_SECONDS)
            wait = this_round.paused_until.get(login, first) + turn - now
            if wait <= 0:
                answer = self._ask(this_round, artifact, source, login)
                if answer is None:
                    return ConnectionCheckResult(status, 0.0)
                this_round.answers[question] = answer
            elif server_of(source) in this_round.admitted or login not in this_round.paused_until:
                return ConnectionCheckResult(status, wait)
            elif (remaining := this_round.began + _LIMITED_SECONDS - now) > 0:
                return ConnectionCheckResult(status, min(wait, remaining))
            else:
                answer = _Answer(_ALWAYS_LIMITED, now + wait)
        if answer.failure is None:
            return ConnectionCheckResult(status, passed=True)
        wait = max(answer.valid_until - self._clock.monotonic(), 0.0)
        values = self._context.settings.values()
        failure = changes.without_proof(answer.failure, values) if unproved else answer.failure
        if change is None:
            refusal = failure if failure.reason in REVOKING else None
            return ConnectionCheckResult(status, wait, refusal=refusal)
        status = changes.with_failed_check(
            artifact,
            changes.after(change, failure),
            self._clock.now(),
            REVALIDATE_INTERVAL.value(values),
            keeps=keeps_refused(values),
        )
        return ConnectionCheckResult(status, wait)

    def _ask(
        self, this_round: _Round, artifact: ModelArtifact, source: RemoteSource, login: Hashable
    ) -> _Answer | None:
        """Ask the source; return None if a rate limit or another change leaves the check open."""
        server = server_of(source)
        began = self._clock.monotonic()
        silence = this_round.silences.get(server)
        if silence is not None and began < silence.valid_until:
            return silence
        # A first check may use the reserve, or our own restraint would pass for the server's 429.
        with leaving_a_reserve() if server in this_round.admitted else nullcontext():
            outcome = self._sources.run(
                artifact,
                source_step(artifact.spec, artifact.status).action,
                renewed=False,
                check=None,
                interval_seconds=REVALIDATE_INTERVAL.value(self._context.settings.values()),
                after_change=True,
            )
        if outcome is None:
            return None
        if needs_own_refusal(self._context.settings.values()):
            outcome = without_foreign_refusal(outcome)
        now = self._clock.monotonic()
        failure = outcome if isinstance(outcome, StepFailure) else None
        if failure and failure.cause is Cause.RATE_LIMIT:
            this_round.paused_until[login] = now + (failure.pause_seconds or UNAVAILABLE_SECONDS)
            if server not in this_round.admitted:
                self._context.observer.source_queried(failure.reason)
            return None
        this_round.admitted.add(server)
        self._context.observer.source_queried(failure.reason if failure else "Answered")
        with self._lock:
            if failure is None or failure.answered or failure.cause is Cause.SERVER_ERROR:
                this_round.unanswered.pop(server, None)
            elif failure.public and now - began >= _SLOW_SECONDS:
                repositories = this_round.unanswered.setdefault(server, set())
                repositories.add(source.repository)
                if len(repositories) >= _SILENT_REPOSITORIES:
                    shared = replace(failure, message=f"the server is silent: {failure.public}")
                    this_round.silences[server] = _Answer(shared, now + UNAVAILABLE_SECONDS)
        if failure is None:
            return _Answer(None)
        artifacts = this_round.artifacts
        delay = changes.repeat_seconds(artifact.status, failure, self._clock.now(), artifacts)
        return _Answer(failure, now + delay)
