"""Throwaway keys and certificates, and signatures by real model-signing, real cosign or by hand."""

import base64
import hashlib
import json
import subprocess
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from cryptography.x509.oid import ExtendedKeyUsageOID

from spec_tests.targets.loopback import free_port
from tests.servers import PASSWORD, environment, write_files

CODE_SIGNING: Final = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CODE_SIGNING])


def policy(*signers: Mapping[str, object], namespaces: Sequence[str] = ("team-a",)) -> str:
    """Return a signature policy Setting that requires one of `signers` in `namespaces`."""
    return json.dumps({"namespaces": namespaces, "signers": signers})


class Key:
    """A signing key pair, with a certificate that is signed by `issuer` or else self-signed."""

    def __init__(
        self,
        name: str,
        issuer: Key | None = None,
        *extensions: x509.ExtensionType,
        curve: type[ec.EllipticCurve] = ec.SECP256R1,
        until: int = 2120,
    ) -> None:
        self.name, self.private = name, ec.generate_private_key(curve())
        self.subject = x509.Name.from_rfc4514_string(f"CN={name},O=Acme")
        issuer, public = issuer or self, self.private.public_key()
        valid = (datetime(1970, 1, 1, tzinfo=UTC), datetime(until, 1, 1, tzinfo=UTC))
        builder = x509.CertificateBuilder(issuer.subject, self.subject, public, 1, *valid)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        self.certificate = builder.sign(issuer.private, hashes.SHA256())
        self.chain: list[x509.Certificate] = [self.certificate, *getattr(issuer, "chain", ())]

    @property
    def signer(self) -> dict[str, str]:
        """Return the signature policy entry that trusts this public key."""
        pem = self.private.public_key().public_bytes(
            Encoding.PEM, PublicFormat.SubjectPublicKeyInfo
        )
        return {"name": self.name, "publicKey": pem.decode()}

    def authority_for(self, name: str) -> dict[str, str]:
        """Return the signature policy entry that trusts this CA's certificates for `name`."""
        pem = self.certificate.public_bytes(Encoding.PEM).decode()
        return {"name": name, "authority": pem, "subject": f"CN={name},O=Acme"}

    def sign(self, files: Mapping[str, bytes], method: str = "files", kind: str = "") -> bytes:
        """Build a `model.sig` for the files in-process, because the real tool starts slowly."""
        resources = [
            {"name": path, "algorithm": "sha256", "digest": hashlib.sha256(data).hexdigest()}
            for path, data in files.items()
        ]
        statement = {
            "predicateType": kind or "https://model_signing/signature/v1.0",
            "predicate": {"serialization": {"method": method}, "resources": resources},
        }
        payload = json.dumps(statement).encode()
        signed = b"DSSEv1 28 application/vnd.in-toto+json %d %b" % (len(payload), payload)
        signature = self.private.sign(signed, ec.ECDSA(hashes.SHA256()))
        chain = [{"rawBytes": _text(one.public_bytes(Encoding.DER))} for one in self.chain]
        envelope = {"payload": _text(payload), "signatures": [{"sig": _text(signature)}]}
        bundle = {
            "verificationMaterial": {"x509CertificateChain": {"certificates": chain}},
            "dsseEnvelope": envelope,
        }
        return json.dumps(bundle).encode()

    def model_signing(self, home: Path, files: Mapping[str, bytes], issuer: Key | None) -> bytes:
        """Return a `model.sig` from the real `model_signing`, with a certificate if `issuer`."""
        write_files(home / "model", files)
        secret = self.private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        (home / "key.pem").write_bytes(secret)
        how = ["key"]
        if issuer is not None:
            (home / "own.pem").write_bytes(self.certificate.public_bytes(Encoding.PEM))
            (home / "ca.pem").write_bytes(issuer.certificate.public_bytes(Encoding.PEM))
            how = ["certificate", "--signing_certificate=own.pem", "--certificate_chain=ca.pem"]
        _run(home, "model_signing", "sign", *how, "--private_key=key.pem", "model")
        return (home / "model.sig").read_bytes()


def offline_cosign(home: Path) -> tuple[str, ...]:
    """Write an empty Sigstore configuration, and return the flags that keep cosign offline."""
    for name, kind in (
        ("config", "signingconfig.v0.2+json"),
        ("root", "trustedroot+json;version=0.1"),
    ):
        (home / name).write_text(json.dumps({"mediaType": f"application/vnd.dev.sigstore.{kind}"}))
    return "--signing-config=config", "--trusted-root=root", "--allow-http-registry"


def cosign(home: Path, reference: str) -> dict[str, str]:
    """Sign an OCI artifact with a new cosign key, and return that key's signature policy entry."""
    offline = offline_cosign(home)
    login = ("--registry-username=team-a", f"--registry-password={PASSWORD}")
    _run(home, "cosign", "generate-key-pair")
    _run(home, "cosign", "sign", "--yes", "--key=cosign.key", *offline, *login, reference)
    return {"name": "cosign", "publicKey": (home / "cosign.pub").read_text()}


def _run(home: Path, *command: str) -> None:
    nowhere = f"http://127.0.0.1:{free_port()}"  # should a later version call a service after all
    variables = environment(home, COSIGN_PASSWORD="", HTTPS_PROXY=nowhere)
    done = subprocess.run(  # noqa: S603 - our own words
        command, cwd=home, env=variables, capture_output=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()
