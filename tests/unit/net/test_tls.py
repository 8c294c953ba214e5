"""Which certificates are accepted, and the message for each kind of rejection."""

import ipaddress
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.httpd.certificates import KeyPair, server_context
from gpustack_delivery.kube.client import connect
from gpustack_delivery.net.http import Http, TransportError
from tests.unit.origin import Origin


@dataclass
class Signed:
    """A certificate with minimal extensions, and its key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self) -> str:
        """The certificate as PEM."""
        return self.certificate.public_bytes(Encoding.PEM).decode()

    @property
    def pair(self) -> KeyPair:
        """Certificate and key as PEM."""
        key = self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return KeyPair(self.pem, key.decode())


def sign(
    name: str,
    issuer: Signed | None = None,
    *,
    address: str = "",
    years: tuple[int, int] = (2020, 2099),
) -> Signed:
    """Return a server certificate for the IP `address`, or a CA certificate if there is none."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.certificate.subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime(years[0], 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(years[1], 1, 1, tzinfo=UTC))
        .add_extension(x509.BasicConstraints(ca=not address, path_length=None), critical=True)
    )
    if address:
        names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))])
        builder = builder.add_extension(names, critical=False)
    signing_key = issuer.key if issuer else key
    return Signed(builder.sign(signing_key, hashes.SHA256()), key)


ROOT = sign("root")
ISSUING = sign("issuing", ROOT)
HERE = "127.0.0.1"


def request_hub(url: str, bundle: str, _tmp: Path) -> None:
    """Send a request with the hub client."""
    http = Http(ca_pem=bundle, environment={})
    try:
        assert http.call("GET", url).status == 200
    finally:
        http.close()


def request_cluster(url: str, bundle: str, tmp: Path) -> None:
    """Send a request with the Kubernetes client."""
    (tmp / "ca.crt").write_text(bundle)
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c"}}],
        "clusters": [{"name": "c", "cluster": {"server": url, "certificate-authority": "ca.crt"}}],
    }
    (tmp / "config").write_text(yaml.safe_dump(config))
    kube = connect(str(tmp / "config"))
    try:
        kube.get_raw("/version", timeout_seconds=30)
    finally:
        kube.close()


@pytest.fixture(params=[request_hub, request_cluster], ids=["hub", "cluster"])
def send_request(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[Signed, str], None]:
    """Return a function that serves a certificate and sends a request that trusts a CA bundle."""

    def send(certificate: Signed, bundle: str) -> None:
        tls = server_context(certificate.pair)
        with Origin(lambda _, wire: wire.respond(200, b"{}"), tls=tls) as origin:
            request.param(origin.url, bundle, tmp_path)

    return send


@pytest.mark.parametrize(("issuer", "bundle"), [(ROOT, ROOT), (ISSUING, ISSUING)])
def test_nonconforming_and_intermediate_cas_are_accepted(
    send_request: Callable[[Signed, str], None], issuer: Signed, bundle: Signed
) -> None:
    """A CA needs no key identifier, no key usage and no root in the bundle."""
    send_request(sign("server", issuer, address=HERE), bundle.pem)


@pytest.mark.parametrize(
    ("certificate", "words"),
    [
        (sign("s", ROOT, address=HERE, years=(2020, 2021)), "a certificate that has expired"),
        (sign("s", ROOT, address=HERE, years=(2090, 2099)), "a certificate that is not valid yet"),
        (sign("s", ROOT, address="127.0.0.9"), "a certificate for another address"),
        (sign("s", sign("other"), address=HERE), "a certificate of an unknown authority"),
        (sign("s", sign("root"), address=HERE), "a certificate of an unknown authority"),
        (sign("s", address=HERE), "a certificate of an unknown authority"),
    ],
    ids=["expired", "not yet", "another", "unknown", "same name", "its own"],
)
def test_each_rejection_has_its_own_message(
    send_request: Callable[[Signed, str], None], certificate: Signed, words: str
) -> None:
    with pytest.raises((TransportError, UnreachableError), match=words):
        send_request(certificate, ROOT.pem)
