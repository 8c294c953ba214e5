"""The client for buckets and containers: a checksum file gives digests, and a listing sizes.

Anyone who can write to a bucket can claim any SHA-256, so such a claim must never give access to a
cached file. Each digest is therefore scoped to the endpoint, the bucket and the object's ETag, and
files are shared between trees only within that scope. The prefix also enters the manifest's digest.
An artifact resolves only if its credential can read every selected object.

The SHA-256 of the checksum file serves as the commit. That file grants no access, so it may be
stored elsewhere. Its URL is then the artifact's revision, and the commit is `SHA256@URL`.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from gpustack_delivery.api_types.manifest import ManifestEntry, scoped_digest
from gpustack_delivery.api_types.patterns import FileSelection, Patterns
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.api_types.sources.buckets import Folder
from gpustack_delivery.causes import Cause, is_web_page
from gpustack_delivery.decisions.refusals import s3_error_code
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.net.http import BODY_LIMIT_BYTES, Http
from gpustack_delivery.ports import Signer, SourceClient
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.api import (
    invalid,
    named_endpoint,
    no_proof,
    within_limit,
)
from gpustack_delivery.sources.buckets.azure import AzureFolder
from gpustack_delivery.sources.buckets.folder import BucketFolder
from gpustack_delivery.sources.buckets.s3 import S3Folder
from gpustack_delivery.sources.checksums import (
    CHECKSUM_FILES,
    REMEDY,
    SIGNATURE,
    SUMS,
    is_wanted,
    kind_of,
    needs_checksum,
    read_checksums,
    stored_path,
)
from gpustack_delivery.sources.timeouts import for_each

_CLIENTS: Final[Mapping[SourceKind, type[S3Folder | AzureFolder]]] = {
    SourceKind.S3: S3Folder,
    SourceKind.AZURE_BLOB: AzureFolder,
}
_PAGE: Final = 1000
_CONCLUSIVE_REASONS: Final = frozenset(
    {ResolutionReason.ACCESS_DENIED, ResolutionReason.INVALID_MANIFEST}
)


class Buckets(SourceClient):
    """`ports.SourceClient` for S3 and for Azure Blob Storage; thread-safe.

    Args:
        endpoints: the value of the Setting that lists the allowed endpoints or accounts.
        http: the HTTP client.
        kind: a kind of source that has a `layout`.
    """

    def __init__(self, endpoints: str, http: Http, kind: SourceKind = SourceKind.S3) -> None:
        assert kind.record.layout  # noqa: S101 - for mypy
        self._kind = kind
        self._layout = kind.record.layout
        self._endpoints = endpoints
        self._http = http

    def open(self, repository: str, token: Token | None) -> BucketFolder:
        """Return a client for the bucket and prefix that `repository` names; no request is made.

        Raises:
            SourceError: the Settings lack its endpoint, or its name is invalid.
        """
        folder = Folder.of_repository(repository)
        # Check this again, because the validating webhook may have been removed.
        for field, problem in self._layout.problems(folder):
            raise invalid(f"the {field} {problem}")
        endpoint = named_endpoint(self._kind, self._endpoints, folder.endpoint)
        return _CLIENTS[self._kind](self._http, endpoint, folder, token)

    def resolve(self, repository: str, revision: str, token: Token | None) -> str:
        """Return the checksum file's SHA-256 as the commit, plus `@URL` if `revision` is a URL."""
        url = revision if revision.startswith(self._layout.scheme) else ""
        _, content = self._checksum_file(repository, url, token)
        commit = hashlib.sha256(content).hexdigest()
        if url:
            commit += f"@{url}"
        return commit

    def list_tree(
        self, repository: str, commit: str, token: Token | None, selection: FileSelection
    ) -> tuple[ManifestEntry, ...]:
        """Return the selected files, with digests from the checksum file and sizes from a listing.

        They are the bucket's current files, which may have changed since `commit`. The caller
        detects that by the manifest's digest.
        """
        bucket = self.open(repository, token)
        url = _checksum_url(commit)
        try:
            name, content = self._checksum_file(repository, url, token)
        except SourceError as error:
            # A tenant may be able to make the checksum file's bucket fail, so check that the model
            # itself is still readable.
            if url and error.reason not in _CONCLUSIVE_REASONS:
                _prove_largest(bucket, selection)
            raise
        digests = read_checksums(name, content, selection.patterns)
        objects, omitted = bucket.listing(selection.takes, selection.patterns)
        if not objects:
            hint = bucket.object_hint()
            if hint:
                raise invalid(hint)
        selection.omitted |= omitted
        entries = []
        for written, digest in digests.items():
            path = stored_path(written, objects)
            if path:
                scope = bucket.scope(path, objects[path])
                scoped = scoped_digest(digest, scope, bucket.folder.prefix)
                entries.append(ManifestEntry(path, objects[path].size_bytes, scoped))
            elif is_wanted(written, selection.patterns):
                raise invalid(
                    f"{name} names {written!a:.200}, but there is no such object below the prefix: "
                    "finish the upload, or write the checksum file anew, inside the model's folder"
                )
        own = set(CHECKSUM_FILES)
        if url:
            folder = bucket.folder
            own.add(url.removeprefix(f"{self._layout.scheme}{folder.bucket}/{folder.key('')}"))
        selection.unlisted += objects.keys() - {entry.path for entry in entries} - own
        return tuple(entries)

    def list_present(
        self, repository: str, token: Token | None, patterns: Patterns
    ) -> Sequence[ManifestEntry]:
        """Return the selected objects that are not empty, except checksum and hidden files."""
        objects = self.open(repository, token).objects(patterns.keeps)
        return [
            ManifestEntry(path, stored.size_bytes, digest="")
            for path, stored in objects.items()
            if stored.size_bytes and needs_checksum(path)
        ]

    def prove(
        self, repository: str, commit: str, files: Sequence[ManifestEntry], token: Token | None
    ) -> None:
        """Check access by reading a byte of each non-empty file; listing them does not prove it."""
        bucket = self.open(repository, token)

        def read(entry: ManifestEntry) -> None:
            try:
                bucket.prove(entry)
            except SourceError as error:
                # For objects from `list_present`, which have no digest, only access matters. An
                # archived or compressed one must not end the check, since a later one may be
                # denied.
                if entry.digest or error.reason is not ResolutionReason.INVALID_MANIFEST:
                    raise

        for_each(read, [entry for entry in files if entry.size_bytes])

    def probe(self, repository: str, commit: str, token: Token | None, patterns: Patterns) -> None:
        """Check that the checksum file can be read."""
        self._checksum_file(repository, _checksum_url(commit), token)

    def read_file(
        self, repository: str, commit: str, entry: ManifestEntry, token: Token | None
    ) -> bytes:
        """Download a small object."""
        bucket = self.open(repository, token)
        response = bucket.get(entry.path)
        if response.status != 200:
            raise bucket.refusal(response, f"the object {entry.path!a:.200}")
        return response.body

    def signatures(self, repository: str, commit: str, token: Token | None) -> Iterator[bytes]:
        """Yield the model's `model.sig`, whether or not the checksum file lists it.

        If the checksum file is stored elsewhere, first yield that file if it is a signature, and
        the `model.sig` next to it.
        """
        url = _checksum_url(commit)
        if url:
            name, content = self._checksum_file(repository, url, token)
            if name == SIGNATURE:
                yield content
            beside, _ = self._beside(repository, url, token)
            with within_limit(SIGNATURE, BODY_LIMIT_BYTES):
                response = beside.get(SIGNATURE)
            if response.status == 200:
                yield response.body
        bucket = self.open(repository, token)
        with within_limit(SIGNATURE, BODY_LIMIT_BYTES):
            response = bucket.get(SIGNATURE)
        if response.status == 200:
            yield response.body
        # A credential that may list only its prefix gets AccessDenied for a missing object, so the
        # listing has to show whether the object exists.
        elif not bucket.is_missing(response) and bucket.lists(SIGNATURE):
            raise bucket.refusal(response, f"the object {SIGNATURE}")

    def file_url(self, repository: str, commit: str, entry: ManifestEntry) -> str:
        """Return an object's URL."""
        return self.open(repository, None).url(entry.path)

    def signer(self, repository: str, token: Token | None) -> Signer:
        """Return the object that signs requests to a bucket with this credential."""
        return self.open(repository, token).signer

    def _beside(self, repository: str, url: str, token: Token | None) -> tuple[BucketFolder, str]:
        """Return a client for the folder of the checksum file at `url`, and that file's name."""
        found = self._layout.locate_file(Folder.of_repository(repository).endpoint, url)
        if found is None:
            raise invalid(f"the checksum file must be named as {self._layout.file_address}")
        folder, name = found
        return self.open(folder.repository, token), name

    def _checksum_file(
        self, repository: str, url: str | None, token: Token | None
    ) -> tuple[str, bytes]:
        """Return the checksum file's format, which is one of `CHECKSUM_FILES`, and its content."""
        if not url:
            return _own_checksum_file(self.open(repository, token))
        try:
            bucket, name = self._beside(repository, url, token)
            return _named_checksum_file(bucket, name, url)
        except SourceError as error:
            odd = error.answered or error.cause is Cause.BROKEN
            if not odd or error.reason in _CONCLUSIVE_REASONS or error.cause is Cause.RATE_LIMIT:
                raise
            # An outage never revokes an artifact, so whoever controls the checksum file must not be
            # able to fake one. A real outage also fails this request to the model's bucket. If that
            # bucket answers, the checksum file counts as invalid.
            self.open(repository, token).first_paths(1)
            raise invalid(f"the checksum file {url!a:.200} cannot be used: {error}") from None


