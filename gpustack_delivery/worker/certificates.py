"""The worker's serving certificate: where it comes from, and how it is replaced without a restart.

The first configured source is used: a mounted folder with `tls.crt`, `tls.key` and optionally
`ca.crt`; a Secret that the first replica creates and all share; or a certificate generated in
memory.

Rotation takes two calls of `refresh`. The first adds the new CA to the `caBundle`s. The second
starts serving the new certificate, and by then the API servers have seen the bundles. If the old
one has expired, nothing is gained by waiting, and the first call serves the new one.

A generated certificate is signed by a CA whose key is then discarded. A shared certificate that
lacks one of this replica's host names is reissued for the union of the names, so replicas of two
versions converge. The previous CA stays trusted while the other replicas reload.
"""

import base64
import logging
import re
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, Protocol

from gpustack_delivery.api_types.resources import SECRETS
from gpustack_delivery.errors import (
    AlreadyExistsError,
    ConfigurationError,
    ConflictError,
    DeliveryError,
    ForbiddenError,
    InvalidError,
)
from gpustack_delivery.host.paths import exists, glob, is_dir
from gpustack_delivery.httpd.certificates import (
    Authority,
    Expiry,
    KeyPair,
    expiry_of,
    hosts_of,
    is_trusted_by,
    issuer_of,
    read_pair,
    server_context,
)
from gpustack_delivery.httpd.pem import read_certificates
from gpustack_delivery.kube.objects import get_or_none
from gpustack_delivery.ports import Clock, Kube

_CERTIFICATE: Final = "tls.crt"
_KEY: Final = "tls.key"
_CA: Final = "ca.crt"
_FILES: Final = (_CERTIFICATE, _KEY, _CA)
_AUTHORITY: Final = "gpustack-delivery webhooks"
_END: Final = "-----END CERTIFICATE-----\n"
_PEM: Final = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
# Old CAs stay in a bundle for replicas that are a few rotations behind.
_OLD_CAS_KEPT: Final = 3
_ATTEMPTS: Final = 5

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ServingIdentity:
    """A certificate with its key, and the CA certificates (PEM) that clients verify it by."""

    pair: KeyPair
    ca_pem: str


class CertificateSource(Protocol):
    """A provider of the worker's TLS serving certificate."""

    def read(self) -> ServingIdentity:
        """Return the certificate as it is now.

        Raises:
            ConfigurationError: there is none that could be used.
            KubeError: the API request failed.
        """


class CertificateDirectory:
    """A certificate in a mounted folder. Without a `ca.crt`, clients trust `tls.crt` itself.

    Args:
        hosts: the names that the certificate should have.
        clock: to notice that it has expired.
    """

    def __init__(self, path: Path, hosts: Sequence[str] = (), clock: Clock | None = None) -> None:
        self._path = path
        self._clock = clock
        self._hosts = hosts

    def read(self) -> ServingIdentity:
        """Read the files, and warn of what will make the API server refuse the certificate."""
        try:
            certificate = (self._path / _CERTIFICATE).read_bytes()
            key = (self._path / _KEY).read_bytes()
            authority = self._path / _CA
            ca = authority.read_bytes() if exists(authority) else b""
        except OSError as error:
            message = (
                f"the certificate directory {self._path} must hold readable tls.crt and tls.key: "
                f"{self._describe(error)}"
            )
            raise ConfigurationError(message) from None
        try:
            identity = _read_identity(certificate, key, ca)
        except ValueError as error:
            raise ConfigurationError(
                f"in the certificate directory {self._path}, {error}"
            ) from None
        self._warn(identity.pair.certificate_pem, identity.ca_pem)
        return identity

    def _describe(self, error: OSError) -> str:
        if isinstance(error, NotADirectoryError):
            return "it is a file, so name its folder"
        if isinstance(error, FileNotFoundError) and is_dir(self._path, if_unknown=False):
            held = [each.name for each in glob(self._path, "[!.]*", skip_forbidden=True)]
            return f"it holds {', '.join(held[:8]) or 'nothing'}"
        return f"{error.filename}: {error.strerror}"

    def _warn(self, pem: str, ca_pem: str) -> None:
        file = self._path / _CERTIFICATE
        names = hosts_of(pem)
        if self._clock:
            ends_at = expiry_of(pem, ca_pem).ends_at
            if ends_at < self._clock.now():
                day = datetime.fromtimestamp(ends_at, UTC).date()
                _log.warning("%s expired on %s: renew it", file, day)
        missing = [host for host in self._hosts if not {host, _wildcard(host)} & names]
        if missing:
            _log.warning("%s lacks %s: reissue it with these names", file, ", ".join(missing))


