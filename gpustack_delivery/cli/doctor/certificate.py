"""Warns before the worker's certificate expires, if an administrator has supplied it in a Secret.

The certificate that the worker generates for itself does not expire.
"""

from base64 import b64decode
from typing import Final

from cryptography import x509

from gpustack_delivery.api_types.resources import SECRETS, Json
from gpustack_delivery.api_types.wire import format_time
from gpustack_delivery.cli.doctor.finding import NoticeError, ProblemError
from gpustack_delivery.httpd.certificates import expiry_of
from gpustack_delivery.httpd.pem import read_certificates
from gpustack_delivery.kube.objects import get_or_none
from gpustack_delivery.ports import Kube

_RENEW: Final = (
    "renew it in that Secret, with any CA that ends soon, or the API server cannot call the "
    "webhooks and the public API; the worker needs no restart"
)


def check_certificate(kube: Kube, worker: Json, now: float) -> str:
    """Check the expiry of the worker's supplied serving certificate, its chain and its CA."""
    volumes = worker["spec"]["template"]["spec"].get("volumes") or ()
    volume: Json = next((one for one in volumes if one["name"] == "certificate"), {})
    name = volume.get("secret", {}).get("secretName")
    if not name:
        return "the worker generates its own"
    secret = get_or_none(kube, SECRETS, name, worker["metadata"]["namespace"])
    if secret is None:
        message = f"the Secret {name} does not exist, so no new worker starts"
        raise ProblemError(
            message, "create it, or correct the chart's value worker.certificateSecret"
        )
    try:
        expiry = expiry_of(_read(secret, "tls.crt") or "", _read(secret, "ca.crt"))
    except (ValueError, x509.InvalidVersion) as error:
        message = f"a certificate in the Secret {name} cannot be read: {error}"
        raise ProblemError(message, "see `Your own certificate` in docs/installing.md") from None
    what = f"the certificate chain in the Secret {name}"
    end = format_time(expiry.ends_at)
    if now >= expiry.ends_at:
        raise ProblemError(f"{what} expired at {end}", _RENEW)
    if now > expiry.overdue_at:
        raise NoticeError(f"{what} expires at {end}", _RENEW)
    return f"{what} is valid until {end}"


def _read(secret: Json, key: str) -> str | None:
    """Return the certificates under one of a Secret's data keys as PEM, or None if it is blank."""
    content = b64decode((secret.get("data") or {}).get(key, ""))
    if not content.strip():
        return None
    return "".join(read_certificates(content))