def _checksum_url(commit: str) -> str | None:
    """Return the checksum file's URL from a commit of the form `SHA256@URL`, or else None."""
    return commit.partition("@")[2] or None


def _prove_largest(bucket: BucketFolder, selection: FileSelection) -> None:
    """Check that the model is readable, by reading a byte of its largest selected object.

    The checksum file may lie in another bucket. While that is down, a denial still shows here.
    """
    objects = bucket.objects(selection.takes)
    sizes = [(stored.size_bytes, path) for path, stored in objects.items()]
    size_bytes, path = max(sizes, default=(0, ""))
    if not size_bytes:
        raise invalid("there is no object below the prefix")
    bucket.prove(ManifestEntry(path, size_bytes, digest=""))


def _named_checksum_file(bucket: BucketFolder, name: str, url: str) -> tuple[str, bytes]:
    with within_limit("it", BODY_LIMIT_BYTES):
        response = bucket.get(name)
    if bucket.is_missing(response):
        raise invalid(f"there is no checksum file {url!a:.200}; upload it, or correct its name")
    if response.status != 200:
        raise bucket.refusal(response, f"the checksum file {url!a:.200}")
    return kind_of(response.body), response.body


def _own_checksum_file(bucket: BucketFolder) -> tuple[str, bytes]:
    for name in CHECKSUM_FILES:
        with within_limit(name, BODY_LIMIT_BYTES):
            response = bucket.get(name)
        if response.status == 200 and is_web_page(response.headers):
            raise no_proof(response, Cause.WEB_PAGE)
        if response.status == 200:
            return name, response.body
        # With a narrow policy, a missing object is answered with AccessDenied too.
        may_be_missing = s3_error_code(response) == "AccessDenied"
        if not (bucket.is_missing(response) or (may_be_missing and not bucket.lists(name))):
            raise bucket.refusal(response, f"the object {name}")
    raise invalid(
        bucket.object_hint()
        or f"there is no {' or '.join(CHECKSUM_FILES)} at the prefix{_advice_from_listing(bucket)}"
    )


def _advice_from_listing(bucket: BucketFolder) -> str:
    """Return what to do about a missing checksum file, going by one page of the listing."""
    with suppress(SourceError):
        paths = bucket.first_paths(_PAGE)
        if not paths:
            return ", nor any other object: name the model's folder, and check its spelling"
        for path in paths:
            if SUMS in path.upper() or path.endswith(SIGNATURE):
                return f", but {path!a:.200}: correct the prefix, or that file's name"
    return f"; {REMEDY}"
