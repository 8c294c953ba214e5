"""Authenticates HTTP requests: bearer tokens, client certificates and impersonation.

An invalid token is 401 even where anonymous access is allowed. A request without credentials is
system:anonymous.
"""

import hashlib
import json
import threading
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import unquote

from emulator.access.accounts import (
    AUTHENTICATED,
    PREFIX,
    ServiceAccounts,
    VerifiedToken,
    account_groups,
)
from emulator.access.tokens import TokenError
from emulator.contracts import Access, Authorizer, Caller
from emulator.errors import ApiError, access_denied, bad_request, internal, unauthorized
from emulator.features import Features
from emulator.http_server import Headers, Request
from emulator.routes import parse

ANONYMOUS = Caller("system:anonymous", ("system:unauthenticated",))
_CREDENTIAL_ID = "authentication.kubernetes.io/credential-id"
_IMPERSONATE_EXTRA = "impersonate-extra-"
_AUTHENTICATION = "authentication.k8s.io"


class Credentials:
    """Maps static tokens and service account tokens to users."""

    def __init__(self, accounts: ServiceAccounts, audiences: Sequence[str]) -> None:
        """`audiences` are the token audiences that the API server itself accepts."""
        self._accounts = accounts
        self.audiences = tuple(audiences)
        self._lock = threading.Lock()
        self._users: dict[str, Caller] = {}
        self._revoked: set[str] = set()

    def revoke(self, token: str) -> None:
        """Treat a token as expired from now on."""
        with self._lock:
            self._revoked.add(token)

    def add(self, token: str, caller: Caller) -> None:
        """Register a static token."""
        with self._lock:
            self._users[token] = caller

    def verify(self, token: str, audiences: Sequence[str] = ()) -> VerifiedToken:
        """Return the token's user; `audiences` defaults to the server's. Raises TokenError."""
        with self._lock:
            user = self._users.get(token)
            revoked = token in self._revoked
        if revoked:
            raise TokenError("service account token has expired")
        if user is not None:
            return VerifiedToken(user, tuple(audiences or self.audiences))
        return self._accounts.verify(token, audiences or self.audiences)


class RequestAuthenticator:
    """Finds out who sent a request."""

    def __init__(
        self, credentials: Credentials, authorizer: Authorizer, features: Features
    ) -> None:
        """The authorizer decides whether a caller may impersonate."""
        self._credentials = credentials
        self._authorizer = authorizer
        self._features = features

    def authenticate(self, request: Request) -> Caller:
        """Return the caller, impersonation applied.

        Raises:
            ApiError: 401 for an invalid credential, 403 for impersonation that is not
                allowed, 500 for impersonation headers that name no user.
        """
        agent = request.headers.get("User-Agent") or "unknown"
        caller = self._sender(request)
        if caller.user_agent != agent:
            caller = replace(caller, user_agent=agent)
        return self._impersonated(caller, request)

    def _sender(self, request: Request) -> Caller:
        if request.client_certificate:
            return certificate_caller(request.client_certificate, self._features)
        header = request.headers.get("Authorization") or ""
        scheme, _, token = header.partition(" ")
        token = token.strip()
        if scheme.lower() != "bearer" or not token:
            return ANONYMOUS
        try:
            return self._credentials.verify(token).caller
        except TokenError:
            raise unauthorized() from None

    def _impersonated(self, caller: Caller, request: Request) -> Caller:
        headers = request.headers
        name = headers.get("Impersonate-User") or ""
        groups = tuple(headers.get_all("Impersonate-Group"))
        uid = headers.get("Impersonate-Uid") or ""
        extra = _impersonated_extra(headers)
        if not name:
            if groups or uid or extra:
                raise internal("Internal error occurred: requested impersonation without a user")
            return caller
        self._authorize(caller, Caller(name, groups, uid, extra), request)
        if name.startswith(PREFIX) and not groups:
            groups = account_groups(name.removeprefix(PREFIX).partition(":")[0])
        if name == ANONYMOUS.name:
            everyone = "system:unauthenticated"
        else:
            everyone = AUTHENTICATED
        if everyone not in groups:
            groups = (*groups, everyone)
        return Caller(name, groups, uid, extra, caller.user_agent)

    def _authorize(self, caller: Caller, wanted: Caller, request: Request) -> None:
        """Raise a 403 unless the caller may send this request as `wanted`.

        Since Kubernetes 1.36 a constrained right is tried first, and its refusal is the one shown.
        """
        needed = _impersonations(caller, wanted)
        refusal = self._refusal(needed)
        if refusal is None:
            return
        mode = _constrained_mode(wanted) if self._features.constrained_impersonation else None
        if mode is None:
            raise refusal
        route = parse(request.method, request.path, request.query)
        action = replace(route.access(caller), verb=f"impersonate-on:{mode}:{route.verb}")
        identity = [
            replace(access, verb=f"impersonate:{mode}", group=_AUTHENTICATION) for access in needed
        ]
        if refusal := self._refusal([action, *identity]):
            raise refusal

    def _refusal(self, needed: Sequence[Access]) -> ApiError | None:
        for access in needed:
            if access.verb == "impersonate:user-info" and (reason := _never_constrained(access)):
                return access_denied(access, reason)
            decision = self._authorizer.decide(access)
            if not decision.allowed:
                return access_denied(access, decision.reason)
        return None


