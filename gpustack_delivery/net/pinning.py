"""Requests to servers that are known by their certificate's fingerprint, and not by an authority.

A *pinned URL* is `https://FINGERPRINT@host:port/path`. The fingerprint thus goes wherever the
address goes, and a server with a new certificate is a new server to all that is keyed by its URL.
"""

import hashlib
import re
import ssl
from typing import Any, Final

import urllib3
from urllib3.util import parse_url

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


class PinnedPools(urllib3.PoolManager):
    """Connection pools that send a request only to a server with the certificate of its URL.

    urllib3 compares the certificate as part of connecting, before it sends anything. It keeps a
    pool for each fingerprint, so a connection is never reused for another.
    """

    def urlopen(  # type: ignore[override]  # as urllib3's own does
        self, method: str, url: str, **options: Any
    ) -> urllib3.BaseHTTPResponse:
        """Send one request.

        Raises:
            ssl.SSLError: the URL is not pinned, as a redirect's never is.
        """
        parts = parse_url(url)
        if parts.scheme != "https" or not is_fingerprint(parts.auth):
            raise ssl.SSLError("the URL names no certificate")
        pool = self.connection_from_url(url, {"assert_fingerprint": parts.auth})
        return pool.urlopen(method, parts.request_uri, **options)
