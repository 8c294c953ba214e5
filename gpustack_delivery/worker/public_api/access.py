"""Authorizes each request with a SubjectAccessReview.

Results are not cached, so a revoked permission applies to the next request.
"""

from dataclasses import dataclass
from typing import Final

import msgspec

from gpustack_delivery.api_types.resources import SUBJECT_ACCESS_REVIEWS
from gpustack_delivery.api_types.wire import present
from gpustack_delivery.errors import KubeError
from gpustack_delivery.ports import ApiForwarder, ForwardedRequest
from gpustack_delivery.worker.public_api.front_proxy import AuthenticatedUser
from gpustack_delivery.worker.public_api.statuses import StatusError

REVIEW_SECONDS: Final = 2.0


@dataclass(frozen=True, slots=True)
class RequestedAccess:
    """A request's RBAC attributes; `name` and `namespace` may be empty."""

    verb: str
    group: str
    plural: str
    subresource: str = ""
    namespace: str = ""
    name: str = ""

    @property
    def resource(self) -> str:
        """Return resource and subresource as RBAC writes them."""
        if self.subresource:
            return f"{self.plural}/{self.subresource}"
        return self.plural


class AccessReviewer:
    """Sends SubjectAccessReviews."""

    def __init__(self, forwarder: ApiForwarder) -> None:
        self._forwarder = forwarder

    def allows(self, caller: AuthenticatedUser, action: RequestedAccess) -> bool:
        """Return whether the caller is authorized.

        Rule: VW-AUT-01.

        Raises:
            StatusError: the review failed.
        """
        attributes = {
            "verb": action.verb,
            "group": action.group,
            "version": "v1",
            "resource": action.plural,
            "subresource": action.subresource,
            "namespace": action.namespace,
            "name": action.name,
        }
        spec = {
            "user": caller.username,
            "groups": list(caller.groups),
            "uid": caller.uid,
            "extra": {key: list(values) for key, values in caller.extra.items()},
            "resourceAttributes": present(attributes),
        }
        review = {
            **SUBJECT_ACCESS_REVIEWS.type_meta,
            "spec": present(spec),
        }
        forwarded = ForwardedRequest(
            "POST",
            SUBJECT_ACCESS_REVIEWS.path(),
            {"Content-Type": "application/json", "Accept": "application/json"},
            msgspec.json.encode(review),
        )
        try:
            reply = self._forwarder.forward(forwarded, timeout_seconds=REVIEW_SECONDS)
            raw = reply.read()
        except KubeError as error:
            raise _review_failed() from error
        if reply.status >= 300:
            raise _review_failed()
        status = msgspec.json.decode(raw).get("status") or {}
        return bool(status.get("allowed")) and not status.get("denied")

    def authorize(self, caller: AuthenticatedUser, action: RequestedAccess) -> None:
        """Raise unless the caller is authorized.

        Raises:
            StatusError: access is denied, or the review failed.
        """
        if self.allows(caller, action):
            return
        message = (
            f'{action.plural}.{action.group} "{action.name}" is forbidden: '
            f'User "{caller.username}" cannot {action.verb} resource "{action.resource}" in API '
            f'group "{action.group}" '
        )
        if action.namespace:
            message += f'in the namespace "{action.namespace}"'
        else:
            message += "at the cluster scope"
        details = present({"name": action.name, "group": action.group, "kind": action.plural})
        raise StatusError(403, "Forbidden", message, details=details)


def _review_failed() -> StatusError:
    message = "the worker cannot ask the API server about this right now; try again"
    return StatusError(500, "InternalError", message)