def _constrained_mode(wanted: Caller) -> str | None:
    """Return the mode of constrained impersonation that takes a user; nodes' are not emulated."""
    if wanted.name.startswith("system:node:"):
        return None
    if not wanted.name.startswith(PREFIX):
        return "user-info"
    return None if wanted.groups or wanted.uid or wanted.extra else "serviceaccount"


def _never_constrained(access: Access) -> str:
    """Return why no constrained right allows this part of an identity, or ""."""
    if (access.plural, access.name) == ("groups", "system:masters"):
        return "impersonating the system:masters group is not allowed"
    if access.plural == "userextras" and "/" not in access.subresource:
        return "impersonating an invalid key in extra is not allowed"
    return ""


def _impersonated_extra(headers: Headers) -> dict[str, tuple[str, ...]]:
    extra: dict[str, tuple[str, ...]] = {}
    for name, value in headers.items():
        if name.lower().startswith(_IMPERSONATE_EXTRA):
            key = unquote(name.lower().removeprefix(_IMPERSONATE_EXTRA))
            extra[key] = (*extra.get(key, ()), value)
    return extra


def _impersonations(caller: Caller, wanted: Caller) -> list[Access]:
    """Return the permissions that a caller needs to impersonate `wanted`."""
    account = wanted.name.removeprefix(PREFIX)
    if account != wanted.name:
        namespace, colon, name = account.partition(":")
        if not colon:
            raise bad_request(f"{wanted.name} is not the name of a service account")
        requested = [
            Access(caller, "impersonate", plural="serviceaccounts", namespace=namespace, name=name)
        ]
    else:
        requested = [Access(caller, "impersonate", plural="users", name=wanted.name)]
    for group in wanted.groups:
        requested.append(Access(caller, "impersonate", plural="groups", name=group))
    if wanted.uid:
        uid = Access(caller, "impersonate", _AUTHENTICATION, "v1", "uids", name=wanted.uid)
        requested.append(uid)
    for key, values in wanted.extra.items():
        extras = Access(caller, "impersonate", _AUTHENTICATION, "v1", "userextras", key)
        requested += [replace(extras, name=value) for value in values]
    return requested


def certificate_caller(certificate: Mapping[str, Any], features: Features) -> Caller:
    """Return the user that a verified client certificate names: common name and organizations."""
    names: dict[str, list[str]] = {}
    for relative in certificate.get("subject", ()):
        for key, value in relative:
            names.setdefault(key, []).append(value)
    groups = (*names.get("organizationName", ()), AUTHENTICATED)
    extra: dict[str, tuple[str, ...]] = {}
    if features.certificate_has_id:
        # The real id is the digest of the DER form, which the TLS layer does not hand out here;
        # this one is as unique to the certificate.
        content = json.dumps(dict(certificate), sort_keys=True, default=str).encode()
        extra[_CREDENTIAL_ID] = (f"X509SHA256={hashlib.sha256(content).hexdigest()}",)
    return Caller(next(iter(names.get("commonName", ())), ""), groups, "", extra)
