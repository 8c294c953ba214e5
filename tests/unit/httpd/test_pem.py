"""CA bundles and keys in the common file formats."""

import base64
import gzip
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
    "windows line ends": lambda pem: pem.replace("\n", "\r\n").encode(),
    "old mac line ends": lambda pem: (COMMENT + pem).replace("\n", "\r").encode(),
    "no line end": lambda pem: pem.rstrip().encode(),
    "indented": lambda pem: pem.replace("\n", "\n    ").encode(),
    "one line": lambda pem: pem.replace("\n", " ").encode(),
    "key before": lambda pem: (KEY + pem).encode(),
    "key after": lambda pem: (pem + KEY).encode(),
    "openssl text": lambda pem: ("Certificate:\n    Data: Issuer: CN=F\\C3\\B6\n" + pem).encode(),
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
    assert read_certificates(DER) == (ONE,)


@pytest.mark.parametrize("content", [DER, FORMS["comment in latin-1"](ONE)], ids=["DER", "PEM"])
def test_the_binary_data_of_a_config_map_is_read(content: bytes) -> None:
    assert read_certificates(base64.b64encode(content).decode()) == (ONE,)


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
        (KEY, "holds no certificate: it must be PEM"),
        (ONE.replace(" CERTIFICATE", " CERTIFICATE REQUEST"), "holds no certificate"),
        (ONE + TWO[:300], "damaged, number 2 of 2"),
        (ONE.replace("M", "N", 1) + TWO, "damaged, number 1 of 2"),
        (ONE[:200] + "\N{LATIN SMALL LETTER E WITH ACUTE}" + ONE[200:], "damaged, number 1 of 1"),
        (DER[:-1], "holds no certificate"),
        (DER + ssl.PEM_cert_to_DER_cert(TWO), "holds no certificate"),
        (ONE.encode("utf-16"), "it is not UTF-8"),
        (ONE + TWO.replace(" CERTIFICATE", " TRUSTED CERTIFICATE"), "not plain PEM in UTF-8"),
        (ONE.encode() + TWO.encode("utf-16"), "not plain PEM in UTF-8"),
        (b"0\x82", "holds no certificate"),
        (b"\xfe\xed\xfe\xed" + DER, "it is a Java keystore"),
        ("<!DOCTYPE html><title>Sign in</title>", "it is a web page"),
    ],
    ids=lambda value: value[:24] if isinstance(value, str) and "BEGIN" not in value else "",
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


@pytest.mark.parametrize("form", ["comment in latin-1", "byte order mark", "windows line ends"])
def test_a_key_is_read_as_editors_save_it(form: str) -> None:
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
        (pkcs12(BestAvailableEncryption(b"word")), "PKCS#12 without a password"),
        (ONE, "holds no private key"),
        (KEY.replace("PRIVATE", "OPENSSH PRIVATE"), "holds no private key"),
        (KEY[:100], "holds no private key"),
        (KEY.encode("utf-16"), "it is not UTF-8"),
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
