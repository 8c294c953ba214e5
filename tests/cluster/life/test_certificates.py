"""Expiry of a user-provided worker certificate."""

import base64
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from emulator.clock import SystemClock
from tests.cluster import side_effects
from tests.cluster.cluster import NAMESPACE, RELEASE, Cluster, install, resolved
from tests.cluster.config import ProgramFailed
from tests.cluster.conftest import ROOT, images
from tests.cluster.waiting import eventually

_SECRET: Final = "own-certificate"
_WORKER: Final = f"deployment/{RELEASE}-worker"
_NUMBERS: Final = count(1)


def _store(cluster: Cluster, valid_days: int) -> None:
    """Write the worker's TLS Secret with a certificate that expires `valid_days` from now."""
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.fromtimestamp(SystemClock().now(), UTC)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "forgotten")])
    hosts = [f"{RELEASE}-{part}.{NAMESPACE}.svc" for part in ("worker", "public-api")]
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(days=10))
        .not_valid_after(now + timedelta(days=valid_days))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName(map(x509.DNSName, hosts)), critical=False)
        .sign(key, hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
    )
    form = (serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    private = key.private_bytes(serialization.Encoding.PEM, *form)
    files = {"tls.crt": certificate, "tls.key": private, "ca.crt": certificate}
    data = {file: base64.b64encode(content).decode() for file, content in files.items()}
    metadata = {"name": _SECRET, "namespace": NAMESPACE}
    kind = {"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls"}
    cluster.apply({**kind, "metadata": metadata, "data": data})


def _create_error(cluster: Cluster, namespace: str) -> str:
    """Create an artifact and return the error, or "" on success."""
    try:
        resolved(cluster, namespace, f"model-{next(_NUMBERS)}", "demo/model")
    except ProgramFailed as error:
        return str(error)
    return ""


def test_an_expired_certificate_blocks_only_artifact_writes_until_it_is_renewed(
    cluster: Cluster,
) -> None:
    namespace = cluster.namespace("written")
    _store(cluster, valid_days=1)
    install(cluster, ROOT, images(cluster.config), [f"worker.certificateSecret={_SECRET}"])
    assert not _create_error(cluster, namespace)
    try:
        _store(cluster, valid_days=-1)
        # The API server checks the certificate only on new connections.
        cluster.kubectl("rollout", "restart", _WORKER, "-n", NAMESPACE)
        cluster.kubectl("rollout", "status", _WORKER, "-n", NAMESPACE, "--timeout=10m")
        assert "certificate has expired" in eventually(
            lambda: _create_error(cluster, namespace), "a write is refused"
        )
        side_effects.check_all(cluster)
        _store(cluster, valid_days=1)
        eventually(lambda: not _create_error(cluster, namespace), "writes succeed again")
    finally:
        install(cluster, ROOT, images(cluster.config))