def _wildcard(host: str) -> str:
    return f"*.{host.partition('.')[2]}"


class SharedSecret:
    """A serving certificate in a Secret, which the first worker replica creates and all share."""

    def __init__(self, kube: Kube, namespace: str, name: str, hosts: Sequence[str]) -> None:
        self._kube = kube
        self._namespace = namespace
        self._name = name
        self._hosts = hosts

    def read(self) -> ServingIdentity:
        """Read the Secret; create it if missing, and reissue it if it lacks a host name."""
        for _ in range(_ATTEMPTS):
            secret = get_or_none(self._kube, SECRETS, self._name, self._namespace)
            try:
                if secret is None:
                    return self._create()
                return self._ensure_hosts(secret)
            except AlreadyExistsError, ConflictError:
                continue  # another replica wrote first: read its certificate
        message = f"the Secret {self._name} changes faster than it can be read"
        raise ConfigurationError(message)

    def _create(self) -> ServingIdentity:
        issued = generate_identity(self._hosts)
        self._kube.create(SECRETS, self._encode(issued), self._namespace)
        return issued

    def _ensure_hosts(self, secret: Mapping[str, Any]) -> ServingIdentity:
        """Return the Secret's certificate, reissued if it is ours and lacks a host name."""
        current = self._decode(secret)
        pem = current.pair.certificate_pem
        try:
            names = hosts_of(pem)
            issuer = issuer_of(pem)
        except ValueError as error:
            raise self._unusable(f"{_CERTIFICATE}: {error}") from None
        missing = [host for host in self._hosts if host not in names]
        if not missing:
            return current
        if issuer != _AUTHORITY:
            _log.warning(
                "the certificate in the Secret %s is not the worker's own and lacks %s: "
                "reissue it with these names",
                self._name,
                ", ".join(missing),
            )
            return current
        issued = generate_identity([*self._hosts, *sorted(names.difference(self._hosts))])
        before = current.ca_pem.partition(_END)[0] + _END
        issued = ServingIdentity(issued.pair, issued.ca_pem + before)
        try:
            # Keeps type and labels; the resourceVersion detects a concurrent replica.
            self._kube.update(SECRETS, {**secret, "data": self._encode(issued)["data"]})
        except ForbiddenError, InvalidError:  # a missing right, or an immutable Secret
            _log.warning(
                "the Secret %s cannot be updated, and its certificate lacks %s: let the worker "
                "update it, or delete the Secret",
                self._name,
                ", ".join(missing),
            )
            return current
        _log.info("reissued the certificate in the Secret %s for %s", self._name, missing)
        return issued

    def _encode(self, identity: ServingIdentity) -> dict[str, Any]:
        texts = {
            _CERTIFICATE: identity.pair.certificate_pem,
            _KEY: identity.pair.key_pem,
            _CA: identity.ca_pem,
        }
        return {
            **SECRETS.type_meta,
            "metadata": {"name": self._name, "namespace": self._namespace},
            "type": "kubernetes.io/tls",
            "data": {key: base64.b64encode(text.encode()).decode() for key, text in texts.items()},
        }

    def _decode(self, secret: Mapping[str, Any]) -> ServingIdentity:
        data = secret.get("data") or {}
        try:
            files = (base64.b64decode(data[key], validate=True) for key in _FILES)
            return _read_identity(*files)
        except KeyError as error:
            raise self._unusable(f"{error.args[0]} is missing") from None
        except (TypeError, ValueError) as error:
            raise self._unusable(str(error)) from None

    def _unusable(self, why: str) -> ConfigurationError:
        return ConfigurationError(
            f"the Secret {self._name} holds no certificate that can be served ({why}); delete it, "
            "and the worker makes one"
        )


class InMemory:
    """A certificate that exists only in this process."""

    def __init__(self, hosts: Sequence[str]) -> None:
        self._identity = generate_identity(hosts)

    def read(self) -> ServingIdentity:
        """Return the certificate."""
        return self._identity


