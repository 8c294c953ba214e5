"""The exception hierarchy; no other exception leaves a package.

    DeliveryError
    ├── ExpectedError             a negative response; nothing is broken
    │   ├── MalformedError        the request lacks a required field          -> INVALID_ARGUMENT
    │   ├── RefusedError          denied by a rule, which the message names   -> PERMISSION_DENIED
    │   ├── PendingError          work is in progress; retry                  -> ABORTED
    │   └── NotReadyError         not now: starting up, or backing off        -> UNAVAILABLE
    └── ExternalError             an external dependency failed
        ├── AttemptError          a download attempt ended, with its FailureReason
        │   └── DiskError         caused by the node's disk, not by a source
        ├── SourceError           a source refused or failed, with its ResolutionReason
        ├── HostError             the kernel or the filesystem failed         -> INTERNAL
        │   └── RestartNeededError  only a new process can go on, so the plugin exits
        ├── ConfigurationError    an invalid flag, Setting or spec
        └── KubeError             a Kubernetes API request failed; a subclass for each status
            └── UnreachableError  no response, 429 or 5xx

Every error carries two texts. `str(error)` is for the person who reads an event or a status: it
names no tenant, no URL and no secret. `detail` is for the plugin's own log, and still never holds a
secret. Code decides by an error's type, `reason` and `cause`, never by its texts.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import Self

from gpustack_delivery.causes import Cause


class FailureReason(StrEnum):
    """Why a download attempt ended without publishing; these are the contract's reasons."""

    INVALID_REQUEST = "InvalidRequest"
    ACCESS_DENIED = "AccessDenied"
    SOURCE_UNAVAILABLE = "SourceUnavailable"
    INTEGRITY_MISMATCH = "IntegrityMismatch"
    INSUFFICIENT_CAPACITY = "InsufficientCapacity"
    CANCELED = "Canceled"


class ResolutionReason(StrEnum):
    """Why an artifact is not resolved (the reasons of its Resolved and Degraded conditions)."""

    REVISION_NOT_FOUND = "RevisionNotFound"
    ACCESS_DENIED = "AccessDenied"
    SOURCE_UNAVAILABLE = "SourceUnavailable"
    INVALID_MANIFEST = "InvalidManifest"
    EMPTY_MANIFEST = "EmptyManifest"
    MANIFEST_TOO_LARGE = "ManifestTooLarge"
    DIGEST_MISMATCH = "DigestMismatch"
    SOURCE_CHANGED = "SourceChanged"
    NOT_SIGNED = "NotSigned"
    SECRET_NOT_FOUND = "SecretNotFound"  # noqa: S105 - a condition reason, not a secret
    CLAIM_NOT_FOUND = "ClaimNotFound"
    UNSUPPORTED_SOURCE = "UnsupportedSource"


class DeliveryError(Exception):
    """The base class of all errors.

    Args:
        message: one line for a person, without tenant, URL or secret. If it is a `Cause`, it also
            becomes the error's `cause`.
        detail: what the log adds, such as the file, the URL without its query, or an errno. It
            holds no secret either.
    """

    def __init__(self, message: str, *, detail: str = "") -> None:
        super().__init__(message)
        self.detail = detail
        self.cause = message if isinstance(message, Cause) else None

    def because(self, cause: Cause | None) -> Self:
        """Set the error's `cause`, which selects the advice shown to users; return the error."""
        self.cause = cause
        return self

    def reword(self, message: str) -> Self:
        """Replace the message, keep everything else, and return the error."""
        self.args = (message,)
        return self


class ExpectedError(DeliveryError):
    """A negative response, not a failure; it goes to the caller and is not retried here."""


class MalformedError(ExpectedError):
    """The request lacks a field that the CSI specification requires."""


class RefusedError(ExpectedError):
    """The request violates a rule, which the message names."""


class UnknownArtifactError(RefusedError):
    """The request names a ModelArtifact, or a UID of one, that the plugin does not know."""


class PendingError(ExpectedError):
    """The volume is not mounted yet, usually because of a download whose progress is shown."""


class NotReadyError(ExpectedError):
    """The plugin cannot serve the request now, and the caller should retry.

    For example, the plugin is starting or stopping, or a failed download is backing off.
    """


class UnverifiableError(NotReadyError):
    """The plugin cannot read the objects that would tell whether a mount is allowed."""


class ExternalError(DeliveryError):
    """An external dependency failed."""


