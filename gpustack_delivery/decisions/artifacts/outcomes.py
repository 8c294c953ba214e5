"""The outcomes of an artifact's resolution steps, the input of `resolution.conclude`."""

from dataclasses import dataclass, replace

from gpustack_delivery.causes import Cause
from gpustack_delivery.decisions.settings import REVOKE_ON
from gpustack_delivery.errors import ResolutionReason


@dataclass(frozen=True, slots=True)
class StepFailure:
    """Why a resolution step failed.

    Attributes:
        from_source: False if the step failed before any request was sent to the source.
        answered: True if the source responded with anything but a 5xx status.
        pause_seconds: the least delay before the next request, such as a Retry-After.
        reached: True if the artifact would have fallen back to its expected digest, had the hub not
            responded.
        foreign: True for a model hub's denial that lacks the hub's own marks.
        withheld: True if a model hub listed the files, but answered a request for the weights with
            something else.
        public: the message without anything about this artifact, if the source's client has one.
    """

    reason: ResolutionReason
    message: str
    from_source: bool = True
    answered: bool = False
    pause_seconds: float = 0.0
    reached: bool = False
    foreign: bool = False
    withheld: bool = False
    cause: Cause | None = None
    public: str = ""


@dataclass(frozen=True, slots=True)
class ResolvedRevision:
    """A revision's commit, and the digest, file count and size of its filtered manifest.

    `warnings` says what looks wrong or wasteful about the selected files, or is "".
    """

    revision: str
    manifest_digest: str
    file_count: int
    size_bytes: int
    warnings: str = ""
    signers: tuple[str, ...] = ()  # the signers whose signatures this step verified


@dataclass(frozen=True, slots=True)
class StepSuccess:
    """A step succeeded without data, as when an access check passes or a claim exists."""


type Outcome = StepFailure | ResolvedRevision | StepSuccess


def without_foreign_refusal(outcome: Outcome) -> Outcome:
    """Turn a denial that a proxy may have sent into an outage, which revokes nothing."""
    if not (isinstance(outcome, StepFailure) and outcome.foreign):
        return outcome
    message = f"{outcome.message}; {REVOKE_ON.name} counts only the hub's own refusal"
    return replace(outcome, reason=ResolutionReason.SOURCE_UNAVAILABLE, message=message)


@dataclass(frozen=True, slots=True)
class SecretLookup:
    """The result of reading an artifact's Secret, without the token.

    Attributes:
        version: the Secret's resourceVersion, or "" if the artifact has no Secret.
        refusal: why there is no usable token.
        pending: True while the worker is about to write a cloud role's temporary keys into it.
    """

    version: str = ""
    refusal: StepFailure | None = None
    pending: bool = False
