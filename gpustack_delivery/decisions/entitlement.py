"""Decides whether an artifact may have the nodes' copies of its model. A digest is not enough.

An artifact is *confirmed* if its source has listed the digest for the artifact's own credential. An
artifact that fell back to its `expectedDigest` may have copied the digest from anywhere, so it
needs a confirmed artifact or a ModelGrant to vouch for it. One of an uploaded model always needs
the grant, or it would get around every policy on the sources that a namespace may use.

`entitlement` judges by the objects that exist at that moment, and nothing stores a right. The
plugin asks it at every mount. The worker asks it whenever one of its inputs changes, and shows the
answer in the artifact's Withheld condition, by which Pods are placed and models prefetched.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Final

from gpustack_delivery.api_types.artifact import WITHHELD, ArtifactStatus, ModelArtifact
from gpustack_delivery.api_types.conditions import FALSE, TRUE, UNKNOWN, Condition, find, holds
from gpustack_delivery.api_types.grant import GrantSpec, ModelGrant
from gpustack_delivery.api_types.sources import UploadedSource

_ASK_FOR_GRANT: Final = "ask an administrator for a ModelGrant"
REFUSAL_REMEDY: Final = (
    "let the artifact resolve at its hub, with a secretRef if the model is private, or "
    + _ASK_FOR_GRANT
)
REFUSAL: Final = (
    "the hub has not confirmed this artifact's expectedDigest, and neither a confirmed artifact "
    f"nor a ModelGrant entitles its namespace to the model: {REFUSAL_REMEDY}"
)
_UPLOAD_REFUSAL: Final = f"this uploaded model is not granted to the namespace: {_ASK_FOR_GRANT}"
NOT_ENTITLED: Final = "NotEntitled"
UPGRADING: Final = "Upgrading"
PENDING: Final = Condition(WITHHELD, UNKNOWN, "Pending", "the worker has not judged it yet")
"""Written together with every fallback, so that one without the condition is an earlier release's.
"""


class Entitlement(StrEnum):
    """Why an artifact may have its model; the values are reasons of the Withheld condition."""

    PUBLIC = "Public"
    CONFIRMED = "Confirmed"
    GRANTED = "Granted"
    TRUSTED = "Trusted"


_MESSAGES: Final = {
    Entitlement.PUBLIC: "the source sends this model without a credential",
    Entitlement.CONFIRMED: "a confirmed artifact of this namespace has the same digest",
    Entitlement.GRANTED: "a ModelGrant gives this namespace the model",
    Entitlement.TRUSTED: "the Setting model-store-trust-expected-digest is true",
}


def entitlement(
    artifact: ModelArtifact,
    artifacts: Iterable[ModelArtifact],
    grants: Iterable[ModelGrant],
    *,
    trusts_digests: bool,
) -> Entitlement | None:
    """Return why an artifact's namespace may have the model with its digest, or None if it may not.

    Rule: NS-AUT-10.

    Args:
        artifacts: those of all namespaces. Like `grants`, they are not read if `artifact` is
            confirmed itself.
        trusts_digests: the Setting that lets a digest alone suffice, as in the contract.
    """
    if _is_confirmed(artifact):
        return Entitlement.CONFIRMED if artifact.secret_name else Entitlement.PUBLIC
    namespace, digest = artifact.metadata.namespace, artifact.status.digest
    if digest is None:
        return None
    if isinstance(artifact.spec.source, UploadedSource):
        artifacts, trusts_digests = (), False
    confirmed = [one for one in artifacts if one.status.digest == digest and _is_confirmed(one)]
    if any(not one.secret_name for one in confirmed):
        return Entitlement.PUBLIC
    if any(one.metadata.namespace == namespace for one in confirmed):
        return Entitlement.CONFIRMED
    wanted = GrantSpec(namespace, digest)
    if any(one.spec == wanted and not one.metadata.terminating for one in grants):
        return Entitlement.GRANTED
    return Entitlement.TRUSTED if trusts_digests else None


def _is_confirmed(artifact: ModelArtifact) -> bool:
    status = artifact.status
    return status.is_resolved and status.resolved is not None and status.resolved.is_proved


def refusal_of(artifact: ModelArtifact | None) -> str:
    """Return what an artifact without an entitlement is told."""
    is_upload = artifact and isinstance(artifact.spec.source, UploadedSource)
    return _UPLOAD_REFUSAL if is_upload else REFUSAL


def withheld_condition(
    artifact: ModelArtifact, found: Entitlement | None, *, upgrading: bool = False
) -> Condition:
    """Return the Withheld condition of an artifact that fell back to its expected digest.

    Args:
        upgrading: whether nodes have yet to report if an earlier release had imported the model.
    """
    if upgrading:
        message = (
            "it is judged again when upgraded nodes report the model, which needs the new CRDs"
        )
        return Condition(WITHHELD, FALSE if found else UNKNOWN, UPGRADING, message)
    if found:
        return Condition(WITHHELD, FALSE, found.value, _MESSAGES[found])
    return Condition(WITHHELD, TRUE, NOT_ENTITLED, refusal_of(artifact))


def is_entitled(status: ArtifactStatus) -> bool:
    """Return whether the worker has found that an artifact may have its model."""
    condition = find(status.conditions, WITHHELD)
    return not status.is_fallback or (condition is not None and condition.status == FALSE)


def is_withheld(status: ArtifactStatus) -> bool:
    """Return whether the worker has found that an artifact may not have its model."""
    return status.is_fallback and holds(status.conditions, WITHHELD)


def predates_grants(status: ArtifactStatus) -> bool:
    """Return whether an earlier release let an artifact fall back, and it is not yet migrated."""
    condition = find(status.conditions, WITHHELD)
    is_unjudged = condition is None or condition.reason == UPGRADING
    return status.is_fallback and status.is_resolved and is_unjudged


def is_access_refusal(message: str) -> bool:
    """Return whether the message of a Pod's Event contains `refusal_of`; no field says so."""
    return _ASK_FOR_GRANT in message