class AttemptError(ExternalError):
    """A download attempt ended without publishing.

    `str(error)` is an optional detail that names no tenant, such as `HTTP 503`.
    """

    path: str = ""
    """The file that failed. Not in the message, which every tenant may read."""
    for_owner: str = ""
    """Details that only the Pods which use this source may be told."""

    def __init__(self, reason: FailureReason, message: str = "", *, detail: str = "") -> None:
        super().__init__(message, detail=detail)
        self.reason = reason

    def of_file(self, path: str) -> Self:
        """Record which file failed, outside the public message, and return the error."""
        self.path = path
        self.detail = f"path={path!r} {self.detail}".rstrip()
        return self


class DiskError(AttemptError):
    """The node's own disk failed a download attempt, so another source would not help."""


class SourceError(ExternalError):
    """A source denied access, failed, or returned an invalid listing.

    Args:
        answered: False after a timeout, a connection error or a 5xx response.
        pause_seconds: how long the source asks clients to wait before the next request.
    """

    host: str = ""
    """The host that failed or refused. Not in the message, since a bucket's may name a tenant."""

    route: str = ""
    """Whether the request went through a proxy, in words that name no address."""

    foreign: bool = False
    """Whether a model hub's denial lacks the hub's own marks, so a proxy may have sent it."""

    status: int | None = None
    """The HTTP status of the response that caused the error, if one did."""

    withheld: bool = False
    """Whether a model hub answered a request for weights with something else, and not "later"."""

    path: str = ""
    """The file whose request failed, if the operation requested several files."""

    root_error: str = ""
    """After a network failure, the innermost exception's class name and any errno codes."""

    public: str = ""
    """The text for a node's status, which every tenant may read; the message may name files."""

    def in_public(self, words: str = "") -> SourceError:
        """Set the message that other tenants may see, and return the error.

        `words` must name no file. The default is the error's own message.
        """
        self.public = words or str(self)
        return self

    def at(self, host: str, route: str) -> SourceError:
        """Record which host failed and how it was reached, and return the error."""
        self.host = host
        self.route = route
        return self

    @property
    def asked(self) -> str:
        """Return the start of a message that names the failed host and the route, or ""."""
        if self.host:
            return f"asking {self.host} {self.route}".rstrip() + ": "
        return ""

    def with_host(self) -> str:
        """Return the message prefixed with the failed host, which other tenants must not see."""
        return f"{self.asked}{self}"

    def __init__(
        self,
        reason: ResolutionReason,
        message: str,
        *,
        detail: str = "",
        answered: bool = True,
        pause_seconds: float = 0.0,
    ) -> None:
        super().__init__(message, detail=detail)
        self.reason = reason
        self.answered = answered
        self.pause_seconds = pause_seconds


class HostError(ExternalError):
    """The kernel or the filesystem failed."""


class RestartNeededError(HostError):
    """The container's mount of a folder is stale, and only a new container can fix that."""


class ConfigurationError(ExternalError):
    """A flag, a Setting or a spec is invalid; the message says which, and what is accepted."""


class KubeError(ExternalError):
    """A Kubernetes API request failed.

    Args:
        code: the HTTP status, 0 when there was none.
        reason: the Status reason, such as `NotFound`; empty if the body was not a Status.
        retry_after_seconds: the server's Retry-After, 0.0 without one.
    """

    def __init__(
        self,
        message: str,
        *,
        code: int = 0,
        reason: str = "",
        retry_after_seconds: float = 0.0,
        detail: str = "",
    ) -> None:
        super().__init__(message, detail=detail)
        self.code = code
        self.reason = reason
        self.retry_after_seconds = retry_after_seconds

    @property
    def with_detail(self) -> str:
        """Return the message together with the API server's own words."""
        return ": ".join(filter(None, (str(self), self.detail)))


class NotFoundError(KubeError):
    """404: the object, or the resource itself, is not there."""


class AlreadyExistsError(KubeError):
    """409 AlreadyExists."""


class ConflictError(KubeError):
    """409 Conflict: the object has changed; read it again."""


class GoneError(KubeError):
    """410 Expired: list again."""


class ForbiddenError(KubeError):
    """401 or 403: not authenticated, or not authorized."""


class InvalidError(KubeError):
    """400 or 422: the object or the request is wrong, or a webhook refused it."""


class UnreachableError(KubeError):
    """No response, 429 or 5xx: retry later."""


class ReadTimeoutError(UnreachableError):
    """A response had started, and no more data arrived within the read timeout."""


@contextmanager
def as_host_error(what: str) -> Iterator[None]:
    """Turn an OSError into a HostError, "`what`: strerror"; the path goes only into its detail."""
    try:
        yield
    except OSError as error:
        raise HostError(f"{what}: {error.strerror}", detail=str(error)) from error
