"""CA bundles and keys in the common file formats."""

import base64
import gzip
import json
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import cast

import certifi
import pytest
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    KeySerializationEncryption,
    NoEncryption,
    PrivateFormat,
)
from cryptography.hazmat.primitives.serialization.pkcs7 import serialize_certificates
from cryptography.hazmat.primitives.serialization.pkcs12 import serialize_key_and_certificates
from cryptography.x509 import load_pem_x509_certificate

from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.httpd.certificates import Authority, server_context
from gpustack_delivery.httpd.pem import key_pem, read_certificates, read_key
from gpustack_delivery.net.http import Http

ONE = Authority("F\N{LATIN SMALL LETTER O WITH DIAERESIS}retag Root").certificate_pem
TWO = Authority("Second").certificate_pem
KEY = Authority("Third").issue("host", ["host"]).key_pem
DER = ssl.PEM_cert_to_DER_cert(ONE)
BOM = "\ufeff"
COMMENT = "# F\N{LATIN SMALL LETTER O WITH DIAERESIS}retag \N{CYRILLIC CAPITAL LETTER YA}\n"

FORMS: dict[str, Callable[[str], bytes]] = {
    "plain": str.encode,
    "comment in another script": lambda pem: (COMMENT + pem + COMMENT).encode(),
    "comment in latin-1": lambda pem: b"# F\xf6retag\n" + pem.encode(),
    "comment that shows the marks": lambda pem: f"# from {ONE[:27]} to the end\n{pem}".encode(),
    "a certificate commented out": lambda pem: (
        f"# {ONE[:-1]}".replace("\n", "\n# ").encode() + b"\n" + pem.encode()
    ),
    "byte order mark": lambda pem: (BOM + pem).encode(),
    "joined files with a mark each": lambda pem: (BOM + KEY + BOM + pem).encode(),
    "utf-16": lambda pem: (COMMENT + pem).encode("utf-16"),
    "utf-16 big-endian": lambda pem: (BOM + pem).encode("utf-16-be"),
    "utf-16 without a mark": lambda pem: pem.encode("utf-16-le"),
    "windows line ends": lambda pem: pem.replace("\n", "\r\n").encode(),
    "old mac line ends": lambda pem: (COMMENT + pem).replace("\n", "\r").encode(),
    "no line end": lambda pem: pem.rstrip().encode(),
    "indented": lambda pem: pem.replace("\n", "\n    ").encode(),
    "escaped line ends": lambda pem: json.dumps(pem).encode(),
    "one line": lambda pem: pem.replace("\n", " ").encode(),
    "key before": lambda pem: (KEY + pem).encode(),
    "key after": lambda pem: (pem + KEY).encode(),
    "openssl text": lambda pem: ("Certificate:\n    Data: Issuer: CN=F\\C3\\B6\n" + pem).encode(),
    "old label": lambda pem: pem.replace(" CERTIFICATE", " X509 CERTIFICATE").encode(),
    "base64 of it": lambda pem: base64.encodebytes(pem.encode()),
    "base64 of utf-16": lambda pem: base64.b64encode(pem.encode("utf-16")),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("pem", [ONE, ONE + TWO], ids=["one", "two"])
def test_text_formats_are_read(form: str, pem: str) -> None:
    found = read_certificates(FORMS[form](pem))
    if TWO in pem:
        assert found == (ONE, TWO)
    else:
        assert found == (ONE,)
    ssl.create_default_context(cadata="".join(found))


def test_der_is_read() -> None:
    both = DER + ssl.PEM_cert_to_DER_cert(TWO)
    assert read_certificates(DER) == (ONE,)
    assert read_certificates(both) == (ONE, TWO)
    assert read_certificates(base64.b64encode(both).decode()) == (ONE, TWO)


@pytest.mark.parametrize("encoding", [Encoding.DER, Encoding.PEM])
def test_pkcs7_is_read(encoding: Encoding) -> None:
    """Windows exports chains as PKCS#7, which some tools label CERTIFICATE."""
    chain = serialize_certificates(
        [load_pem_x509_certificate(p.encode()) for p in (ONE, TWO)], encoding
    )
    assert set(read_certificates(chain)) == {ONE, TWO}
    assert set(read_certificates(chain.replace(b"PKCS7", b"CERTIFICATE"))) == {ONE, TWO}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("", "holds no certificate"),
        ("not a certificate", "holds no certificate"),
        (KEY, "holds PRIVATE KEY but no certificate"),
        (ONE.replace(" CERTIFICATE", " CERTIFICATE REQUEST"), "holds CERTIFICATE REQUEST but no"),
        (ONE + TWO[:300], "damaged, number 2 of 2"),
        (ONE.replace("M", "N", 1) + TWO, "damaged, number 1 of 2"),
        (ONE[:200] + "\N{LATIN SMALL LETTER E WITH ACUTE}" + ONE[200:], "damaged, number 1 of 1"),
        (DER[:-1], "holds no certificate"),
        (b"0\x82", "holds no certificate"),
        (b"\xfe\xed\xfe\xed" + DER, "it is a Java keystore"),
        ("<!DOCTYPE html><title>Sign in</title>", "it is a web page"),
    ],
)
def test_invalid_bundles_are_explained(source: str | bytes, expected: str) -> None:
    with pytest.raises(ValueError, match=expected):
        read_certificates(source)


