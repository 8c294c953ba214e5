"""Says how soon a source is asked again after it has failed or refused.

No client can tell a refusal from an outage of a login service, or from a block that ends with a
scan. A fresh refusal is therefore asked about every minute. The delay then grows with its age, to
spare the source's rate limit and its owner's bill.
"""

from typing import Final

from gpustack_delivery.api_types.artifact import DEGRADED, RESOLVED, ArtifactStatus
from gpustack_delivery.api_types.conditions import find
from gpustack_delivery.decisions.artifacts.outcomes import StepFailure

# The shortest delay, which is also that after a hub's outage (AR-HF-02, AR-REV-03).
UNAVAILABLE_SECONDS: Final = 60.0
# The longest delay (AR-REV-02, AR-ANC-02).
REFUSED_SECONDS: Final = 600.0


def retry_delay(failure: StepFailure, lasted_seconds: float = 0.0) -> float:
    """Return the seconds until a failed resolution step is retried, between 1 and 10 minutes.

    The delay is a tenth of `lasted_seconds`, or the failure's `pause_seconds` if that is longer.

    Rule: AR-REV-03.
    """
    wanted = max(lasted_seconds // 10, failure.pause_seconds)
    return min(max(UNAVAILABLE_SECONDS, wanted), REFUSED_SECONDS)


def refusal_delay(status: ArtifactStatus, refusal: StepFailure, now: float) -> float:
    """Return the seconds until a source that has refused an artifact is asked again.

    The age comes from the status, so a restart of the worker does not reset it.

    Rule: AR-REV-02.
    """
    kind = DEGRADED if status.is_resolved else RESOLVED
    condition = find(status.conditions, kind)
    began = condition.transition_time if condition else None
    return retry_delay(refusal, abs(now - (began or 0.0)))  # The clock may have been set back.
