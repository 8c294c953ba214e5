"""Steps one artifact through the resolution state machine."""

from dataclasses import dataclass, field, replace
from typing import Any

from gpustack_delivery.api_types.artifact import (
    DEGRADED,
    RESOLVED,
    ModelArtifact,
    Resolved,
)
from gpustack_delivery.api_types.conditions import find
from gpustack_delivery.decisions.artifacts.outcomes import (
    Outcome,
    ResolvedRevision,
    SecretLookup,
    StepFailure,
)
from gpustack_delivery.decisions.artifacts.resolution import (
    Conclusion,
    Schedule,
    Step,
    conclude,
    mark_resolving,
    plan,
)
from gpustack_delivery.errors import ResolutionReason

DAY = 86400.0
DIGEST = "sha256:" + "a" * 64
OTHER = "sha256:" + "b" * 64
COMMIT = "c" * 40
LISTING = ResolvedRevision(COMMIT, DIGEST, 10, 999)
DENIED = StepFailure(ResolutionReason.ACCESS_DENIED, "HTTP 403")
DOWN = StepFailure(ResolutionReason.SOURCE_UNAVAILABLE, "HTTP 503")
NO_SECRET = StepFailure(
    ResolutionReason.SECRET_NOT_FOUND, "the Secret hf does not exist", from_source=False
)
UNREADABLE = StepFailure(
    ResolutionReason.SOURCE_UNAVAILABLE, "the Secret cannot be read", from_source=False
)
HUB = {"huggingFace": {"repository": "a/b", "revision": "main"}}
CLAIM = {"persistentVolumeClaim": {"claimName": "w"}}
IMAGE = {"image": {"reference": "x@" + DIGEST}}


@dataclass
class ArtifactLifecycle:
    """Plays the worker's controller for one artifact, with outcomes that the test supplies.

    `now` moves only when a test moves it.
    """

    source: dict[str, Any] = field(default_factory=lambda: HUB)
    expected: str = ""
    now: float = 1000.0
    interval: float = DAY
    keeps_refused: bool = False
    credential: SecretLookup = field(default_factory=SecretLookup)
    schedule: Schedule | None = None

    def __post_init__(self) -> None:
        spec = {"source": self.source, "expectedDigest": self.expected}
        metadata = {"name": "x", "generation": 1}
        self.artifact = ModelArtifact.from_wire({"metadata": metadata, "spec": spec})

    def plan(self) -> Step:
        """Return what the controller would do next for the artifact, such as resolve or wait."""
        return plan(self.artifact, self.credential, self.schedule, self.now, self.interval)

    def mark_resolving(self) -> ArtifactLifecycle:
        """Store the initial status, Resolved=Unknown."""
        self.artifact = replace(self.artifact, status=mark_resolving(self.artifact, self.now))
        return self

    def conclude(self, outcome: Outcome) -> Conclusion:
        """Apply a step's outcome: store the new status and the next due time, and return both."""
        conclusion = conclude(
            self.artifact, outcome, self.now, self.interval, keeps_refused=self.keeps_refused
        )
        self.artifact = replace(self.artifact, status=conclusion.status)
        again = conclusion.requeue_seconds
        due = None if again is None else self.now + again
        self.schedule = Schedule(due, self.credential.version, self.now)
        return conclusion

    @property
    def condition_summary(self) -> str:
        """Return the Resolved and Degraded conditions, such as `True/Resolved False/Healthy`."""
        found = (find(self.artifact.status.conditions, kind) for kind in (RESOLVED, DEGRADED))
        return " ".join(f"{item.status}/{item.reason}" for item in found if item)

    @property
    def resolved(self) -> Resolved:
        """Return the artifact's `status.resolved`, which must be set."""
        assert self.artifact.status.resolved is not None
        return self.artifact.status.resolved


HEALTHY = "True/Resolved False/Healthy"


def settled(**facts: Any) -> ArtifactLifecycle:
    """Return an artifact that was resolved at time 1000."""
    lifecycle = ArtifactLifecycle(**facts).mark_resolving()
    lifecycle.conclude(LISTING)
    return lifecycle