def test_server_and_client_contexts_use_the_parser() -> None:
    bundle = BOM + COMMENT + ONE
    server_context(Authority("Fourth").issue("host", ["host"]), client_ca=bundle)
    Http(ca_pem=bundle, environment={}).close()
    with pytest.raises(ConfigurationError, match=r"ca\.crt.* damaged, number 1 of 1"):
        Http(ca_pem=COMMENT + ONE[:200], environment={})


@pytest.mark.parametrize("form", [form for form in FORMS if "key" not in form])
def test_keys_are_read_in_the_same_formats_as_certificates(form: str) -> None:
    assert key_pem(read_key(FORMS[form](ONE + KEY))) == KEY


def test_binary_keys_and_containers_are_read() -> None:
    key = read_key(KEY)
    for encoding in (Encoding.DER, Encoding.PEM):
        old = key.private_bytes(encoding, PrivateFormat.TraditionalOpenSSL, NoEncryption())
        assert key_pem(read_key(old)) == KEY
    assert key_pem(read_key(pkcs12(NoEncryption()))) == KEY
    assert read_certificates(pkcs12(NoEncryption())) == (ONE,)


def pkcs12(encryption: KeySerializationEncryption) -> bytes:
    """Return a PKCS#12 file with the test's private key and one CA certificate."""
    key = cast("EllipticCurvePrivateKey", read_key(KEY))
    authorities = [load_pem_x509_certificate(ONE.encode())]
    return serialize_key_and_certificates(b"", key, None, authorities, encryption)


def encrypted(encoding: Encoding, form: PrivateFormat) -> bytes:
    """Return the test's private key, encrypted with a passphrase."""
    return read_key(KEY).private_bytes(encoding, form, BestAvailableEncryption(b"word"))


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (encrypted(Encoding.PEM, PrivateFormat.PKCS8), "protected by a passphrase"),
        (encrypted(Encoding.DER, PrivateFormat.PKCS8), "protected by a passphrase"),
        (encrypted(Encoding.PEM, PrivateFormat.TraditionalOpenSSL), "protected by a passphrase"),
        (pkcs12(BestAvailableEncryption(b"word")), "PKCS#12 with a password"),
        (ONE, "holds CERTIFICATE but no private key"),
        (KEY.replace("PRIVATE", "OPENSSH PRIVATE"), "holds OPENSSH PRIVATE KEY but no"),
        (KEY[:100], "damaged"),
        (gzip.compress(KEY.encode()), "it is packed with gzip"),
        ("", "holds no private key"),
    ],
    ids=lambda value: value[:24] if isinstance(value, str) and "BEGIN" not in value else "",
)
def test_unusable_keys_are_explained(source: str | bytes, expected: str) -> None:
    """`read_key` says why it rejects a private key, such as a passphrase or truncation.

    An encrypted key must not reach OpenSSL, which would prompt for its passphrase.
    """
    with pytest.raises(ValueError, match=expected):
        read_key(source)


def test_the_public_roots_are_read() -> None:
    """All of certifi's CAs are parsed, even those with the deprecated serial number 0."""
    bundle = Path(certifi.where()).read_bytes()
    assert len(read_certificates(bundle)) == bundle.count(b"BEGIN CERTIFICATE")
