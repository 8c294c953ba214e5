"""The annotations with which a Secret asks the worker for the short-lived S3 keys of a role."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Self

from gpustack_delivery.redaction import Token
from gpustack_delivery.vocabulary.resources import GROUP, Json
from gpustack_delivery.vocabulary.sources.buckets import ACCESS_KEY, KEY_NAMES
from gpustack_delivery.vocabulary.sources.credentials import secret_data
from gpustack_delivery.vocabulary.sources.expiry import EXPIRY_KEY, expiry_of
from gpustack_delivery.vocabulary.wire import format_time, parse_time

SERVICE_ACCOUNT: Final = f"{GROUP}/service-account"
ENDPOINT: Final = f"{GROUP}/s3-endpoint"
ROLE: Final = f"{GROUP}/role"
# The worker writes these two annotations. A tenant can write them too, so they are trusted only to
# schedule the next renewal.
_ISSUED_FOR: Final = f"{GROUP}/issued-for"
_RENEW_AT: Final = f"{GROUP}/renew-at"


@dataclass(frozen=True, slots=True)
class RoleRequest:
    """The ServiceAccount, endpoint and role that a Secret's annotations name, not yet validated.

    The ServiceAccount is in the Secret's namespace.
    """

    service_account: str
    endpoint: str
    role: str

    def __str__(self) -> str:
        return f"{self.service_account} {self.endpoint} {self.role}"

    def has_endpoint_of(self, other: str) -> bool:
        """Return whether `other`, the `str()` of a RoleRequest, names the same S3 endpoint."""
        return other.split(" ")[1:2] == [self.endpoint]


@dataclass(frozen=True, slots=True)
class RoleSecret:
    """A Secret that asks the worker for a cloud role's temporary S3 keys; omits the keys.

    Both times are 0 unless the Secret holds keys that were issued for its current request.
    """

    uid: str
    request: RoleRequest
    expires_at: float = 0.0
    renew_at: float = 0.0

    @classmethod
    def from_wire(cls, body: Mapping[str, Any]) -> Self | None:
        """Read a Secret; None if it names no ServiceAccount."""
        metadata = body.get("metadata") or {}
        notes = metadata.get("annotations") or {}
        uid = metadata.get("uid", "")
        if SERVICE_ACCOUNT not in notes:
            return None
        request = RoleRequest(*(notes.get(key, "") for key in (SERVICE_ACCOUNT, ENDPOINT, ROLE)))
        data = secret_data(body)
        keys = ACCESS_KEY.read(data, "")
        if keys and notes.get(_ISSUED_FOR) == str(request):
            with suppress(ValueError, OverflowError):
                expires_at = expiry_of(data, keys) or 0.0
                # An artifact's revalidation waits while expired keys are being renewed. A tenant
                # can write both times, so the renewal must never be later than the expiry.
                renew_at = min(parse_time(notes.get(_RENEW_AT, "")), expires_at)
                return cls(uid, request, expires_at, renew_at)
        return cls(uid, request)

    def patch(self, keys: Token, expires_at: float, renew_at: float) -> Json:
        """Return a merge patch that puts S3 keys into this Secret; it fails on a recreated one."""
        texts = dict(zip(KEY_NAMES, (part.reveal() for part in keys.parts()), strict=True))
        texts[EXPIRY_KEY] = format_time(expires_at)
        notes = {_ISSUED_FOR: str(self.request), _RENEW_AT: format_time(renew_at)}
        data = {key: base64.b64encode(text.encode()).decode() for key, text in texts.items()}
        return {"metadata": {"uid": self.uid, "annotations": notes}, "data": data}
