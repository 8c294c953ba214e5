"""RS256 JSON web tokens for service accounts. The key is generated on first use."""

import base64
import binascii
import hashlib
import json
import threading
from functools import cache
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from emulator.contracts import Json

_MAX_CACHED = 4096


class TokenError(Exception):
    """A token was rejected.

    `reason` is the detail that a TokenReview shows. It is empty if the token is not a JWT of this
    issuer.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)
        self.reason = reason


class Signer:
    """Signs and checks tokens of one issuer. Thread-safe."""

    def __init__(self, issuer: str) -> None:
        """Tokens of any other issuer are rejected."""
        self.issuer = issuer
        self._lock = threading.Lock()
        self._private_key: rsa.RSAPrivateKey | None = None
        self._cache: dict[str, Json] = {}

    def sign(self, claims: Json) -> str:
        """Return a token that carries the claims."""
        key = self._key()
        header = {"alg": "RS256", "kid": _key_id(key.public_key())}
        signed = f"{_encode(_compact(header))}.{_encode(_compact(claims))}"
        signature = key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256())
        return f"{signed}.{_encode(signature)}"

    def claims(self, token: str) -> Json:
        """Verify the signature and return the claims. Raises TokenError.

        The caller checks times and audiences. Results are cached, because clients send the same
        token with every request.
        """
        with self._lock:
            known = self._cache.get(token)
        if known is None:
            known = self._verified(token)
            with self._lock:
                if len(self._cache) >= _MAX_CACHED:
                    self._cache.clear()
                self._cache[token] = known
        return known

    def _verified(self, token: str) -> Json:
        claims = unverified_claims(token)
        if claims.get("iss") != self.issuer:
            raise TokenError
        signed, _, signature = token.rpartition(".")
        try:
            self._key().public_key().verify(
                _decode(signature), signed.encode(), padding.PKCS1v15(), hashes.SHA256()
            )
        except InvalidSignature, binascii.Error:
            raise TokenError("go-jose/go-jose: error in cryptographic primitive") from None
        return claims

    def key_set(self) -> Json:
        public = self._key().public_key()
        modulus = public.public_numbers().n
        return {
            "keys": [
                {
                    "use": "sig",
                    "kty": "RSA",
                    "kid": _key_id(public),
                    "alg": "RS256",
                    "n": _encode(modulus.to_bytes((modulus.bit_length() + 7) // 8, "big")),
                    "e": "AQAB",
                }
            ]
        }

    def _key(self) -> rsa.RSAPrivateKey:
        with self._lock:
            if self._private_key is None:
                self._private_key = _signing_key()
            return self._private_key


def unverified_claims(token: str) -> Json:
    """Decode a token's claims. Raises TokenError if it is not a JWT."""
    parts = token.split(".")
    if len(parts) != 3:
        raise TokenError
    try:
        claims: Any = json.loads(_decode(parts[1]))
    except ValueError:  # not base64, not UTF-8, not JSON
        raise TokenError from None
    if not isinstance(claims, dict):
        raise TokenError
    return claims


def _key_id(public: rsa.RSAPublicKey) -> str:
    der = public.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return _encode(hashlib.sha256(der).digest())


def _compact(content: Json) -> bytes:
    return json.dumps(content, separators=(",", ":")).encode()


def _encode(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).rstrip(b"=").decode()


def _decode(text: str) -> bytes:
    return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)


@cache
def _signing_key() -> rsa.RSAPrivateKey:
    """Return the RSA key that all clusters of the process share, as generating takes 100 ms."""
    return rsa.generate_private_key(public_exponent=65537, key_size=2048)
