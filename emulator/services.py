"""Resolves Services and connects to them with TLS, for webhooks and extension servers.

A Service resolves to its route, its ExternalName, or the first address of its Endpoints. The
certificate must be valid for `NAME.NAMESPACE.svc`. Errors are worded like Go's, because they appear
in conditions and messages.
"""

import http.client
import json
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, MutableMapping
from dataclasses import dataclass

from emulator.objects import ObjectStore

_UNKNOWN_AUTHORITY = frozenset((18, 19, 20, 21))  # self-signed, or an issuer that is not there


HOP_BY_HOP = frozenset(
    {
        "connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "proxy-connection",
        "te", "trailer", "transfer-encoding", "upgrade",
    }
)  # fmt: skip
"""Headers that a proxy does not forward."""


class ServiceError(Exception):
    """A Service cannot be resolved."""


class Routes(MutableMapping[tuple[str, str], tuple[str, int]]):
    """Maps a Service's (namespace, name) to a (host, port) that overrides its endpoints."""

    def __init__(self) -> None:
        """Start empty; `listeners` are called after each change, on the thread that made it."""
        self.listeners: list[Callable[[tuple[str, str]], None]] = []
        self._lock = threading.Lock()
        self._routes: dict[tuple[str, str], tuple[str, int]] = {}

    def __getitem__(self, service: tuple[str, str]) -> tuple[str, int]:
        return self._routes[service]

    def __setitem__(self, service: tuple[str, str], address: tuple[str, int]) -> None:
        with self._lock:
            self._routes[service] = address
        self._notify(service)

    def __delitem__(self, service: tuple[str, str]) -> None:
        with self._lock:
            del self._routes[service]
        self._notify(service)

    def __iter__(self) -> Iterator[tuple[str, str]]:
        with self._lock:
            return iter(tuple(self._routes))

    def __len__(self) -> int:
        return len(self._routes)

    def _notify(self, service: tuple[str, str]) -> None:
        for listener in tuple(self.listeners):
            listener(service)


@dataclass(frozen=True, slots=True)
class Address:
    """A server's address, and the name that its certificate must be valid for."""

    host: str
    port: int
    server_name: str


def server_name(namespace: str, service: str) -> str:
    """Return the name that a Service's certificate must be valid for."""
    return f"{service}.{namespace}.svc"


def resolve(
    objects: ObjectStore, routes: Routes, namespace: str, name: str, port: int
) -> tuple[str, int]:
    """Return the host and port that a Service's port leads to.

    Raises:
        ServiceError: there is no such Service or port, or nothing behind it.
    """
    if (namespace, name) in routes:
        return routes[namespace, name]
    found = objects.get(("", "services"), namespace, name)
    if found is None:
        raise ServiceError(f"service {json.dumps(name)} not found")
    spec = found.get("spec") or {}
    if spec.get("type") == "ExternalName":
        return spec.get("externalName", ""), port
    port_names = [one.get("name", "") for one in spec.get("ports") or () if one["port"] == port]
    if not port_names:
        raise ServiceError(f"no service port {port} found for service {json.dumps(name)}")
    for subset in (objects.get(("", "endpoints"), namespace, name) or {}).get("subsets") or ():
        addresses = subset.get("addresses")
        for target in subset.get("ports") or ():
            if addresses and target.get("name", "") == port_names[0]:
                return addresses[0]["ip"], target.get("port", port)
    raise ServiceError(f"no endpoints available for service {json.dumps(name)}")


def connect(
    address: Address, trust: ssl.SSLContext, timeout_seconds: float
) -> http.client.HTTPConnection:
    """Return an open TLS connection, to be closed by the caller. Raises OSError."""
    connection = http.client.HTTPConnection(address.server_name, address.port)
    plain = socket.create_connection((address.host, address.port), timeout_seconds)
    # Send the body without waiting for the ACK of the headers.
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    try:
        connection.sock = trust.wrap_socket(plain, server_hostname=address.server_name)
    except BaseException:
        plain.close()
        raise
    return connection


FAILURES = (OSError, http.client.HTTPException)
"""The exceptions of a failed HTTPS call to a webhook or an extension server."""


def reason(error: Exception, address: Address) -> str:
    """Return the message that a Go client gives for a connection error."""
    if isinstance(error, http.client.HTTPException):
        return "EOF"
    if isinstance(error, TimeoutError):
        return "context deadline exceeded"
    if isinstance(error, ssl.SSLCertVerificationError):
        detail = error.verify_message
        if error.verify_code in _UNKNOWN_AUTHORITY:
            detail = "certificate signed by unknown authority"
        return f"tls: failed to verify certificate: x509: {detail}"
    if isinstance(error, ConnectionRefusedError):
        return f"dial tcp {address.host}:{address.port}: connect: connection refused"
    if isinstance(error, ConnectionResetError):
        return "read: connection reset by peer"
    return str(error)
