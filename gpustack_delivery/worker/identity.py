"""Finds the worker's own Kubernetes username.

The webhook needs it, because only the worker may write an artifact's status. It comes from a
SelfSubjectReview, or else a TokenReview of the worker's token. If both fail, the worker does not
start.
"""

from collections.abc import Callable, Mapping
from typing import Any

from gpustack_delivery.api_types.resources import SELF_SUBJECT_REVIEWS, TOKEN_REVIEWS
from gpustack_delivery.errors import ConfigurationError, ForbiddenError, NotFoundError
from gpustack_delivery.ports import Kube
from gpustack_delivery.redaction import Token


def discover_username(kube: Kube, own_token: Callable[[], Token | None]) -> str:
    """Return the worker's own username, from a SelfSubjectReview or else from a TokenReview.

    Rule: NS-OWN-19.

    Args:
        kube: a client with the worker's credentials.
        own_token: reads the bearer token the worker authenticates with; None without one.

    Raises:
        ConfigurationError: neither review returns a username.
        UnreachableError: the API server does not respond.
    """
    try:
        review: Mapping[str, Any] = kube.create(
            SELF_SUBJECT_REVIEWS, SELF_SUBJECT_REVIEWS.type_meta
        )
    except NotFoundError, ForbiddenError:
        review = _review_token(kube, own_token())
    status = review.get("status") or {}
    username: str | None = (status.get("userInfo") or status.get("user") or {}).get("username")
    if not username:
        raise ConfigurationError(
            "the API server does not say who this worker is: it serves no SelfSubjectReview and "
            "accepts no review of the worker's own token; run it with a service account token, on "
            "Kubernetes 1.28 or later or with the right to create tokenreviews"
        )
    return username


def own_uid(kube: Kube) -> str | None:
    """Return the UID of the worker's account, which tenants cannot read; None if it is unknown."""
    try:
        review = kube.create(SELF_SUBJECT_REVIEWS, SELF_SUBJECT_REVIEWS.type_meta)
    except NotFoundError, ForbiddenError:
        return None
    return review["status"]["userInfo"].get("uid") or None


def _review_token(kube: Kube, token: Token | None) -> Mapping[str, Any]:
    if not token:
        return {}
    body = TOKEN_REVIEWS.type_meta | {"spec": {"token": token.reveal()}}
    try:
        return kube.create(TOKEN_REVIEWS, body)
    except NotFoundError, ForbiddenError:
        return {}
