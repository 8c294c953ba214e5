"""The outcomes of an artifact's resolution steps, the input of `resolution.conclude`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from gpustack_delivery.errors import ResolutionReason


@dataclass(frozen=True, slots=True)
class StepFailure:
    """Why a step did not succeed, and for how long the hub then wants no request.

    `from_hub` is False when it was not asked, `answered` True when it was reached.
    """

    reason: ResolutionReason
    message: str
    from_hub: bool = True
    answered: bool = False
    pause_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class ResolvedRevision:
    """What a revision turned out to be: its commit, and the filtered manifest in three numbers.

    `unused_patterns` names the artifact's patterns that match no file, "" if there are none.
    """

    revision: str
    manifest_digest: str
    file_count: int
    size_bytes: int
    unused_patterns: str = ""


@dataclass(frozen=True, slots=True)
class StepSuccess:
    """The step succeeded and has nothing to add: a probe passed, a claim exists."""


Outcome: TypeAlias = StepFailure | ResolvedRevision | StepSuccess


@dataclass(frozen=True, slots=True)
class SecretLookup:
    """The result of reading an artifact's Secret, without the token.

    `version` is the Secret's resourceVersion, "" for public access; `refusal` says why there is no
    token.
    """

    version: str = ""
    refusal: StepFailure | None = None
