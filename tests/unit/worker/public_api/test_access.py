"""Authorization by SubjectAccessReview, which fails closed."""

from __future__ import annotations

import json
from typing import Any

import pytest

from gpustack_delivery.errors import Unreachable
from gpustack_delivery.ports import ForwardedRequest
from gpustack_delivery.worker.public_api.access import AccessReviewer, RequestedAccess
from gpustack_delivery.worker.public_api.front_proxy import AuthenticatedUser
from gpustack_delivery.worker.public_api.statuses import StatusError
from tests.unit.worker.public_api.replies import Reply

CALLER = AuthenticatedUser("ada", ("team",), "u-1", {"scopes": ("a", "b")})
ACTION = RequestedAccess(
    "get", "worker.gpustack.ai", "modelartifacts", "progress", "team-a", "model"
)


class Reviewer:
    """An API server that answers every review alike."""

    def __init__(self, status: int, body: Any) -> None:
        self._reply = Reply(status, body)
        self.asked: list[Any] = []

    def forward(self, hub_call: ForwardedRequest, *, timeout_seconds: float) -> Reply:
        """Note what is asked."""
        assert timeout_seconds == 2.0
        self.asked.append(json.loads(hub_call.body)["spec"])
        return self._reply


class UnreachableApi:
    """An API server that does not answer."""

    def forward(self, hub_call: ForwardedRequest, *, timeout_seconds: float) -> Reply:
        """Fail."""
        raise Unreachable("the Kubernetes API does not answer")


def test_the_review_has_the_callers_identity() -> None:
    """User, groups, uid and extras are handed on, with the verb on the subresource."""
    reviewer = Reviewer(201, {"status": {"allowed": True}})
    AccessReviewer(reviewer).authorize(CALLER, ACTION)
    (spec,) = reviewer.asked
    assert spec == {
        "user": "ada",
        "groups": ["team"],
        "uid": "u-1",
        "extra": {"scopes": ["a", "b"]},
        "resourceAttributes": {
            "verb": "get",
            "group": "worker.gpustack.ai",
            "version": "v1",
            "resource": "modelartifacts",
            "subresource": "progress",
            "namespace": "team-a",
            "name": "model",
        },
    }


@pytest.mark.parametrize(
    ("forwarder", "code"),
    [
        (Reviewer(201, {"status": {"allowed": False}}), 403),
        (Reviewer(201, {"status": {"allowed": True, "denied": True}}), 403),
        (Reviewer(201, {}), 403),
        (Reviewer(403, {"status": {"allowed": True}}), 500),
        (UnreachableApi(), 500),
    ],
)
def test_authorization_fails_closed(forwarder: Any, code: int) -> None:
    """Not allowed, denied, an empty status, an error and no response all reject the request."""
    with pytest.raises(StatusError) as refused:
        AccessReviewer(forwarder).authorize(CALLER, ACTION)
    assert refused.value.code == code
    if code == 403:
        assert 'cannot get resource "modelartifacts/progress"' in str(refused.value)
