"""Certificates for loopback and cluster-internal servers, made in memory.

Keys are kept as PEM text in memory. OpenSSL loads a key only from a file, so `server_context`
gives it one that exists only in memory. A server therefore starts even while every disk is full.

The validity period is fixed, from 2020 to 2099.
"""

import ctypes
import ipaddress
import os
import ssl
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from gpustack_delivery.httpd.pem import key_pem, read_certificates, read_key

_MFD_CLOEXEC = 0x1
_WARNING_SECONDS = 14 * 86400.0
_NOT_BEFORE = datetime(2020, 1, 1, tzinfo=UTC)
_NOT_AFTER = datetime(2099, 12, 31, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate and its private key, both as PEM. The `repr` omits the key."""

    certificate_pem: str
    key_pem: str = field(repr=False)


class Authority:
    """A certificate authority with a key of its own."""

    def __init__(self, common_name: str) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _name(common_name)
        usage = x509.KeyUsage(
            digital_signature=True,
            key_cert_sign=True,
            crl_sign=True,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            encipher_only=False,
            decipher_only=False,
        )
        builder = (
            _builder(self._name, self._name, self._key)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(usage, critical=True)
        )
        self._certificate = builder.sign(self._key, hashes.SHA256())

    @property
    def certificate_pem(self) -> str:
        """The CA certificate, for clients to trust."""
        return self._certificate.public_bytes(serialization.Encoding.PEM).decode()

    def issue(self, common_name: str, hosts: Sequence[str]) -> KeyPair:
        """Issue a server's certificate.

        Args:
            common_name: the subject's name, at most 64 characters.
            hosts: DNS names and IP addresses of the server.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        subject = _name(common_name)
        authority = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        builder = (
            _builder(subject, self._name, key)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(authority, critical=False)
        )
        return _key_pair(_for_server(builder, hosts).sign(self._key, hashes.SHA256()), key)


def self_signed(hosts: Sequence[str]) -> KeyPair:
    """Return a self-signed server certificate.

    Args:
        hosts: DNS names and IP addresses; the first is also the common name.

    Raises:
        ValueError: no host is given.
    """
    if not hosts:
        raise ValueError("a server certificate names at least one host")
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(hosts[0][:64])
    builder = _builder(name, name, key).add_extension(
        x509.BasicConstraints(ca=True, path_length=0), critical=True
    )
    return _key_pair(_for_server(builder, hosts).sign(key, hashes.SHA256()), key)


def read_pair(certificates: bytes, key: bytes, names: tuple[str, str]) -> KeyPair:
    """Read a certificate chain and its key, and put the chain in the order that TLS needs.

    Args:
        names: the names of the two files, for error messages.

    Raises:
        ValueError: a file is unusable; the message begins with its name.
    """
    blamed = names[0]
    try:
        pems = dict.fromkeys(read_certificates(certificates))
        unordered = [x509.load_pem_x509_certificate(pem.encode()) for pem in pems]
        blamed = names[1]
        private = read_key(key)
    except ValueError as error:
        raise ValueError(f"{blamed} {error}") from None
    chain = [each for each in unordered if each.public_key() == private.public_key()][:1]
    if not chain:
        raise ValueError(
            f"{names[0]} and {names[1]} cannot be used together: the key is another certificate's"
        )
    unordered.remove(chain[0])
    while issuers := [each for each in unordered if each.subject == chain[-1].issuer]:
        unordered.remove(issuers[0])
        chain.append(issuers[0])
    text = b"".join(each.public_bytes(serialization.Encoding.PEM) for each in chain + unordered)
    return KeyPair(text.decode(), key_pem(private))


def is_trusted_by(chain_pem: str, ca_pem: str) -> bool:
    """Return whether a bundle holds a certificate of a chain, or the issuer of one."""
    chain = x509.load_pem_x509_certificates(chain_pem.encode())
    for pem in read_certificates(ca_pem):
        try:
            authority = x509.load_pem_x509_certificate(pem.encode())
        except ValueError, x509.InvalidVersion:
            return True  # only OpenSSL can parse it, so leave the decision to the clients
        if any(each == authority or _is_issued_by(each, authority) for each in chain):
            return True
    return False


def _is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    if certificate.issuer != authority.subject:
        return False
    try:
        certificate.verify_directly_issued_by(authority)
    except InvalidSignature:
        return False
    except ValueError, TypeError, UnsupportedAlgorithm:
        pass  # the algorithm cannot be checked here, so the matching name must suffice
    return True


@dataclass(frozen=True, slots=True)
class Expiry:
    """When a certificate chain expires and is overdue for renewal, in seconds since the epoch.

    Attributes:
        ends_at: when the first of them expires.
        overdue_at: when the first of them should have been renewed. The worker's alert and `doctor`
            both warn from then on.
    """

    ends_at: float
    overdue_at: float


def expiry_of(chain_pem: str, ca_pem: str | None = None) -> Expiry:
    """Return the earliest expiry on the path from a chain's first certificate to a trusted one.

    Clients ignore the other certificates. Without `ca_pem`, the chain itself is trusted.
    """
    chain = x509.load_pem_x509_certificates(chain_pem.encode())
    bundle = []
    for pem in read_certificates(ca_pem or chain_pem):
        with suppress(ValueError, x509.InvalidVersion):  # only OpenSSL can parse it
            bundle.append(x509.load_pem_x509_certificate(pem.encode()))
    needed = chain[:1]
    while needed[-1] not in bundle:
        issuers = [one for one in (*bundle, *chain) if _is_issued_by(needed[-1], one)]
        issuers = [one for one in issuers if one not in needed]
        if not issuers:
            break
        # A file may hold a renewed CA beside the old one, and either suffices.
        needed.append(max(issuers, key=lambda one: (one in bundle, one.not_valid_after_utc)))
    ends_at = min(one.not_valid_after_utc for one in needed).timestamp()
    return Expiry(ends_at, min(map(_overdue_at, needed)))


def _overdue_at(certificate: x509.Certificate) -> float:
    begins = certificate.not_valid_before_utc.timestamp()
    ends = certificate.not_valid_after_utc.timestamp()
    # By default, cert-manager renews a certificate when a third of its life is left.
    return ends - min(_WARNING_SECONDS, (ends - begins) / 4)


def hosts_of(certificate_pem: str) -> frozenset[str]:
    """Return the DNS names and IP addresses that a server's certificate is for.

    Raises:
        ValueError: it is not a PEM certificate.
    """
    certificate = x509.load_pem_x509_certificate(certificate_pem.encode())
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return frozenset()
    names = found.value.get_values_for_type(x509.DNSName)
    addresses = found.value.get_values_for_type(x509.IPAddress)
    return frozenset([*names, *map(str, addresses)])


def issuer_of(certificate_pem: str) -> str | None:
    """Return the common name of a certificate's issuer, or None.

    Raises:
        ValueError: it is not a PEM certificate.
    """
    issuer = x509.load_pem_x509_certificate(certificate_pem.encode()).issuer
    named = issuer.get_attributes_for_oid(NameOID.COMMON_NAME)
    if not named:
        return None
    return str(named[0].value)


def server_context(pair: KeyPair, client_ca: str | None = None) -> ssl.SSLContext:
    """Return a server's TLS context: TLS 1.2 or later, HTTP/1.1 only.

    Args:
        pair: certificate and key.
        client_ca: the CAs of client certificates. If given, a client may present a certificate,
            which is then verified.

    Raises:
        ValueError: `client_ca` holds no certificate, or a damaged one.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])
    with _private_file(f"{pair.certificate_pem}\n{pair.key_pem}") as path:
        context.load_cert_chain(path)
    if client_ca is not None:
        context.load_verify_locations(cadata="".join(read_certificates(client_ca)))
        context.verify_mode = ssl.CERT_OPTIONAL
    return context


def _memory_file() -> int:
    """Return the descriptor of a new file in memory; conda's Python lacks `os.memfd_create`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"gpustack-tls", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "no file can be created in memory")
    return descriptor


@contextmanager
def _private_file(text: str) -> Iterator[str]:
    """Yield the path of a private temporary file that holds `text`, in memory if possible."""
    with ExitStack() as stack:
        try:
            descriptor = _memory_file()
            stack.callback(os.close, descriptor)
            path = Path(f"/proc/self/fd/{descriptor}")
            path.write_text(text)
        except AttributeError, OSError:  # not Linux, no /proc, or a security policy forbids it
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="gpustack-tls-"))
            path = Path(folder, "tls.pem")
            path.write_text(text)
        yield str(path)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey
) -> x509.CertificateBuilder:
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_AFTER)
        .add_extension(identifier, critical=False)
    )


def _for_server(builder: x509.CertificateBuilder, hosts: Sequence[str]) -> x509.CertificateBuilder:
    usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
    names = x509.SubjectAlternativeName([_general_name(host) for host in hosts])
    return builder.add_extension(usage, critical=False).add_extension(names, critical=False)


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _key_pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    return KeyPair(certificate.public_bytes(serialization.Encoding.PEM).decode(), key_pem(key))