def generate_identity(hosts: Sequence[str]) -> ServingIdentity:
    """Generate a CA and a certificate for these hosts."""
    authority = Authority(_AUTHORITY)
    return ServingIdentity(authority.issue(hosts[0][:64], hosts), authority.certificate_pem)


def _read_identity(certificate: bytes, key: bytes, ca: bytes) -> ServingIdentity:
    """Parse the contents of `tls.crt`, `tls.key` and `ca.crt`, and check that they belong together.

    Raises:
        ValueError: the text begins with the name of the file at fault.
    """
    pair = read_pair(certificate, key, (_CERTIFICATE, _KEY))
    if not ca.strip():
        return ServingIdentity(pair, pair.certificate_pem)
    try:
        ca_pem = "".join(read_certificates(ca))
    except ValueError as error:
        raise ValueError(f"{_CA} {error}") from None
    if not is_trusted_by(pair.certificate_pem, ca_pem):
        raise ValueError(
            f"{_CA} did not sign {_CERTIFICATE}: put the issuing CA there, and any intermediate "
            f"certificates into {_CERTIFICATE}"
        )
    return ServingIdentity(pair, ca_pem)


def bundle_with(bundle: str, ca_pem: str) -> str:
    """Return a `caBundle` with these CA certificates (PEM) added, unchanged if it has them.

    Recent CAs are kept, because other replicas may still serve their old certificates.
    """
    current = _certificates(base64.b64decode(bundle).decode("ascii", "replace"))
    ours = _certificates(ca_pem)
    if ours and set(ours) <= set(current):
        return bundle
    before = [each for each in current if each not in ours][:_OLD_CAS_KEPT]
    return base64.b64encode("".join([ca_pem, *before]).encode()).decode()


def _certificates(pem: str) -> list[str]:
    return [f"{found}\n" for found in _PEM.findall(pem)]


class ServingCertificate:
    """A server's certificate, kept up to date by `refresh`.

    Args:
        source: where it comes from.
        clock: to notice that it expires.
        trust: publishes a CA (PEM) to clients before its certificate is served; must be idempotent.
        client_ca: the CA (PEM) for client certificates, None to request none.

    Raises:
        ConfigurationError: the source has none that could be used.
        KubeError: the certificate cannot be read, or its CA cannot be published.
    """

    def __init__(
        self,
        source: CertificateSource,
        clock: Clock,
        trust: Callable[[str], None] = lambda _: None,
        client_ca: str | None = None,
    ) -> None:
        self._source = source
        self._clock = clock
        self._trust = trust
        self._identity = source.read()
        self._trusted = self._identity
        self._client_ca = client_ca
        try:
            self._context = server_context(self._identity.pair, client_ca)
        except (ssl.SSLError, ValueError) as error:
            raise ConfigurationError(f"OpenSSL refuses {_CERTIFICATE} or {_KEY}: {error}") from None
        trust(self._identity.ca_pem)

    def context(self, _server_name: str | None = None) -> ssl.SSLContext:
        """Return the TLS context for a new connection, which is the same for every name."""
        return self._context

    @property
    def ca_pem(self) -> str:
        """The CA certificates that clients verify the server by."""
        return self._identity.ca_pem

    @property
    def seconds_left(self) -> float:
        """The time until the served certificate or one of its issuers expires; negative after."""
        return self._expiry().ends_at - self._clock.now()

    @property
    def needs_renewal(self) -> bool:
        """Whether the served certificate expires soon, or has expired."""
        return self._clock.now() > self._expiry().overdue_at

    def _expiry(self) -> Expiry:
        identity = self._identity
        return expiry_of(identity.pair.certificate_pem, identity.ca_pem)

    def refresh(self) -> None:
        """Reload the certificate; keep the current one if the new one is unusable."""
        try:
            identity = self._source.read()
            if identity == self._identity:
                self._trusted = identity
                return
            context = server_context(identity.pair, self._client_ca)
            self._trust(identity.ca_pem)
            before = self._trusted
            self._trusted = identity
            if identity != before and self.seconds_left > 0:
                _log.info("a replaced certificate is trusted, and served from the next refresh on")
                return
        except (DeliveryError, ssl.SSLError, OSError, ValueError) as error:
            detail = error.detail if isinstance(error, DeliveryError) else ""
            _log.warning(
                "reloading the certificate failed, so the current one stays in use: %s %s",
                error,
                detail,
            )
            return
        self._context = context
        self._identity = identity
        _log.info("the replaced certificate is in service")
