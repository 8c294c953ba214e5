"""Warns before the certificate in the chart's `worker.certificateSecret` expires.

The certificate that the worker generates for itself does not expire.
"""

from __future__ import annotations

from base64 import b64decode
from typing import Final

from cryptography import x509

from gpustack_delivery.cli.doctor.finding import Notice, Problem
from gpustack_delivery.httpd.pem import read_certificates
from gpustack_delivery.kube.objects import get_or_none
from gpustack_delivery.ports import Kube
from gpustack_delivery.vocabulary.resources import SECRETS, Json
from gpustack_delivery.vocabulary.wire import format_time

_WARNING_SECONDS: Final = 14 * 86400.0
_CERT_MANAGER: Final = "cert-manager.io/certificate-name"
_RENEW: Final = (
    "renew it in that Secret, or the API server cannot call the webhooks and the public API; the "
    "worker needs no restart"
)


def check_certificate(kube: Kube, worker: Json, now: float) -> str:
    """Check the dates of the serving certificate, its chain and its CA."""
    volumes = worker["spec"]["template"]["spec"].get("volumes") or ()
    volume: Json = next((one for one in volumes if one["name"] == "certificate"), {})
    if not (name := volume.get("secret", {}).get("secretName")):
        return "the worker generates its own"
    secret = get_or_none(kube, SECRETS, name, worker["metadata"]["namespace"])
    if secret is None:
        message = f"the Secret {name} does not exist, so no new worker starts"
        raise Problem(message, "create it, or correct the chart's value worker.certificateSecret")
    try:
        first = min(_chain(secret), key=lambda one: one.not_valid_after_utc)
    except (ValueError, x509.InvalidVersion) as error:
        message = f"a certificate in the Secret {name} cannot be read: {error}"
        raise Problem(message, "see `Your own certificate` in docs/installing.md") from None
    ends = first.not_valid_after_utc.timestamp()
    what = f"the certificate {first.subject.rfc4514_string()!r} in the Secret {name}"
    if ends <= now:
        raise Problem(f"{what} expired at {format_time(ends)}", _RENEW)
    margin = _WARNING_SECONDS
    if _CERT_MANAGER in (secret["metadata"].get("annotations") or {}):
        # By default, cert-manager renews a certificate when a third of its life is left.
        margin = min(margin, (ends - first.not_valid_before_utc.timestamp()) / 4)
    if ends - now < margin:
        raise Notice(f"{what} expires at {format_time(ends)}", _RENEW)
    return f"{what} is valid until {format_time(ends)}"


def _chain(secret: Json) -> list[x509.Certificate]:
    """Return the served certificates and their CAs, without the other CAs of a bundle."""
    data = secret.get("data") or {}
    served = _read(data.get("tls.crt", ""))
    bundle = _read(data["ca.crt"]) if data.get("ca.crt") else []
    # After a renewal, a bundle may hold a CA twice. The later one suffices.
    bundle.sort(key=lambda one: one.not_valid_after_utc)
    authorities = {one.subject: one for one in bundle}
    return served + [authorities[one.issuer] for one in served if one.issuer in authorities]


def _read(encoded: str) -> list[x509.Certificate]:
    pems = read_certificates(b64decode(encoded))
    return [x509.load_pem_x509_certificate(pem.encode()) for pem in pems]
