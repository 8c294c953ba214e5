"""Finds the worker's own Kubernetes username.

The webhook needs it, because only the worker may write an artifact's status. It comes from a
SelfSubjectReview, or else a TokenReview of the worker's token. If both fail, the worker does not
start.
"""

from __future__ import annotations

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
            SELF_SUBJECT_REVIEWS, _review(SELF_SUBJECT_REVIEWS.kind)
        )
    except (NotFoundError, ForbiddenError):
        review = _review_token(kube, own_token())
    username = _username(review.get("status"))
    if not username:
        raise ConfigurationError(
            "the API server does not say who this worker is: it serves no SelfSubjectReview and "
            "accepts no review of the worker's own token; run it with a service account token, on "
            "Kubernetes 1.28 or later or with the right to create tokenreviews"
        )
    return username


def own_uid(kube: Kube) -> str:
    """Return the UID of the worker's account, which tenants cannot read; "" if it is unknown."""
    try:
        review = kube.create(SELF_SUBJECT_REVIEWS, _review(SELF_SUBJECT_REVIEWS.kind))
    except (NotFoundError, ForbiddenError):
        return ""
    return str(review["status"]["userInfo"].get("uid", ""))


def _review_token(kube: Kube, token: Token | None) -> Mapping[str, Any]:
    if not token:
        return {}
    body = _review(TOKEN_REVIEWS.kind) | {"spec": {"token": token.reveal()}}
    try:
        return kube.create(TOKEN_REVIEWS, body)
    except (NotFoundError, ForbiddenError):
        return {}


def _review(kind: str) -> dict[str, Any]:
    return {"apiVersion": "authentication.k8s.io/v1", "kind": kind}


def _username(status: Mapping[str, Any] | None) -> str | None:
    """Return the username in a SelfSubjectReview's or TokenReview's status, or None."""
    status = status or {}
    user = status.get("userInfo") or status.get("user") or {}
    return user.get("username") or None
