"""Exchanges a ServiceAccount's token for S3 keys with one `AssumeRoleWithWebIdentity` request.

The token is sent only to the URL that an administrator has configured, and redirects are not
followed.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Self
from urllib.parse import urlencode

from gpustack_delivery.decisions.endpoints import NamedEndpoint
from gpustack_delivery.decisions.refusals import ServerKind, judge, read_xml, s3_error_code
from gpustack_delivery.errors import HubFault, ResolutionReason
from gpustack_delivery.net.http import Http, HttpResponse
from gpustack_delivery.redaction import Token, quote_server
from gpustack_delivery.sources.hub_api import post_form, unavailable
from gpustack_delivery.vocabulary.settings import S3_ENDPOINTS
from gpustack_delivery.vocabulary.wire import parse_time

LIFETIME_SECONDS: Final = 3600
"""The lifetime that is requested for keys: the longest that every AWS role allows."""

_AWS_AUDIENCE: Final = "sts.amazonaws.com"
# Matches only real STS hosts, because anyone can get other names below amazonaws.com, for example
# by creating a bucket.
_AWS_STS: Final = re.compile(
    r"https://(?:vpce-[a-z0-9-]+\.)?sts(?:-fips)?(?:\.[a-z]+(?:-[a-z]+)+-\d+)?"
    r"\.(?:(?:vpce\.)?amazonaws\.com(?:\.cn)?|api\.aws)(?::443)?/?",
    re.IGNORECASE,
)
_ABOUT_AUDIENCE: Final = re.compile(r"\b(?:aud|azp|audience)\b", re.IGNORECASE)
_KEY_FIELDS: Final = ("AccessKeyId", "SecretAccessKey", "SessionToken")


@dataclass(frozen=True, slots=True)
class SecurityTokenService:
    """A client of an S3 endpoint's STS, which trades ServiceAccount tokens for temporary keys."""

    http: Http
    url: str
    audience: str

    @classmethod
    def of(cls, http: Http, endpoint: NamedEndpoint) -> Self:
        """Return the token service that an entry of the S3 endpoints Setting names.

        Outside AWS the audience defaults to the service's URL, so that one service cannot replay a
        token at another.

        Raises:
            HubFault: `SourceUnavailable` if the entry names none.
        """
        urls = endpoint.values("sts")
        if not urls:
            raise unavailable(
                f"the endpoint {endpoint.name} has no token service; an administrator adds sts=URL "
                f"to it in the Setting {S3_ENDPOINTS.name}"
            )
        url = urls[-1]
        audiences = endpoint.values("audience")
        if audiences:
            return cls(http, url, audiences[-1])
        if _AWS_STS.fullmatch(url):
            return cls(http, url, _AWS_AUDIENCE)
        return cls(http, url, audience=url)

    def assume(self, role: str, session: str, token: Token) -> tuple[Token, float]:
        """Exchange a ServiceAccount token for an IAM role's S3 keys; return them and their expiry.

        `session` names the caller in audit logs.

        Raises:
            HubFault: the service refuses or fails. `answered` is True if it evaluated the request.
        """
        form = {
            "Action": "AssumeRoleWithWebIdentity",
            "Version": "2011-06-15",
            "DurationSeconds": LIFETIME_SECONDS,
            "RoleArn": role,
            "RoleSessionName": session[:64],
            "WebIdentityToken": token.reveal(),
        }
        response = post_form(self.http, self.url, urlencode(form).encode())
        if response.status != 200:
            raise self._fault(response)
        answer = read_xml(response)
        parts = [(answer.findtext(f".//{{*}}{name}") or "").strip() for name in _KEY_FIELDS]
        try:
            expires_at = parse_time((answer.findtext(".//{*}Expiration") or "").strip())
        except ValueError:
            expires_at = 0.0
        keys = None
        if all(parts) and expires_at:
            keys = Token.of_parts(*parts)
        if not keys:
            raise unavailable(
                "the token service answers without keys; check its URL in sts=", answered=False
            )
        return keys, expires_at

    def _fault(self, response: HttpResponse) -> HubFault:
        code = s3_error_code(response)
        said = read_xml(response).findtext(".//{*}Message") or ""
        why = f"HTTP {response.status} {code}".rstrip() + quote_server(said)
        reason = judge(ServerKind.TOKEN_SERVICE, response)
        if _ABOUT_AUDIENCE.search(said):
            return HubFault(
                reason,
                f"the token service does not accept the audience {self.audience}, {why}; an "
                f"administrator puts the one that it expects in audience= of the Setting "
                f"{S3_ENDPOINTS.name}",
            )
        if reason is ResolutionReason.ACCESS_DENIED:
            return HubFault(
                reason,
                f"the token service refuses the role, {why}; check that the role exists, and "
                f"trusts this ServiceAccount with the audience {self.audience}",
            )
        if code and response.status < 500:
            return unavailable(
                f"the token service issues no keys, {why}; if it persists, check that it knows the "
                "role, and that it trusts and reaches the cluster's OIDC issuer"
            )
        return unavailable(f"the token service fails, {why}", answered=False)
