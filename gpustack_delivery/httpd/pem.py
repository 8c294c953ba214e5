"""Reads certificates in the common file formats and returns plain PEM.

Comments in any script, a byte order mark, UTF-16, Windows line ends, a private key beside the
certificates, DER, PKCS#7, and base64 of any of these are read. OpenSSL and Python's `ssl` refuse
most of them, some with a TypeError, so no bundle reaches them unparsed.
"""

from __future__ import annotations

import base64
import binascii
import re
import ssl
from collections.abc import Iterator
from typing import Final

_COMMENT: Final = re.compile(r"^[\s\ufeff]*#.*", re.MULTILINE)
_CERTIFICATE: Final = re.compile(
    r"-----BEGIN (?:(?:X509 |TRUSTED )?CERTIFICATE|PKCS ?#?7[A-Z ]*|CMS)-----([^-]*)"
)
_PKCS7: Final = bytes.fromhex("2a864886f70d010702")  # the OID of signedData
_LABEL: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----")
# Whitespace, its escaped forms in JSON and environment variables, and zero-width characters.
_SPACE: Final = re.compile(r"\s|\\[nrt]|[\ufeff\u200b]")


def read_certificates(source: str | bytes) -> tuple[str, ...]:
    """Return the certificates of a bundle, each as PEM in ASCII.

    Raises:
        ValueError: there is none, or one is damaged; the text follows the bundle's name.
    """
    data = source.encode("utf-8", "replace") if isinstance(source, str) else source
    found = _of_der(data) or _of_text(data)
    if not found:  # bare base64, as in a Secret's data or in `binaryData`
        unwrapped = _decoded(_text(data))
        found = _of_der(unwrapped) or _of_text(unwrapped)
    if not found:
        others = sorted(set(_LABEL.findall(_text(data))) - {"CERTIFICATE"})
        held = f"{', '.join(others)} but no certificate" if others else "no certificate"
        raise ValueError(f"holds {held}: each begins with -----BEGIN CERTIFICATE-----")
    return tuple(found)


def read_text(data: bytes) -> str:
    """Decode a PEM file, dropping a byte order mark and the NUL bytes of UTF-16."""
    return _text(data).lstrip("\ufeff")


def _text(data: bytes) -> str:
    # PEM is ASCII, so dropping NUL bytes decodes UTF-16 everywhere but in comments.
    return data.replace(b"\0", b"").decode("utf-8", "replace")


def _of_text(data: bytes) -> list[str]:
    bodies = _CERTIFICATE.findall(_COMMENT.sub("", _text(data).replace("\r", "\n")))
    found = []
    for number, body in enumerate(bodies, 1):
        data = _decoded(body)
        held = _of_der(next(_elements(data), data))
        if not held:
            raise ValueError(
                f"has a certificate that is damaged, number {number} of {len(bodies)}: copy it anew"
            )
        found += held
    return found


def _of_der(data: bytes) -> list[str]:
    elements = list(_elements(data))
    if not (elements and all(map(_is_certificate, elements))):
        elements = list(_of_pkcs7(data))
    return [ssl.DER_cert_to_PEM_cert(der) for der in elements]


def _of_pkcs7(data: bytes) -> Iterator[bytes]:
    """Yield the certificates of signed data, as Windows exports a chain; nothing of other data."""
    at = data.find(b"\x30\x82") if _PKCS7 in data else -1
    while at >= 0:
        der = next(_elements(data[at:]), b"")
        found = _is_certificate(der)
        if found:
            yield der
        at = data.find(b"\x30\x82", at + (len(der) if found else 1))


def _elements(data: bytes) -> Iterator[bytes]:
    """Yield consecutive DER sequences, stopping at anything else."""
    while len(data) > 4 and data[0] == 0x30 and 0x81 <= data[1] <= 0x84:
        head = 2 + (data[1] & 0x7F)
        end = head + int.from_bytes(data[2:head])
        yield data[:end]
        data = data[end:]


def _is_certificate(der: bytes) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=der)
    except (ssl.SSLError, ValueError):
        return False
    return True


def _decoded(text: str) -> bytes:
    try:
        return base64.b64decode(_SPACE.sub("", text), validate=True)
    except (binascii.Error, ValueError):
        return b""
