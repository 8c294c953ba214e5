"""Verifies a Sigstore bundle with a DSSE envelope, as model-signing and cosign 3 write it.

Nothing is taken from the payload before its signature has been verified.
"""

import base64
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA, EllipticCurvePublicKey

from gpustack_delivery.api_types.wire import parse_untrusted
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.signatures.chains import (
    MAX_CERTIFICATES,
    ChainRefusedError,
    OtherSubjectError,
    certified_key,
)
from gpustack_delivery.signatures.policy import CURVE_HASHES, CertifiedSubject, TrustedSigner

SIGN_AGAIN: Final = (
    "verify it with its own tool, and then sign the model with a key that this namespace trusts, "
    "by model-signing or cosign 3"
)
"""The remedy for a signature in a format that is not supported."""

_IN_TOTO: Final = "application/vnd.in-toto+json"
_OF_FILES: Final = "https://model_signing/signature/v1.0"
_OF_MANIFEST: Final = "https://sigstore.dev/cosign/sign/v1"
_FULCIO_EXTENSIONS: Final = "1.3.6.1.4.1.57264.1."
_MAX_SIGNATURES: Final = 8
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


@dataclass(frozen=True, slots=True)
class _Envelope:
    """The content of a bundle before any of it has been verified."""

    payload: bytes
    signatures: Sequence[bytes]
    certificates: Sequence[x509.Certificate]

    def signed_bytes(self) -> bytes:
        """Return DSSE's pre-authentication encoding of the payload, which a signature covers."""
        kind = _IN_TOTO.encode()
        return b"DSSEv1 %d %b %d %b" % (len(kind), kind, len(self.payload), self.payload)


def not_signed(message: str) -> SourceError:
    """Return a `NotSigned` error."""
    return SourceError(ResolutionReason.NOT_SIGNED, message)


def verify_bundle(content: bytes, signers: Iterable[TrustedSigner], now: float) -> Statement:
    """Verify a Sigstore bundle against the trusted signers, and return what it signs.

    Raises:
        SourceError: `NotSigned` unless one of the signers has made it.
    """
    try:
        envelope = _read_envelope(content)
        signer = _find_signer(envelope, signers, now)
        return _statement(signer.label, parse_untrusted(envelope.payload))
    except _MALFORMED:
        raise _refused("it is half written, or no bundle of model-signing 1 or cosign 3") from None


def _refused(why: str) -> SourceError:
    return not_signed(f"the signature is refused: {why}")


def _read_envelope(content: bytes) -> _Envelope:
    bundle = parse_untrusted(content)
    certificates = _certificates(bundle.get("verificationMaterial") or {})
    envelope = bundle["dsseEnvelope"]
    payload = base64.b64decode(envelope["payload"])
    listed = envelope["signatures"][:_MAX_SIGNATURES]
    signatures = [base64.b64decode(one["sig"]) for one in listed]
    return _Envelope(payload, signatures, certificates)


def _find_signer(
    envelope: _Envelope, signers: Iterable[TrustedSigner], now: float
) -> TrustedSigner:
    """Return the first signer whose key verifies one of the envelope's signatures.

    Raises:
        SourceError: `NotSigned` if there is none.
    """
    unknown = _describe_unknown_signer(envelope.certificates)
    reasons = []
    signed = envelope.signed_bytes()
    for signer in signers:
        try:
            key = _trusted_key(signer, envelope, now)
        except OtherSubjectError:
            continue
        except ChainRefusedError as refused:
            reasons.append(str(refused))
            continue
        if any(_verifies(key, signature, signed) for signature in envelope.signatures):
            return signer
        if isinstance(signer.trust, CertifiedSubject):
            reasons.append(unknown)
    # Signers may share a subject, as during the rotation of an authority, so each reason counts.
    raise _refused("; or ".join(dict.fromkeys(reasons)) or unknown)


def _trusted_key(signer: TrustedSigner, envelope: _Envelope, now: float) -> object:
    if isinstance(signer.trust, CertifiedSubject):
        return certified_key(envelope.certificates, signer.trust, now)
    return signer.trust


def _describe_unknown_signer(certificates: Sequence[x509.Certificate]) -> str:
    why = "it is by no signer that this namespace trusts, or was changed after signing"
    if not certificates:
        return why
    subject = certificates[0].subject.rfc4514_string()
    issuer = certificates[-1].issuer.rfc4514_string()
    return f"{why}; it claims to be by {subject!a:.200}, under {issuer!a:.200}"


def _is_from_fulcio(certificate: x509.Certificate) -> bool:
    identifiers = (one.oid.dotted_string for one in certificate.extensions)
    return any(one.startswith(_FULCIO_EXTENSIONS) for one in identifiers)


def _certificates(material: Any) -> list[x509.Certificate]:
    listed = (material.get("x509CertificateChain") or {}).get("certificates") or []
    entries = [material.get("certificate"), *listed]
    chain = []
    for entry in entries[:MAX_CERTIFICATES]:
        if entry:
            encoded = base64.b64decode(entry["rawBytes"])
            chain.append(x509.load_der_x509_certificate(encoded))
    if chain and _is_from_fulcio(chain[0]):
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
