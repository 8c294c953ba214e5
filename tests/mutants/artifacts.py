"""Mutants of artifact resolution, revalidation and protection."""

from dataclasses import replace
from typing import Any

from gpustack_delivery.api_types.artifact import DEGRADED, RESOLVED, ArtifactStatus
from gpustack_delivery.api_types.conditions import find
from gpustack_delivery.decisions.artifacts import artifact_conditions, node_counts, resolution
from gpustack_delivery.decisions.artifacts.outcomes import SecretLookup, StepSuccess
from gpustack_delivery.decisions.artifacts.resolution import ResolutionAction, Step
from gpustack_delivery.errors import ResolutionReason
from gpustack_delivery.worker import source_queries
from gpustack_delivery.worker.controllers import artifact_sources, artifacts
from gpustack_delivery.worker.source_queries import SourceQuery
from tests.mutants.seams import Patch, breaks, wrapping


@breaks("AR-REV-01")
@wrapping(resolution, "_due")
def ignores_new_secrets(
    original: Any, status: Any, credential: Any, pace: Any, interval: float
) -> Any:
    """Deliberate bug: do not revalidate an artifact early when its Secret changes."""
    version = pace.credential_version if pace else ""
    return original(status, SecretLookup(version), pace, interval)


@breaks("AR-REV-02")
def revokes_at_the_first_refusal(patch: Patch) -> None:
    patch.setattr(resolution, "held_seconds", lambda *_: resolution.CONFIRM_SECONDS)


@breaks("AR-REV-02")
@wrapping(resolution, "held_seconds")
def confirms_a_refusal_by_an_outage(
    original: Any, status: Any, types: Any, reason: Any, now: float
) -> Any:
    """Deliberate bug: count a hub outage towards the minute of refusals that revokes access."""
    outage = original(status, types, ResolutionReason.SOURCE_UNAVAILABLE, now)
    if outage is None:
        return original(status, types, reason, now)
    return outage


@breaks("AR-REV-01")
@wrapping(resolution, "_due")
def misses_a_secret_that_changed_while_down(
    original: Any, status: Any, credential: Any, schedule: Any, interval: float
) -> Any:
    lookup = credential if schedule else SecretLookup("")
    return original(status, lookup, schedule, interval)


@breaks("AR-REV-03")
def revokes_in_an_outage(patch: Patch) -> None:
    patch.setattr(resolution, "REVOKING", frozenset(ResolutionReason))


@breaks("AR-REV-04")
def delays_revocation_for_a_missing_secret(patch: Patch) -> None:
    patch.setattr(resolution, "REVOKING", resolution.REVOKING | {ResolutionReason.SECRET_NOT_FOUND})
    outside = resolution._local_failure

    def refused(spec: Any, status: Any, refusal: Any, now: float) -> Any:
        if status.resolved is None:
            return outside(spec, status, refusal, now)
        return resolution._revalidation_refused(status, refusal, now)

    patch.setattr(resolution, "_local_failure", refused)


@breaks("AR-ANC-01")
def ignores_the_expected_digest(patch: Patch) -> None:
    for module in (resolution, source_queries):
        patch.setattr(module, "compare", lambda spec, status, outcome: outcome)


@breaks("AR-ANC-02")
def counts_outages_across_a_refusal(patch: Patch) -> None:
    held = artifact_conditions.held_seconds

    def held_seconds(status: Any, types: Any, verdict: Any, now: float) -> float | None:
        unresolved = find(status.conditions, RESOLVED)
        if types != (DEGRADED, RESOLVED) or unresolved is None:
            return held(status, types, verdict, now)
        return now - (unresolved.transition_time or 0.0)

    patch.setattr(resolution, "held_seconds", held_seconds)


@breaks("AR-ANC-02")
@wrapping(resolution, "_refused")
def anchors_around_refusals(
    original: Any, spec: Any, status: Any, refusal: Any, *times: float
) -> Any:
    """Deliberate bug: resolve an artifact from its `expectedDigest` when the hub denies access."""
    if status.resolved is None and refusal.reason is ResolutionReason.ACCESS_DENIED:
        return resolution._unavailable(spec, status, replace(refusal, answered=False), *times)
    return original(spec, status, refusal, *times)


@breaks("AR-ANC-03")
@wrapping(resolution, "source_step")
def probes_what_is_anchored(original: Any, spec: Any, status: Any) -> Step:
    """Deliberate bug: revalidate an artifact with `expectedDigest` without listing its files."""
    step = original(spec, status)
    if step.action is ResolutionAction.RELIST:
        return Step(ResolutionAction.PROBE)
    return step


@breaks("AR-ANC-03")
@wrapping(SourceQuery, "run")
def lists_the_branch_again(original: Any, query: Any, hub: Any, action: Any) -> Any:
    """Deliberate bug: recheck `expectedDigest` against the branch, not the resolved commit."""
    if action is ResolutionAction.RELIST:
        query = replace(query, artifact=replace(query.artifact, status=ArtifactStatus()))
    return original(query, hub, action)


@breaks("AR-CLM-01")
def finds_claims_in_any_namespace(patch: Patch) -> None:

    def found(self: Any, artifact: Any) -> Any:
        names = {name for _, name in self._informers.claims.items()}
        if self.claim_of(artifact) in names:
            return StepSuccess()
        return find(self, artifact)

    find = artifact_sources.ArtifactSources._find_claim
    patch.setattr(artifact_sources.ArtifactSources, "_find_claim", found)


@breaks("AR-RES-07")
def counts_every_percent(patch: Patch) -> None:
    """Deliberate bug: report an artifact's download progress in steps of one percent."""
    patch.setattr(node_counts, "STEP_PERCENT", 1)


@breaks("AR-RES-08")
def releases_referenced_artifacts(patch: Patch) -> None:
    """Deliberate bug: let an artifact be deleted although consumers use it."""
    patch.setattr(artifacts, "_referenced_artifacts", lambda *_: ())
