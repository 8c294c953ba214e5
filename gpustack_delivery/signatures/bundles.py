"""Verifies a Sigstore bundle with a DSSE envelope, as model-signing and cosign 3 write it.

Nothing is taken from the payload before its signature has been verified.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA, EllipticCurvePublicKey

from gpustack_delivery.errors import HubFault, ResolutionReason
from gpustack_delivery.signatures.chains import MOST_CERTIFICATES, chain_problem
from gpustack_delivery.signatures.policy import CURVE_HASHES, CertifiedSubject, TrustedSigner
from gpustack_delivery.vocabulary.wire import parse_untrusted

SIGN_AGAIN: Final = (
    "verify it with its own tool, and then sign the model with a key that this namespace trusts, "
    "by model-signing or cosign 3"
)
"""The remedy for a signature in a format that is not supported."""

_IN_TOTO: Final = "application/vnd.in-toto+json"
_OF_FILES: Final = "https://model_signing/signature/v1.0"
_OF_MANIFEST: Final = "https://sigstore.dev/cosign/sign/v1"
_FULCIO_EXTENSIONS: Final = "1.3.6.1.4.1.57264.1."
_MOST_SIGNATURES: Final = 8
_MALFORMED: Final = (
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    RecursionError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


@dataclass(frozen=True, slots=True)
class Statement:
    """What a trusted signer has signed: either files by their SHA-256, or OCI manifests."""

    signer: str
    files: Mapping[str, str] | None = None
    manifests: frozenset[str] = frozenset()


def not_signed(message: str) -> HubFault:
    """Return a `NotSigned` fault."""
    return HubFault(ResolutionReason.NOT_SIGNED, message)


def verify_bundle(content: bytes, signers: Iterable[TrustedSigner], now: float) -> Statement:
    """Return a bundle's statement.

    Raises:
        HubFault: `NotSigned` unless one of the signers has made it.
    """
    try:
        bundle = parse_untrusted(content)
        chain = _certificates(bundle.get("verificationMaterial") or {})
        envelope = bundle["dsseEnvelope"]
        payload = base64.b64decode(envelope["payload"])
        listed = envelope["signatures"][:_MOST_SIGNATURES]
        signatures = [base64.b64decode(one["sig"]) for one in listed]
        signed = b"DSSEv1 %d %b %d %b" % (len(_IN_TOTO), _IN_TOTO.encode(), len(payload), payload)
        why = "it is by no signer that this namespace trusts, or was changed after signing"
        if chain:
            subject = chain[0].subject.rfc4514_string()
            issuer = chain[-1].issuer.rfc4514_string()
            why += f"; it claims to be by {subject!a:.200}, under {issuer!a:.200}"
        for signer in signers:
            key: object = signer.trust
            if isinstance(signer.trust, CertifiedSubject):
                problem = chain_problem(chain, signer.trust, now) if chain else None
                if problem != "":
                    why = problem or why
                    continue
                key = chain[0].public_key()
            if any(_verifies(key, signature, signed) for signature in signatures):
                return _statement(signer.label, parse_untrusted(payload))
    except _MALFORMED:
        why = "it is half written, or no bundle of model-signing 1 or cosign 3"
    raise not_signed(f"the signature is refused: {why}")


def _certificates(material: Any) -> list[x509.Certificate]:
    listed = (material.get("x509CertificateChain") or {}).get("certificates") or []
    chain = [
        x509.load_der_x509_certificate(base64.b64decode(one["rawBytes"]))
        for one in filter(None, [material.get("certificate"), *listed][:MOST_CERTIFICATES])
    ]
    extensions = chain[0].extensions if chain else ()
    if any(one.oid.dotted_string.startswith(_FULCIO_EXTENSIONS) for one in extensions):
        raise not_signed(
            f"the signature is keyless (Sigstore), which is not accepted: {SIGN_AGAIN}"
        )
    return chain


def _verifies(key: object, signature: bytes, signed: bytes) -> bool:
    if not (isinstance(key, EllipticCurvePublicKey) and key.curve.name in CURVE_HASHES):
        return False
    try:
        key.verify(signature, signed, ECDSA(CURVE_HASHES[key.curve.name]))
    except InvalidSignature:
        return False
    return True


def _statement(signer: str, statement: Any) -> Statement:
    if statement["predicateType"] == _OF_MANIFEST:
        digests = (f"sha256:{one['digest']['sha256']}" for one in statement["subject"])
        return Statement(signer, manifests=frozenset(digests))
    if statement["predicateType"] != _OF_FILES:
        raise not_signed("the signature is an attestation, or of model-signing before version 1")
    predicate = statement["predicate"]
    resources = predicate["resources"]
    algorithms = {one["algorithm"] for one in resources}
    if predicate["serialization"]["method"] != "files" or algorithms - {"sha256"}:
        raise not_signed(
            "the signature does not give the SHA-256 of whole files: sign without shards and with "
            "the default hash"
        )
    return Statement(signer, {str(one["name"]): str(one["digest"]).lower() for one in resources})
