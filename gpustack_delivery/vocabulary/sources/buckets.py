"""`source.s3`: how a prefix of a bucket is named, and how Secrets hold its credential."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from gpustack_delivery.redaction import Token
from gpustack_delivery.vocabulary.sources.credentials import BEARER_TOKEN, SecretFormat

ENDPOINT_NAME: Final = re.compile(r"[A-Za-z0-9\[][\w.:\[\]-]{0,252}", re.ASCII)
REGION: Final = r"[A-Za-z0-9_-]{1,64}"
STS_URL: Final = r"https?://[A-Za-z0-9.:\[\]_-]{1,260}(?:/[\w./-]*)?"
AUDIENCE: Final = r"[!-~]{1,253}"
HOST_LABELS: Final = re.compile(r"(?=.{3,63}$)[a-z0-9]+(?:(?:\.|-+)[a-z0-9]+)*")
"""The names of buckets that may become part of a host name."""
# Laxer than AWS's current naming rules: Google, Ceph and old AWS buckets allow more, and a Ceph
# bucket may have a "tenant:" prefix.
_BUCKET: Final = re.compile(r"(?!.*\.\.)(?:\w{1,64}:)?[^\W_][\w.-]{1,253}[^\W_]", re.ASCII)
_MAX_PREFIX_BYTES: Final = 900
KEY_NAMES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
# The names under which other programs store the same three values in their Secrets.
_KEY_NAMES: Final = (
    KEY_NAMES,
    ("aws_access_key_id", "aws_secret_access_key", "aws_session_token"),
    ("awsAccessKeyID", "awsSecretAccessKey", "awsSessionToken"),
    ("accessKeyID", "secretAccessKey", "sessionToken"),
    ("accesskey", "secretkey", "sessiontoken"),
    ("AccessKey", "SecretKey", "SessionToken"),
)


@dataclass(frozen=True, slots=True)
class Folder:
    """A folder of a bucket at a named endpoint; `prefix` has no slash at its ends."""

    endpoint: str
    bucket: str
    prefix: str = ""

    @classmethod
    def from_wire(cls, member: Mapping[str, Any]) -> Self:
        """Read `source.s3`."""
        prefix = member.get("prefix", "").strip("/")
        return cls(member.get("endpoint", ""), member.get("bucket", ""), prefix)

    @classmethod
    def of_repository(cls, repository: str) -> Self:
        """Parse the `ENDPOINT/BUCKET/PREFIX` form that `repository` returns."""
        endpoint, _, rest = repository.partition("/")
        bucket, _, prefix = rest.partition("/")
        return cls(endpoint, bucket, prefix)

    @property
    def repository(self) -> str:
        """Return the folder as `ENDPOINT/BUCKET/PREFIX`."""
        return f"{self.endpoint}/{self.bucket}/{self.prefix}".removesuffix("/")

    def key(self, path: str) -> str:
        """Return the key of a path below the folder."""
        if self.prefix:
            return f"{self.prefix}/{path}"
        return path

    def faults(self) -> Iterator[tuple[str, str]]:
        """Yield the name and the error message of each invalid field."""
        if not ENDPOINT_NAME.fullmatch(self.endpoint):
            yield "endpoint", "must be the name that an administrator gave an endpoint, not a URL"
        if not _BUCKET.fullmatch(self.bucket):
            yield "bucket", "must be a bucket's name alone: letters, digits, '.', '_' and '-'"
        plain = self.prefix.isprintable() and {"", ".", ".."}.isdisjoint(self.prefix.split("/"))
        if self.prefix and not (plain and len(self.prefix.encode()) <= _MAX_PREFIX_BYTES):
            message = f"must be a folder's path of at most {_MAX_PREFIX_BYTES} bytes"
            yield "prefix", f"{message}, without '.', '..', '//' and control characters"


def read_address(member: Mapping[str, Any]) -> tuple[str, str | None]:
    """Return `source.s3` as a repository and a revision.

    A bucket has no revisions, so that field carries the optional URL of a separate checksum file.
    """
    return Folder.from_wire(member).repository, member.get("checksums")


def address_problems(member: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each field of `source.s3` that is wrong, and what it must be."""
    yield from Folder.from_wire(member).faults()
    if member.get("checksums") and locate_file("any", member["checksums"]) is None:
        yield "checksums", "must be s3://BUCKET/KEY, a file at the same endpoint"


def locate_file(endpoint: str, url: str) -> tuple[Folder, str] | None:
    """Split an `s3://BUCKET/KEY` URL into folder and file name; return None if it is invalid."""
    bucket, _, key = url.removeprefix("s3://").partition("/")
    if not (url.startswith("s3://") and key) or any(Folder(endpoint, bucket, key).faults()):
        return None
    prefix, _, name = key.rpartition("/")
    return Folder(endpoint, bucket, prefix), name


def _read_access_key(secret: Mapping[str, str], repository: str) -> Token | None:
    """Return a Secret's key ID, secret key and session token, or else its bearer token."""
    for names in _KEY_NAMES:
        key_id, key, session = (Token.of_text(secret.get(name, "")).reveal() for name in names)
        if key_id and key:
            return Token.of_parts(key_id, key, session)
    bearer = BEARER_TOKEN.read(secret, repository)
    # If the artifact names a model hub's Secret by mistake, do not send that token to a bucket.
    if bearer is None or re.search("^hf_|^ms-|\n", bearer.reveal()):
        return None
    return bearer


ACCESS_KEY: Final = SecretFormat(
    BEARER_TOKEN.keys | {names[0] for names in _KEY_NAMES},
    _read_access_key,
    "the Secret {name} needs the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, one line each, "
    "or for Google Cloud Storage the key token, in UTF-8",
)
