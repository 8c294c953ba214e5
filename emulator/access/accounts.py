"""Issues and verifies service account tokens.

A token names its account and, when bound, a Pod, Secret or Node by uid. It is valid while those
objects exist. A real server caches the result for some seconds; this one does not.
"""

import json
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field

from emulator.access.tokens import Signer, TokenError
from emulator.contracts import Caller, Json
from emulator.features import Features
from emulator.state import State

PREFIX = "system:serviceaccount:"
AUTHENTICATED = "system:authenticated"
_EXTRA = "authentication.kubernetes.io/"


@dataclass(frozen=True, slots=True)
class BoundObject:
    """An object that a token is bound to."""

    name: str
    uid: str

    def to_claim(self) -> Json:
        return {"name": self.name, "uid": self.uid}


@dataclass(frozen=True, slots=True)
class TokenRequest:
    """The content of a new token. `bound` is keyed by claim name: pod, node, secret."""

    namespace: str
    account: BoundObject
    audiences: Sequence[str]
    seconds: int
    bound: dict[str, BoundObject] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class VerifiedToken:
    """A valid token's user, and the requested audiences that it matches."""

    caller: Caller
    audiences: tuple[str, ...]


class ServiceAccounts:
    """Issues and verifies service account tokens."""

    def __init__(self, signer: Signer, state: State, features: Features) -> None:
        self._signer = signer
        self._features = features
        self._clock = state.clock
        self._objects = state.store

    def issue(self, token_request: TokenRequest) -> tuple[str, float]:
        """Return a signed token and when it expires, in seconds since the epoch."""
        now = int(self._clock.now())
        private: Json = {"namespace": token_request.namespace}
        private |= {
            kind: reference.to_claim() for kind, reference in sorted(token_request.bound.items())
        }
        private["serviceaccount"] = token_request.account.to_claim()
        claims: Json = {
            "aud": list(token_request.audiences),
            "exp": now + token_request.seconds,
            "iat": now,
            "iss": self._signer.issuer,
        }
        if self._features.token_has_id:
            claims["jti"] = str(uuid.uuid4())
        claims |= {
            "kubernetes.io": private,
            "nbf": now,
            "sub": f"{PREFIX}{token_request.namespace}:{token_request.account.name}",
        }
        return self._signer.sign(claims), float(now + token_request.seconds)

    def verify(self, token: str, audiences: Sequence[str]) -> VerifiedToken:
        """Return the token's user. Raises TokenError unless it is valid for an audience."""
        claims = self._signer.claims(token)
        now = self._clock.now()
        if now >= claims["exp"]:
            raise TokenError("service account token has expired")
        if now < claims["nbf"]:
            raise TokenError("service account token is not valid yet")
        matching = tuple(audience for audience in audiences if audience in claims["aud"])
        if not matching:
            raise TokenError(
                f"token audiences {_listed(claims['aud'])} is invalid "
                f"for the target audiences {_listed(audiences)}"
            )
        private = claims["kubernetes.io"]
        self._check(private)
        return VerifiedToken(_caller(claims, private), matching)

    def _check(self, private: Json) -> None:
        namespace = private["namespace"]
        account = private["serviceaccount"]
        self._require(("", "serviceaccounts"), namespace, account)
        if "pod" in private:
            self._require(("", "pods"), namespace, private["pod"])
        elif "secret" in private:
            self._require(("", "secrets"), namespace, private["secret"])
        elif "node" in private:
            self._require(("", "nodes"), "", private["node"])

    def _require(self, key: tuple[str, str], namespace: str, reference: Json) -> None:
        found = self._objects.get(key, namespace, reference["name"])
        if found is None or found["metadata"]["uid"] != reference["uid"]:
            raise TokenError("service account token has been invalidated")


def _listed(audiences: Sequence[str]) -> str:
    return "[" + " ".join(json.dumps(audience) for audience in audiences) + "]"


def _caller(claims: Json, private: Json) -> Caller:
    extra: dict[str, tuple[str, ...]] = {}
    if "jti" in claims:
        extra[f"{_EXTRA}credential-id"] = (f"JTI={claims['jti']}",)
    for kind in ("node", "pod"):
        if kind in private:
            extra[f"{_EXTRA}{kind}-name"] = (private[kind]["name"],)
            if private[kind]["uid"]:
                extra[f"{_EXTRA}{kind}-uid"] = (private[kind]["uid"],)
    namespace = private["namespace"]
    account = private["serviceaccount"]
    return Caller(
        f"{PREFIX}{namespace}:{account['name']}",
        (*account_groups(namespace), AUTHENTICATED),
        account["uid"],
        extra,
    )


def account_groups(namespace: str) -> tuple[str, str]:
    """Return the groups that every service account of a namespace is in."""
    return ("system:serviceaccounts", f"system:serviceaccounts:{namespace}")
