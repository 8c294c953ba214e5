"""Finds out whether a running Pod needs the Secret that its artifact has and its volume omits.

Such a Pod has mounted a cached copy. Another node would download without a credential, which works
if the Secret only serves to raise a rate limit. The source is therefore asked anonymously, but only
while there is such a Pod. The answer becomes the artifact's condition CredentialMissing.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final

from gpustack_delivery.api_types.artifact import CREDENTIAL_MISSING, ArtifactStatus, ModelArtifact
from gpustack_delivery.api_types.conditions import FALSE, TRUE, Condition, find
from gpustack_delivery.api_types.sources import RemoteSource
from gpustack_delivery.decisions.artifacts.artifact_conditions import (
    held_seconds,
    with_condition,
    without_condition,
)
from gpustack_delivery.decisions.artifacts.connection_changes import (
    failed_connection_check,
    gets_connection_checks,
)
from gpustack_delivery.decisions.artifacts.outcomes import StepFailure, without_foreign_refusal
from gpustack_delivery.decisions.artifacts.resolution import ResolutionAction
from gpustack_delivery.decisions.artifacts.retry_delays import UNAVAILABLE_SECONDS, retry_delay
from gpustack_delivery.decisions.pods.restarting import PodNeeds
from gpustack_delivery.decisions.settings import REVALIDATE_INTERVAL, needs_own_refusal
from gpustack_delivery.errors import ResolutionReason
from gpustack_delivery.kube.contact import CUT_OFF_SECONDS
from gpustack_delivery.kube.informer import Key
from gpustack_delivery.kube.key_index import KeyIndex
from gpustack_delivery.net.rate_limits import leaving_a_reserve
from gpustack_delivery.worker.controllers import ControllerContext
from gpustack_delivery.worker.controllers.artifact_sources import ArtifactSources

# A source may hide a private model by saying that it does not exist.
_REFUSALS: Final = frozenset({ResolutionReason.ACCESS_DENIED, ResolutionReason.REVISION_NOT_FOUND})
_PUBLIC: Final = Condition(
    CREDENTIAL_MISSING, FALSE, "PublicSource", "the source also admits a volume without a Secret"
)
_PRIVATE: Final = Condition(
    CREDENTIAL_MISSING,
    TRUE,
    "SecretOmitted",
    "a running Pod's volume has no nodePublishSecretRef, without which no node can download this",
)


@dataclass(frozen=True, slots=True)
class _Answer:
    """The condition that a source's answer gives, or None after an outage."""

    condition: Condition | None
    valid_until: float


class AnonymousChecks:
    """Keeps the condition CredentialMissing; thread-safe for different artifacts.

    Args:
        enqueue: has artifacts reconciled, because such a Pod has come or gone.
    """

    def __init__(
        self,
        context: ControllerContext,
        sources: ArtifactSources,
        enqueue: Callable[[Iterable[Key]], None],
    ) -> None:
        self._context = context
        self._sources = sources
        self._enqueue = enqueue
        self._answers: dict[str, _Answer] = {}
        self._pods = KeyIndex(_mounted_without_secret)
        context.informers.running_pods.subscribe(self._pod_changed)

    def forget(self, artifact: ModelArtifact) -> None:
        """Forget a deleted artifact."""
        self._answers.pop(artifact.metadata.uid, None)

    def clear(self) -> None:
        """Forget all answers, because other servers may answer now."""
        self._answers.clear()

    def advance(
        self, artifact: ModelArtifact, status: ArtifactStatus
    ) -> tuple[ArtifactStatus, float | None]:
        """Return `status` with the condition updated, and the seconds until the next look."""
        source = artifact.spec.source
        clock = self._context.clock
        if not (isinstance(source, RemoteSource) and source.secret_name):
            return status, None
        if not self._pods.keys(artifact.metadata.key):
            unknown = self._context.informers.running_pods.stale_seconds >= CUT_OFF_SECONDS
            if unknown and find(status.conditions, CREDENTIAL_MISSING):
                return status, UNAVAILABLE_SECONDS
            return without_condition(status, CREDENTIAL_MISSING), None
        # A refusal says nothing about the Secret while the source fails with the Secret too.
        if not gets_connection_checks(status) or failed_connection_check(status):
            return status, None
        answer = self._answers.get(artifact.metadata.uid)
        if answer is None or answer.valid_until <= clock.monotonic():
            spec = replace(artifact.spec, source=replace(source, secret_name=""))
            answer = self._answers[artifact.metadata.uid] = self._ask(replace(artifact, spec=spec))
        if answer.condition:
            status = with_condition(status, answer.condition, clock.now())
        return status, max(answer.valid_until - clock.monotonic(), 0.0)

    def _pod_changed(self, key: Key, old: PodNeeds | None, new: PodNeeds | None) -> None:
        artifacts = self._context.informers.artifacts
        for namespace, name in self._pods.changed(key, old, new):
            artifact = artifacts.get(name, namespace)
            if artifact and artifact.secret_name:
                self._enqueue([(namespace, name)])

    def _ask(self, anonymous: ModelArtifact) -> _Answer:
        values = self._context.settings.values()
        interval = REVALIDATE_INTERVAL.value(values)
        # A listing would prove nothing, because that of a gated model may be public.
        with leaving_a_reserve():
            outcome = self._sources.run(
                anonymous,
                ResolutionAction.PROBE,
                renewed=False,
                check=None,
                interval_seconds=interval,
            )
        now = self._context.clock.monotonic()
        if outcome is None:  # interrupted by new Settings
            return _Answer(None, now)
        if needs_own_refusal(values):
            outcome = without_foreign_refusal(outcome)
        if not isinstance(outcome, StepFailure):
            return _Answer(_PUBLIC, now + interval)
        if outcome.reason in _REFUSALS:
            # A gateway's passing error looks the same, and must not keep the alert on for a day.
            time = self._context.clock.now()
            lasted = held_seconds(anonymous.status, (CREDENTIAL_MISSING,), _PRIVATE.reason, time)
            return _Answer(_PRIVATE, now + retry_delay(outcome, lasted or 0.0))
        return _Answer(None, now + retry_delay(outcome))


def _mounted_without_secret(key: Key, needs: PodNeeds | None) -> set[Key]:
    namespace, _ = key
    volumes = needs.volumes if needs else ()
    return {(namespace, volume.artifact) for volume in volumes if not volume.secret}
