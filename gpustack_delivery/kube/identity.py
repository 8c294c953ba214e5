"""The API server's address and our credentials, from a kubeconfig or a service account.

This is the only module that imports `kubernetes`, and only to load a kubeconfig: in a Pod it would
cost every plugin 20 MB for an address. A service account token is read for every request, so its
rotation never causes a failure.
"""

import logging
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import urllib3
lazy from kubernetes import client
lazy from kubernetes.client import rest
lazy from kubernetes.config.kube_config import KubeConfigLoader
lazy from kubernetes.utils.keepalive import tcp_keepalive_socket_options

from gpustack_delivery.errors import ConfigurationError, UnreachableError
from gpustack_delivery.kube.kubeconfig import (
    check_certificates,
    refuse_failed_plugin,
    select_context,
)
from gpustack_delivery.net.connections import use_tracked_connections
from gpustack_delivery.redaction import Token

_CONNECTIONS: Final = 32
# TCP keepalive detects the dead connection of a watch within 30 seconds.
_IDLE_SECONDS: Final = 15
_PROBE_SECONDS: Final = 5
_PROBES: Final = 3
_log = logging.getLogger(__name__)


class Kubeconfig:
    """The API server's address and our credentials, loaded from a kubeconfig.

    The `kubernetes` library handles credential plugins and token expiry.
    """

    def __init__(self, path: str, context: str = "") -> None:
        self._path = path
        self._context = context
        self._load()

    def reload(self) -> bool:
        """Reload the file to pick up a rotated token; return whether that succeeded."""
        try:
            self._load()
        except ConfigurationError as error:  # perhaps half written: keep the old configuration
            _log.error("%s", error)
            return False
        return True

    def _load(self) -> None:
        settings = client.Configuration()
        try:
            selected = select_context(self._path, self._context)
            with _captured_log() as messages:
                KubeConfigLoader(  # type: ignore[no-untyped-call]  # the library is untyped
                    selected.content, config_base_path=str(selected.folder)
                ).load_and_set(settings)
            pool = _pool(settings)
        except ConfigurationError:
            raise
        except Exception:  # noqa: BLE001 - the library lets its parsers' errors through
            raise ConfigurationError(
                f"the kubeconfig {self._path} cannot be used: compare the user and the cluster of "
                "its current context with the documentation of kubeconfig files"
            ) from None
        check_certificates(self._path, settings.ssl_ca_cert, settings.cert_file, settings.key_file)
        if not (settings.api_key or settings.cert_file):
            refuse_failed_plugin(selected, "; ".join(messages) or "it ended without one")
        elif not _is_header_value(_header(settings)):
            raise ConfigurationError(
                f"the kubeconfig {self._path} has a token that is not a valid header value: "
                "it must be one line of ASCII text"
            )
        self._settings = settings
        self.server: str = settings.host
        self.pool = pool
        self.namespace = selected.namespace

    def authorization(self) -> Token:
        """Return the Authorization header's value; empty for client certificates."""
        value = _header(self._settings)
        if not _is_header_value(value):  # a refresh returned an invalid token
            raise UnreachableError("the kubeconfig's new token is not a valid HTTP header value")
        return Token(value)


class ServiceAccount:
    """The Pod's own identity: address from the environment, CA and token from mounted files."""

    def __init__(self, directory: Path, environment: Mapping[str, str]) -> None:
        self._token = directory / "token"
        self._namespace = directory / "namespace"
        authority = directory / "ca.crt"
        host = environment.get("KUBERNETES_SERVICE_HOST")
        port = environment.get("KUBERNETES_SERVICE_PORT")
        needed = {
            "KUBERNETES_SERVICE_HOST": host,
            "KUBERNETES_SERVICE_PORT": port,
            str(self._token): _has_content(self._token),
            str(authority): _has_content(authority),
        }
        if missing := [name for name, found in needed.items() if not found]:
            raise ConfigurationError(
                "the Kubernetes API is not configured: run in a Pod with a service account, "
                "or name a kubeconfig",
                detail=f"missing, empty or unreadable: {', '.join(missing)}",
            )
        self.server = f"https://[{host}]:{port}" if ":" in str(host) else f"https://{host}:{port}"
        options = [
            (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
            (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
            (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _IDLE_SECONDS),
            (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_SECONDS),
            (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES),
        ]
        # The pool ignores the environment's proxy, which is meant for the sources.
        self.pool: Any = use_tracked_connections(
            urllib3.PoolManager(
                ca_certs=str(authority), maxsize=_CONNECTIONS, socket_options=options
            )
        )

    @property
    def namespace(self) -> str | None:
        """Return the Pod's own namespace, or None if its file cannot be read."""
        with suppress(OSError, UnicodeDecodeError):
            return self._namespace.read_text(encoding="ascii").strip()
        return None

    def reload(self) -> bool:
        """Do nothing: the token is read for every request anyway."""
        return False

    def authorization(self) -> Token:
        """Return the Authorization header's value."""
        try:
            token = self._token.read_text(encoding="utf-8").strip()
        except (OSError, UnicodeDecodeError) as error:
            message = "the service account token cannot be read"
            raise UnreachableError(message, detail=type(error).__name__) from None
        if not _is_header_value(token):
            raise UnreachableError("the service account token is not a valid HTTP header value")
        return Token(f"Bearer {token}")


def _has_content(file: Path) -> bool:
    with suppress(OSError):
        return bool(file.read_bytes())
    return False


@contextmanager
def _captured_log() -> Iterator[list[str]]:
    """Capture the credential plugin errors that the library sends to the root logger."""
    messages: list[str] = []

    def keep(record: logging.LogRecord) -> bool:
        if record.module != "kube_config":
            return True
        messages.append(" ".join(record.getMessage().split()))
        return False

    root = logging.getLogger()
    root.addFilter(keep)
    try:
        yield messages
    finally:
        root.removeFilter(keep)


def _header(settings: client.Configuration) -> str:
    """Return the Authorization header's value. Like kubectl, ignore a token's trailing newline."""
    return (settings.get_api_key_with_prefix("BearerToken", "authorization") or "").strip()


def _is_header_value(value: str) -> bool:
    """Return whether a value is safe to send. HTTP libraries quote an invalid one in errors."""
    return value.isascii() and value.isprintable()


def _pool(settings: client.Configuration) -> Any:
    settings.connection_pool_maxsize = _CONNECTIONS
    settings.socket_options = tcp_keepalive_socket_options(_IDLE_SECONDS, _PROBE_SECONDS, _PROBES)
    return use_tracked_connections(rest.RESTClientObject(settings).pool_manager)
