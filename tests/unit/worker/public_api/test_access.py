"""Authorization by SubjectAccessReview, which fails closed."""

import json

import pytest

from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.worker.public_api.access import AccessReviewer, RequestedAccess
from gpustack_delivery.worker.public_api.front_proxy import AuthenticatedUser
from gpustack_delivery.worker.public_api.statuses import StatusError
from tests.unit.worker.public_api.fake_forwarder import FakeForwarder, Reply

CALLER = AuthenticatedUser("ada", ("team",), "u-1", {"scopes": ("a", "b")})
ACTION = RequestedAccess(
    "get", "worker.gpustack.ai", "modelartifacts", "progress", "team-a", "model"
)


def test_the_review_has_the_callers_identity() -> None:
    forwarder = FakeForwarder(Reply(201, {"status": {"allowed": True}}), max_timeout_seconds=2)
    AccessReviewer(forwarder).authorize(CALLER, ACTION)
    (request,) = forwarder.requests
    assert json.loads(request.body)["spec"] == {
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
    ("reply", "code"),
    [
        (Reply(201, {"status": {"allowed": False}}), 403),
        (Reply(201, {"status": {"allowed": True, "denied": True}}), 403),
        (Reply(201, {}), 403),
        (Reply(403, {"status": {"allowed": True}}), 500),
        (UnreachableError("down"), 500),
    ],
)
def test_authorization_fails_closed(reply: Reply | UnreachableError, code: int) -> None:
    """A review that does not allow the request gives 403, and a review that fails gives 500."""
    with pytest.raises(StatusError) as refused:
        AccessReviewer(FakeForwarder(reply)).authorize(CALLER, ACTION)
    assert refused.value.code == code
    if code == 403:
        assert 'cannot get resource "modelartifacts/progress"' in str(refused.value)
