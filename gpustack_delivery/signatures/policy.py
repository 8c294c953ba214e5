"""Reads the Setting that says which namespaces require signed models, and which signers count.

No error message quotes the Setting, because tenants read the errors and someone may have pasted a
private key into it.
"""

import hashlib
import re
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

import yaml
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_public_key

from gpustack_delivery.api_types.artifact import signer_label

CURVE_HASHES: Final = {
    "secp256r1": hashes.SHA256(),
    "secp384r1": hashes.SHA384(),
    "secp521r1": hashes.SHA512(),
}
_EVERY: Final = "*"
# What OpenSSL calls the attributes for which RFC 4514 has no name, or another one.
_ATTRIBUTES: Final = {
    "emailAddress": x509.NameOID.EMAIL_ADDRESS,
    "serialNumber": x509.NameOID.SERIAL_NUMBER,
    "SN": x509.NameOID.SURNAME,
    "GN": x509.NameOID.GIVEN_NAME,
    "title": x509.NameOID.TITLE,
    "street": x509.NameOID.STREET_ADDRESS,
    "postalCode": x509.NameOID.POSTAL_CODE,
    "businessCategory": x509.NameOID.BUSINESS_CATEGORY,
    "organizationIdentifier": x509.NameOID.ORGANIZATION_IDENTIFIER,
    "jurisdictionC": x509.NameOID.JURISDICTION_COUNTRY_NAME,
    "jurisdictionST": x509.NameOID.JURISDICTION_STATE_OR_PROVINCE_NAME,
    "jurisdictionL": x509.NameOID.JURISDICTION_LOCALITY_NAME,
}
_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")


@dataclass(frozen=True, slots=True)
class CertifiedSubject:
    """A signer identified by any certificate for `subject` that chains to one of `issuers`."""

    issuers: tuple[x509.Certificate, ...]
    subject: x509.Name


@dataclass(frozen=True, slots=True)
class TrustedSigner:
    """A signer whose signatures are accepted in `namespaces`.

    `label` is the signer's name plus a fingerprint of `trust`. A key that is replaced under the
    same name therefore counts as a different signer.
    """

    label: str
    trust: EllipticCurvePublicKey | CertifiedSubject
    namespaces: frozenset[str]


@dataclass(frozen=True, slots=True)
class SignatureRequirement:
    """The signers that a namespace accepts. If the policy is invalid, `problem` says why.

    No artifact meets a requirement that has a problem.
    """

    signers: tuple[TrustedSigner, ...] = ()
    problem: str | None = None


@dataclass(frozen=True, slots=True)
class SignaturePolicy:
    """The namespaces that take only signed models, and the signers."""

    namespaces: frozenset[str] = frozenset()
    signers: tuple[TrustedSigner, ...] = ()

    @property
    def named_namespaces(self) -> frozenset[str]:
        """Return the namespaces that the policy or one of its signers names."""
        return self.namespaces.union(*(one.namespaces for one in self.signers)) - {_EVERY}


def requirement_of(text: str, namespace: str) -> SignatureRequirement | None:
    """Return a namespace's requirement under a policy, or None if it needs no signatures."""
    try:
        policy = parse_policy(text)
    except ValueError as error:
        return SignatureRequirement(problem=str(error))
    here = {_EVERY, namespace}
    if not here & policy.namespaces:
        return None
    return SignatureRequirement(tuple(one for one in policy.signers if here & one.namespaces))


