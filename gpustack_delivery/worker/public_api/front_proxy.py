"""Request-header authentication for requests from the aggregator.

A ConfigMap in kube-system has the front proxy's CA, its allowed common names and the header names.
TLS verifies the CA and this module the name. A request without that certificate is unauthenticated,
whatever its headers claim.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Self
from urllib.parse import unquote

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.httpd import Headers, Request
from gpustack_delivery.worker.public_api.statuses import StatusError

CONFIG_MAP: Final = "extension-apiserver-authentication"
CONFIG_MAP_NAMESPACE: Final = "kube-system"


@dataclass(frozen=True, slots=True)
class AuthenticatedUser:
    """The user as the API server authenticated them."""

    username: str
    groups: tuple[str, ...] = ()
    uid: str = ""
    extra: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class FrontProxy:
    """How the aggregator is recognized: its CA (PEM), its names, and the headers it writes.

    An empty `names` allows every certificate signed by the CA.
    """

    ca_pem: str
    names: tuple[str, ...]
    user_headers: tuple[str, ...]
    group_headers: tuple[str, ...]
    extra_prefixes: tuple[str, ...]
    uid_headers: tuple[str, ...] = ()

    @classmethod
    def from_wire(cls, config_map: Mapping[str, Any]) -> Self:
        """Read the front proxy's CA, names and headers from `extension-apiserver-authentication`.

        Raises:
            ConfigurationError: the API server has no aggregation layer configured.
        """
        data = config_map.get("data") or {}
        ca_pem = data.get("requestheader-client-ca-file", "")
        users = _names(data, "requestheader-username-headers")
        if not ca_pem or not users:
            raise ConfigurationError(
                f"the ConfigMap {CONFIG_MAP_NAMESPACE}/{CONFIG_MAP} names no request-header CA: "
                "start the API server with --requestheader-client-ca-file and its companions"
            )
        return cls(
            ca_pem,
            _names(data, "requestheader-allowed-names"),
            users,
            _names(data, "requestheader-group-headers"),
            _names(data, "requestheader-extra-headers-prefix"),
            _names(data, "requestheader-uid-headers"),
        )

    def caller(self, request: Request) -> AuthenticatedUser:
        """Return the authenticated user.

        Raises:
            StatusError: the request did not come through the aggregator.
        """
        if not self._is_proxy(request.client_certificate):
            message = "Unauthorized: this server is reached through the cluster's API server only"
            raise StatusError(401, "Unauthorized", message)
        username = _first(request.headers, self.user_headers)
        if not username:
            raise StatusError(401, "Unauthorized", "Unauthorized: the front proxy named no user")
        groups = [
            group for header in self.group_headers for group in request.headers.get_all(header)
        ]
        return AuthenticatedUser(
            username,
            tuple(groups),
            _first(request.headers, self.uid_headers) or "",
            self._extra(request.headers),
        )

    def _is_proxy(self, certificate: Mapping[str, Any] | None) -> bool:
        """Return whether the client has a verified certificate with an allowed common name."""
        if not certificate:  # `getpeercert` returns an empty one if it was not verified
            return False
        return not self.names or _common_name(certificate) in self.names

    def _extra(self, headers: Headers) -> dict[str, tuple[str, ...]]:
        found: dict[str, list[str]] = {}
        for name, value in headers.items():
            for prefix in self.extra_prefixes:
                if name.lower().startswith(prefix.lower()):
                    key = unquote(name[len(prefix) :].lower())
                    found.setdefault(key, []).append(value)
        return {key: tuple(values) for key, values in found.items()}


def _names(data: Json, key: str) -> tuple[str, ...]:
    text = data.get(key) or "[]"
    try:
        names = json.loads(text)
    except ValueError:
        names = None
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise ConfigurationError(f"{key} in the ConfigMap {CONFIG_MAP} must be a list of names")
    return tuple(names)


def _first(headers: Headers, names: Sequence[str]) -> str | None:
    for name in names:
        value = headers.get(name)
        if value:
            return value
    return None


def _common_name(certificate: Mapping[str, Any]) -> str | None:
    for group in certificate.get("subject", ()):
        for key, value in group:
            if key == "commonName":
                return str(value)
    return None
