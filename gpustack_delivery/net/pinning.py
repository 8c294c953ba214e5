"""URLs of servers that are known by their certificate's fingerprint, and not by an authority.

A *pinned URL* is `https://FINGERPRINT@host:port/path`. The fingerprint thus goes wherever the
address goes, and a server with a new certificate is a new server to all that is keyed by its URL.
"""

import hashlib
import re
from typing import Final

_FINGERPRINT: Final = re.compile(r"[0-9a-f]{64}")  # urllib3 would take a shorter one for MD5


def fingerprint_of(certificate_der: bytes) -> str:
    """Return a certificate's SHA-256, in hex."""
    return hashlib.sha256(certificate_der).hexdigest()


def is_fingerprint(value: object) -> bool:
    """Return whether a value has the form that `fingerprint_of` gives."""
    return isinstance(value, str) and _FINGERPRINT.fullmatch(value) is not None


def pinned(url: str, fingerprint: str) -> str:
    """Return an https URL with the fingerprint of the certificate that its server must have."""
    return url.replace("https://", f"https://{fingerprint}@", 1)