@lru_cache(maxsize=2)
def parse_policy(text: str) -> SignaturePolicy:
    """Parse a policy. An empty text requires no signatures.

    Raises:
        ValueError: it cannot be used.
    """
    if not text:
        return SignaturePolicy()
    try:
        _check_keys_differ(yaml.compose(text, yaml.BaseLoader))
        # Every scalar stays text: a namespace may be called `no` or `2024`.
        document = yaml.load(text, yaml.BaseLoader)  # noqa: S506 - it constructs no objects
    except (yaml.YAMLError, RecursionError) as error:
        message = 'must be one YAML document, with "*" in quotes and PEM indented by spaces'
        mark = getattr(error, "problem_mark", None)
        if mark:
            message += f"; see line {mark.line + 1}"
        raise ValueError(message) from None
    if not isinstance(document, dict) or document.keys() != {"namespaces", "signers"}:
        raise ValueError("must have the keys namespaces and signers, and no others")
    if not isinstance(document["signers"], list):
        raise ValueError("must have a list of signers, [] for none")
    signers = []
    for number, entry in enumerate(document["signers"], 1):
        try:
            signers.append(_signer(entry))
        except ValueError as error:
            raise ValueError(f"has a signer, number {number}, that {error}") from None
    return SignaturePolicy(_namespaces(document["namespaces"]), tuple(signers))


def _check_keys_differ(node: yaml.Node | None) -> None:
    """Refuse duplicate keys, of which the YAML loader would silently keep the last."""
    if isinstance(node, yaml.MappingNode):
        if len({str(key.value) for key, _ in node.value}) < len(node.value):
            raise ValueError("must not have the same key twice")
        for _, value in node.value:
            _check_keys_differ(value)
    elif isinstance(node, yaml.SequenceNode):
        for item in node.value:
            _check_keys_differ(item)


def _namespaces(names: Any) -> frozenset[str]:
    if not (isinstance(names, list) and names and all(n == _EVERY or _is_name(n) for n in names)):
        raise ValueError('must have a list of namespaces by their names, or ["*"] for all')
    return frozenset(names)


def _is_name(name: object) -> bool:
    return isinstance(name, str) and _NAME.fullmatch(name) is not None


def _signer(entry: Any) -> TrustedSigner:
    if not isinstance(entry, dict) or not _is_name(entry.get("name")):
        raise ValueError("must have a name of lowercase letters, digits and dashes")
    fields = {key for key in entry if key not in {"name", "namespaces"}}
    trust: EllipticCurvePublicKey | CertifiedSubject
    if fields == {"publicKey"}:
        trust = _public_key(str(entry["publicKey"]))
        identity = trust.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    elif fields == {"authority", "subject"}:
        trust = _authority(str(entry["authority"]), str(entry["subject"]))
        issuers = sorted(one.public_bytes(Encoding.DER) for one in trust.issuers)
        identity = b"".join([*issuers, trust.subject.public_bytes()])
    else:
        raise ValueError("must have either a publicKey, or an authority and a subject")
    label = signer_label(entry["name"], hashlib.sha256(identity).hexdigest()[:16])
    return TrustedSigner(label, trust, _namespaces(entry.get("namespaces", [_EVERY])))


def _public_key(pem: str) -> EllipticCurvePublicKey:
    if "PRIVATE KEY-----" in pem:
        raise ValueError("has a private key as its publicKey: give the public half")
    if "CERTIFICATE-----" in pem:
        raise ValueError(
            "has a certificate as its publicKey: give `openssl x509 -noout -pubkey` of it, or its "
            "issuer as its authority, with a subject"
        )
    key = None
    if pem.count("-----BEGIN") == 1:
        with suppress(ValueError, UnsupportedAlgorithm):
            key = load_pem_public_key(pem.encode())
    if not (isinstance(key, EllipticCurvePublicKey) and key.curve.name in CURVE_HASHES):
        raise ValueError("must have one publicKey in PEM, of the curve P-256, P-384 or P-521")
    return key


def _authority(pem: str, subject: str) -> CertifiedSubject:
    try:
        issuers = tuple(x509.load_pem_x509_certificates(pem.encode()))
    except ValueError, x509.InvalidVersion:
        raise ValueError("must have an authority of certificates in PEM") from None
    try:
        name = x509.Name.from_rfc4514_string(subject.removeprefix("subject=").strip(), _ATTRIBUTES)
    except ValueError:
        name = None
    if not name:
        raise ValueError(
            "must have a subject such as CN=models,O=Acme, as "
            "`openssl x509 -noout -subject -nameopt RFC2253` prints it"
        )
    return CertifiedSubject(issuers, name)
