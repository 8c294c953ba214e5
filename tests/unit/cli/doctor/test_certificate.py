"""`doctor` warns before the certificate in the chart value `worker.certificateSecret` expires."""

from base64 import b64encode
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from conformance.embedded import Embedded
from emulator import Cluster
from emulator.clock import SystemClock
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.installed.installation import NAMESPACE

KEY = ec.generate_private_key(ec.SECP256R1())
SOON = "warning: the certificate chain in the Secret own expires at "


def issue(name: str, days_left: float, days_old: float = 90) -> bytes:
    """Return a certificate whose issuer is named `ca`."""
    subject, issuer = (x509.Name.from_rfc4514_string(f"CN={one}") for one in (name, "ca"))
    now = datetime.fromtimestamp(SystemClock().now(), UTC)
    dates = now - timedelta(days_old), now + timedelta(days_left)
    builder = x509.CertificateBuilder(issuer, subject, KEY.public_key(), 1, *dates)
    return builder.sign(KEY, hashes.SHA256()).public_bytes(Encoding.PEM)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        Embedded(cluster, values={"worker": {"certificateSecret": "own"}}).install()
        yield cluster


@pytest.mark.parametrize(
    ("served", "bundle", "expected"),
    [
        (issue("web", 60), issue("ca", 999) + issue("ca", -1) + issue("other", -1), ""),
        (issue("web", 5), b"", SOON),
        (issue("web", 60), issue("ca", 5), SOON),
        (issue("web", -1), b"", "the certificate chain in the Secret own expired at "),
        (issue("web", 3, days_old=4), b"", ""),
        (issue("web", 1, days_old=6), b"", SOON),
        (issue("web", 3, days_old=1), issue("ca", 10), SOON),
        (issue("web", 60) + issue("ca", -1), issue("ca", 999), ""),
        (issue("web", 60) + issue("ca", -1), b"", ""),
        (issue("web", 60) + issue("ca", 999), issue("ca", 5), SOON),
        (b"text", b"", "a certificate in the Secret own cannot be read"),
    ],
    ids=[
        *("valid", "soon", "its CA", "expired", "not due", "overdue", "a later CA"),
        *("an old CA in the chain", "and no bundle", "a new CA only in the chain", "no PEM"),
    ],
)
def test_the_finding_depends_on_the_certificates_expiry(cluster, capsys, served, bundle, expected):
    data = {"tls.crt": b64encode(served).decode(), "ca.crt": b64encode(bundle).decode()}
    metadata = {"name": "own", "namespace": NAMESPACE}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}
    cluster.client.create(secret)
    found = run_doctor(cluster, capsys)["certificate"]
    assert found.startswith(expected)
    assert bool(found) == bool(expected)


def test_a_missing_secret_is_reported(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_doctor(cluster, capsys)["certificate"].startswith("the Secret own does not exist")
