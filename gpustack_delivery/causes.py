"""The causes of failed requests to a model's source, and the remedy that is shown for each.

An error carries a `Cause` in its `cause` attribute. The text of a cause names no host, file or
tenant. The remedy is appended only when the message is shown, because it depends on the reader. A
ModelArtifact's condition, a node's status and a command each have different names for the endpoint,
the proxy and the credential.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Final


class Cause(StrEnum):
    """The cause of a failure; its value is the text, or the start of it, that a message uses."""

    PROXY_LOGIN = "HTTP 407"
    PROXY_ANSWER = "the proxy answered"
    UNKNOWN_AUTHORITY = "a certificate of an unknown authority"
    UNTRUSTED = "a certificate that is not trusted"
    EXPIRED = "a certificate that has expired"
    NOT_YET_VALID = "a certificate that is not valid yet"
    OTHER_NAME = "a certificate for another"
    PROXY = "the proxy:"
    TLS = "a TLS failure"
    DNS = "a host name that cannot be resolved"
    REFUSED = "a connection that was refused"
    NO_ROUTE = "no route to the host"
    TIMEOUT = "a timeout"
    RESET = "a connection that was reset"
    CUT_SHORT = "a body that ended early"
    BROKEN = "a connection failure"
    REDIRECT_LOOP = "too many redirects"
    RATE_LIMIT = "the rate limit is used up"
    UNKNOWN_CALL = "the server does not know this call"
    SERVER_ERROR = "HTTP 5"
    BLOCKED = "a refusal"
    CREDENTIAL_DROPPED = "after a redirect to another host, which gets no credential"
    WEB_PAGE = "a web page"
    STAND_IN = "a proxy or a gateway may have answered in the server's place"
    GATED = "the repository is gated"
    INACCESSIBLE = "the repository does not exist or is not accessible with this credential"
    UNREADABLE = "does not exist or cannot be read"
    WRONG_CONTENT = "a file's content does not have its"


@dataclass(frozen=True, slots=True)
class Reader:
    """The words that advice uses for the host, endpoint, proxy, CA and credential.

    A command's message names flags, for example, where a ModelArtifact's condition names Settings.
    """

    host: str = "that host"
    endpoint: str = "the endpoint Setting"
    proxy: str = "the proxy Settings"
    ca: str = "the Setting model-artifact-ca-bundle"
    credential: str = "the credential in secretRef"


OF_ARTIFACT: Final = Reader()
OF_NODE: Final = Reader(
    host="the host that the plugin's log names", credential="the credential in nodePublishSecretRef"
)
OF_COMMAND: Final = Reader(
    endpoint="--endpoint", proxy="HTTPS_PROXY", ca="--ca-file", credential="your login"
)

_ALLOW: Final = "let firewall and proxy allow {host}"
_CHECK_NETWORK: Final = _ALLOW + ", and check {endpoint} and {proxy}"
_CHECK_RESETS: Final = "if it persists, check what cuts the connections to {host}"
_MAY_READ: Final = "check its name, and that {credential} may read it"
_REMEDIES: Final = {
    Cause.PROXY_LOGIN: "the proxy wants a login: put it in HTTPS_PROXY, or exempt this machine",
    Cause.PROXY_ANSWER: "check that the proxy allows and reaches {host}",
    Cause.UNKNOWN_AUTHORITY: "give the CA of the server, or of a proxy that opens TLS, in {ca}",
    Cause.UNTRUSTED: "check the certificate of {host}, and the CAs in {ca}",
    Cause.EXPIRED: "check this machine's clock, or have the certificate renewed",
    Cause.NOT_YET_VALID: "check this machine's clock",
    Cause.OTHER_NAME: "use a name that the certificate has in {endpoint} and {proxy}",
    Cause.PROXY: "check {proxy}, and that the proxy runs",
    Cause.TLS: "check that {host} serves https there, and that no firewall cuts the handshake",
    Cause.DNS: "check {endpoint} and this machine's DNS; behind a proxy, check {proxy}",
    Cause.REFUSED: _CHECK_NETWORK,
    Cause.NO_ROUTE: _CHECK_NETWORK,
    Cause.TIMEOUT: _CHECK_NETWORK,
    Cause.RESET: _CHECK_RESETS,
    Cause.CUT_SHORT: _CHECK_RESETS,
    Cause.BROKEN: _CHECK_RESETS,
    Cause.REDIRECT_LOOP: "check {endpoint}, and the redirects of {host}",
    Cause.RATE_LIMIT: "wait, or use a login that has a higher limit",
    Cause.UNKNOWN_CALL: "check {endpoint}",
    Cause.SERVER_ERROR: "if it persists, tell whoever runs {host}",
    Cause.BLOCKED: _ALLOW,
    Cause.CREDENTIAL_DROPPED: "name {host} in {endpoint}, or let the mirror log in there itself",
    Cause.WEB_PAGE: _CHECK_NETWORK,
    Cause.STAND_IN: _CHECK_NETWORK,
    Cause.GATED: "accept its terms on the hub, with the account of {credential}",
    Cause.INACCESSIBLE: _MAY_READ,
    Cause.UNREADABLE: _MAY_READ,
    Cause.WRONG_CONTENT: "if it persists, repair the mirror or the cache that sends the file",
}
_STATUS_CAUSES: Final = {405: Cause.UNKNOWN_CALL, 429: Cause.RATE_LIMIT, 501: Cause.UNKNOWN_CALL}
_STATUS_HINTS: Final = {
    402: "the account must pay first, or has used up what it may download",
    451: "the server withholds it for legal reasons",
    **_STATUS_CAUSES,
}
AT_CONTENT_HOST: Final = "at the host that the hub redirects to"
REPLACE_DAMAGED: Final = (
    "recreate a Pod only once its node has an intact copy, because a new one may find no source: "
    "first start another Pod or a prefetch of the model there, or else import the model"
)
"""The remedy for a Pod that reads a damaged model, wherever that is reported."""


def cause_of_status(status: int) -> Cause | None:
    """Return the cause that an HTTP status from a server or proxy implies, or None."""
    if status == 407:
        return Cause.PROXY_LOGIN
    if status in _STATUS_CAUSES:
        return _STATUS_CAUSES[status]
    if status >= 500:
        return Cause.SERVER_ERROR
    return None


def with_status_hint(status: int, message: str) -> str:
    """Prefix a message with the meaning of its status code, if that is not obvious."""
    return ", ".join(filter(None, (_STATUS_HINTS.get(status), message)))


def is_web_page(headers: Mapping[str, str]) -> bool:
    """Return whether a response declares itself as HTML."""
    return headers.get("Content-Type", "").lower().startswith("text/html")


def denial(
    status_text: str,
    headers: Mapping[str, str],
    why: str = Cause.INACCESSIBLE,
    cause: Cause | None = Cause.INACCESSIBLE,
) -> tuple[str, Cause | None]:
    """Return the message and the cause for a 401, 403 or 404.

    A web page without the hub's error code probably comes from a firewall, and is reported as such.
    """
    code = headers.get("X-Error-Code")
    if code == "GatedRepo":
        return f"{Cause.GATED} and this credential has no access, {status_text}", Cause.GATED
    if is_web_page(headers) and not code:
        page = f"{status_text} with {Cause.WEB_PAGE}"
        return f"{page}; {Cause.STAND_IN}, or else {why}", Cause.WEB_PAGE
    return f"{why}, {status_text}", cause


def remedy(cause: Cause | None, reader: Reader) -> str | None:
    """Return the advice for a cause, in the reader's terms; None if the cause is None."""
    if cause is None:
        return None
    return _REMEDIES[cause].format_map(asdict(reader))


def with_remedy(message: str, cause: Cause | None, reader: Reader) -> str:
    """Return a message, followed by the remedy of its cause."""
    return "; ".join(filter(None, (message, remedy(cause, reader))))
