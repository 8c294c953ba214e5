"""Canned responses to forwarded requests."""

import json
from collections.abc import Iterator
from typing import Any

from gpustack_delivery.errors import KubeError
from gpustack_delivery.ports import ApiForwarder, ForwardedRequest
from gpustack_delivery.worker.public_api.front_proxy import AuthenticatedUser
from gpustack_delivery.worker.public_api.writes.as_caller import CallerWrites
from tests.unit.emulated_kube import EmulatedKube


class Reply:
    """A `ports.ForwardedReply`; a body other than bytes is encoded as JSON."""

    def __init__(self, status: int, body: Any = b"", etag: str = "") -> None:
        self.status = status
        self._body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.headers = {"Etag": etag}

    def header(self, name: str) -> str:
        """Return one of `headers`, or nothing."""
        return self.headers.get(name, "")

    def read(self) -> bytes:
        """Return the body."""
        return self._body

    def lines(self) -> Iterator[bytes]:
        """Yield nothing."""
        return iter(())

    def close(self) -> None:
        """Do nothing."""


class FakeForwarder:
    """A `ports.ApiForwarder` that records each request, and returns or raises `reply`."""

    def __init__(self, reply: Reply | KubeError, *, max_timeout_seconds: float = 30.0) -> None:
        self.reply = reply
        self.requests: list[ForwardedRequest] = []
        self._max_timeout_seconds = max_timeout_seconds

    def forward(self, request: ForwardedRequest, *, timeout_seconds: float) -> Reply:
        """Check the timeout, record the request, and return or raise `reply`."""
        assert timeout_seconds <= self._max_timeout_seconds
        self.requests.append(request)
        if isinstance(self.reply, KubeError):
            raise self.reply
        return self.reply


def writes_through(forwarder: ApiForwarder) -> CallerWrites:
    """Return the writes of a user in a cluster that has no webhooks or policies."""
    return CallerWrites(AuthenticatedUser("alice"), EmulatedKube(), forwarder, ("own", "worker"))
