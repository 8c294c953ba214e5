"""Parses AdmissionReview requests and their timeout."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qs

from gpustack_delivery.api_types.duration import parse_duration
from gpustack_delivery.api_types.resources import GROUP, PODS, Json
from gpustack_delivery.decisions.admission import Denial, Requester

REVIEW_VERSION: Final = "admission.k8s.io/v1"
# The default webhook timeout, which the chart also sets.
_TIMEOUT_SECONDS: Final = 10.0
# The rest of the timeout is left for connecting, the handshake and scheduling delays.
_TIMEOUT_SHARE: Final = 0.8


class DeniedError(Exception):
    """Raised while a mutation is computed, to reject the admission request."""

    def __init__(self, *denials: Denial) -> None:
        super().__init__()
        self.denials = denials


@dataclass(frozen=True, slots=True)
class Review:
    """The fields of an admission request that the webhooks use."""

    uid: str
    group: str
    resource: str
    kind: str
    subresource: str
    operation: str
    namespace: str
    name: str
    requester: Requester
    dry_run: bool = False
    new: Mapping[str, Any] = field(default_factory=dict)
    old: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def from_wire(cls, wire: Any) -> Review:
        """Read an AdmissionReview.

        Raises:
            ValueError: the body is not an AdmissionReview of `REVIEW_VERSION`.
        """
        request = wire.get("request") if isinstance(wire, dict) else None
        if not isinstance(request, dict) or wire.get("apiVersion") != REVIEW_VERSION:
            raise ValueError(f"the body must be an AdmissionReview of {REVIEW_VERSION}")
        resource = request.get("resource") or {}
        user = request.get("userInfo") or {}
        extra = {key: tuple(values) for key, values in (user.get("extra") or {}).items()}
        group = resource.get("group", "")
        plural = resource.get("resource", "")
        known = group == GROUP or (group, plural) == (PODS.group, PODS.plural)
        if not known:
            plural = ""
        return cls(
            uid=request.get("uid", ""),
            group=group,
            resource=plural,
            kind=(request.get("kind") or {}).get("kind", ""),
            subresource=request.get("subResource") or "",
            operation=request.get("operation", ""),
            namespace=request.get("namespace") or "",
            name=request.get("name") or "",
            requester=Requester(user.get("username", ""), extra),
            dry_run=bool(request.get("dryRun")),
            new=request.get("object") or {},
            old=request.get("oldObject") or {},
        )

    @property
    def old_spec(self) -> Json:
        """Return the spec before the request, empty on creation."""
        return dict(self.old.get("spec") or {})

    @property
    def new_spec(self) -> Json:
        """Return the spec that the object will have if the request is allowed."""
        return dict(self.new.get("spec") or {})

    @property
    def rbac_resource(self) -> str | None:
        """Return resource and subresource as RBAC writes them; None for a kind that is unknown."""
        if self.subresource:
            return f"{self.resource}/{self.subresource}"
        return self.resource or None


def response_timeout_seconds(query: str) -> float:
    """Return the time limit for responding to a review, in seconds.

    Args:
        query: the request's query string, with the API server's timeout: `timeout=10s`.
    """
    try:
        timeout = parse_duration(parse_qs(query)["timeout"][0])
    except KeyError, ValueError:
        timeout = 0.0
    if timeout <= 0:
        timeout = _TIMEOUT_SECONDS
    return _TIMEOUT_SHARE * timeout
