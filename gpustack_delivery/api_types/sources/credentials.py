"""Reads a Secret's credential as one `Token`, which only the source's client parses."""

import base64
import binascii
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from gpustack_delivery.redaction import Token

TOKEN_KEY: Final = "token"  # noqa: S105 - the key's name in a Secret, not a secret
# Prefixes that get pasted along with a token from an env file or an HTTP header.
_LABEL: Final = re.compile(r"^(?:(?:export )?[A-Z_]+_TOKEN=|Bearer )")


@dataclass(frozen=True, slots=True)
class SecretFormat:
    """One way to keep a credential in a Secret.

    Args:
        keys: the Secret's keys that may hold the credential.
        read: given a Secret's data and a repository, returns the credential or None.
        lacking: the error message for a Secret without a credential; `{name}` is the Secret's name.
        diagnose: given the same as `read`, returns why that found nothing, if it can tell.
        is_meant_for: given the same, the credential and a function that returns the server's URL,
            returns whether the credential's own form shows that it is safe to send there.
        own_expiry: returns the time at which a credential other than a JWT says that it expires,
            as RFC 3339, or None.
    """

    keys: frozenset[str]
    read: Callable[[Mapping[str, str], str], Token | None]
    lacking: str
    diagnose: Callable[[Mapping[str, str], str], str | None] = lambda _secret, _repository: None
    is_meant_for: Callable[[Mapping[str, str], str, Token, Callable[[], str]], bool] = lambda *_: (
        False
    )
    own_expiry: Callable[[Token], str | None] = lambda _token: None


def secret_data(secret: Mapping[str, Any]) -> dict[str, str]:
    """Return the values of a Secret that are text."""
    found = {}
    for key, encoded in (secret.get("data") or {}).items():
        with suppress(binascii.Error, UnicodeDecodeError):
            found[key] = base64.b64decode(encoded or "", validate=True).decode("utf-8-sig")
    return found


def _read_token(secret: Mapping[str, str], _repository: str) -> Token | None:
    line = Token.of_text(secret.get(TOKEN_KEY, "")).reveal()
    return Token.of_text(_LABEL.sub("", line)) or None


BEARER_TOKEN: Final = SecretFormat(
    frozenset({TOKEN_KEY}),
    _read_token,
    "the key token of the Secret {name} is missing, empty or not UTF-8",
)
