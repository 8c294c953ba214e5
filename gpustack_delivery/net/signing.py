"""The simplest implementations of `ports.Signer`: a bearer token, and no credential at all."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from gpustack_delivery.net.transport import CredentialError
from gpustack_delivery.ports import Signer
from gpustack_delivery.redaction import Token

type Credential = Token | Signer | None
"""What authenticates a request. A plain `Token` is sent as a `Bearer`."""
TOO_LONG: Final = "the credential is too long for a header: its Secret must hold nothing else"
# Servers drop the connection at a longer header, which would look like an outage.
_LONGEST_VALUE: Final = 32 << 10


@dataclass(frozen=True)
class Bearer(Signer):
    """Sends a token as it is, and lets redirects lead anywhere."""

    token: Token

    def headers(self, method: str, url: str) -> Mapping[str, str]:
        """Return the Authorization header."""
        return {"Authorization": f"Bearer {header_value(self.token)}"}

    def renew(self, challenge: str) -> bool:
        """Return False: only the Secret's owner can replace the token."""
        return False

    def may_follow(self, url: str) -> bool:
        """Allow every redirect."""
        return True

    def out_of_bounds(self, url: str) -> str:
        """Return why a redirect is refused; never called, because this class allows them all."""
        return "a redirect that may not be followed"


@dataclass(frozen=True, slots=True)
class _Unsigned(Signer):
    confined_by: Signer

    def headers(self, method: str, url: str) -> Mapping[str, str]:
        return {}

    def renew(self, challenge: str) -> bool:
        return False

    def may_follow(self, url: str) -> bool:
        return self.confined_by.may_follow(url)

    def out_of_bounds(self, url: str) -> str:
        return self.confined_by.out_of_bounds(url)


def header_value(token: Token) -> str:
    """Return a secret as a header value.

    Raises:
        CredentialError: the secret is not a valid header value. It is checked here because HTTP
            libraries would quote it in their own errors.
    """
    value = token.reveal()
    if len(value) > _LONGEST_VALUE:
        raise CredentialError(TOO_LONG)
    if not all("!" <= character <= "~" for character in value):
        raise CredentialError(
            "the credential has spaces, several lines or characters beyond ASCII: its Secret or "
            "variable must hold the token alone, in UTF-8"
        )
    return value


def unsigned(credential: Credential) -> Signer | None:
    """Return the signer for another host: it sends no credential, but still restricts redirects."""
    if credential is None or isinstance(credential, Token | Bearer):
        return None
    return _Unsigned(credential)


def signer_of(credential: Credential) -> Signer | None:
    """Return a credential as a signer, or None if the token is empty."""
    if isinstance(credential, Token):
        return Bearer(credential) if credential else None
    return credential
