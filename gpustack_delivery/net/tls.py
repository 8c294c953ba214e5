"""Certificate verification flags and error messages of the TLS clients.

Python rejects CAs that violate RFC 5280, such as those of EKS, older clusters and many
companies. The RFC binds issuers, and no other client on a node enforces it, so strict mode is off.
"""

import ssl
from typing import Final

from gpustack_delivery.causes import Cause

_OTHER: Final = {62: " name", 64: " address"}
_CAUSES: Final = {
    9: Cause.NOT_YET_VALID,
    10: Cause.EXPIRED,
    **dict.fromkeys(_OTHER, Cause.OTHER_NAME),
    # OpenSSL's code depends on how much of the chain the server sent, and on whether a CA of the
    # same name is known.
    **dict.fromkeys((2, 7, 18, 19, 20, 21, 30), Cause.UNKNOWN_AUTHORITY),
}


def relax_verification(context: ssl.SSLContext) -> ssl.SSLContext:
    """Turn strict mode off, trust an intermediate CA without its root, and return the context."""
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def certificate_cause(error: ssl.SSLCertVerificationError) -> Cause:
    """Return why a certificate was rejected."""
    return _CAUSES.get(error.verify_code, Cause.UNTRUSTED)


def certificate_problem(error: ssl.SSLCertVerificationError) -> str:
    """Return why a certificate was rejected, without any name or address."""
    return certificate_cause(error) + _OTHER.get(error.verify_code, "")
