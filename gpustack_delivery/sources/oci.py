"""The client for OCI registries, for artifacts whose layers are plain files.

One manifest then has the path, size and SHA-256 of every file, and its digest plays the commit's
part. A manifest can name any blob, so an artifact resolves only if its repository has every one.
That is the registry's word, and a tenant may run the registry: digests are scoped to it.

    404 with MANIFEST_UNKNOWN           RevisionNotFound
    401, 403, any other 404             AccessDenied
    an index, an image, an archive      InvalidManifest, with the remedy
    everything else, and no response    SourceUnavailable
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final
from urllib.parse import urljoin

from gpustack_delivery.causes import Cause, is_web_page
from gpustack_delivery.errors import HubFault, ResolutionReason
from gpustack_delivery.net.http import Http, HttpResponse
from gpustack_delivery.ports import Hub
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.hub_api import (
    ask_for_file,
    call,
    decode,
    for_each,
    get_file,
    invalid,
    named_endpoint,
    no_proof,
    refusal_of,
    revision_not_found,
    unavailable,
    within_limit,
)
from gpustack_delivery.sources.oci_login import RegistryLogin
from gpustack_delivery.vocabulary.manifest import ManifestEntry, is_digest, scoped_digest
from gpustack_delivery.vocabulary.patterns import EVERYTHING, FileSelection, Patterns
from gpustack_delivery.vocabulary.sources import HubKind
from gpustack_delivery.vocabulary.sources.registries import REPOSITORY, REVISION

MANIFEST_BYTES: Final = 4 << 20
"""What the distribution specification asks registries to accept."""

_ACCEPT: Final = {
    # Also what is refused below: a registry answers 404 for a type that is not accepted.
    "Accept": "application/vnd.oci.image.manifest.v1+json, "
    "application/vnd.oci.image.index.v1+json, "
    "application/vnd.docker.distribution.manifest.v2+json, "
    "application/vnd.docker.distribution.manifest.list.v2+json"
}
_IMAGE_CONFIGS: Final = (
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
)
_MODEL_PATH: Final = "org.cncf.model.filepath"
_TITLE: Final = "org.opencontainers.image.title"
_PACKED_FOLDER: Final = "io.deis.oras.content.unpack"
_ORAS_FILE: Final = "application/vnd.oci.image.layer.v1.tar"  # no archive, if it has a title
_ARCHIVE: Final = re.compile(r"[.+](?:tar|gzip|zstd)$")
_BUNDLE: Final = "application/vnd.dev.sigstore.bundle"
_MOST_REFERRERS: Final = 64
_REPACK: Final = (
    "push each file as a layer of its own: `oras push REFERENCE FILE...` with files in place of "
    "folders, or a ModelPack with raw layers"
)


class Registries(Hub):
    """`ports.Hub` for OCI registries; thread-safe.

    Args:
        registries: the value of the Setting that names them.
        http: the HTTP client.
    """

    def __init__(self, registries: str, http: Http) -> None:
        self._registries = registries
        self._http = http
        self._logins: dict[tuple[str, Token | None], RegistryLogin] = {}

    def resolve(self, repository: str, revision: str, token: Token | None) -> str:
        """Return the digest of the manifest that a tag or digest names now."""
        return _digest(self.manifest(repository, revision, token))

    def list_tree(
        self,
        repository: str,
        commit: str,
        token: Token | None,
        selection: FileSelection | None = None,
    ) -> tuple[ManifestEntry, ...]:
        """Return a manifest's selected layers."""
        manifest = decode(self.manifest(repository, commit, token), dict)
        config, layers = manifest.get("config"), manifest.get("layers")
        if "manifests" in manifest:
            raise invalid(
                "the reference names an index; name one of its manifests by digest, or use the "
                "source `image` for a container image"
            )
        if isinstance(config, dict) and config.get("mediaType") in _IMAGE_CONFIGS:
            raise invalid(f"the reference names an image; use the source `image`, or {_REPACK}")
        if not isinstance(layers, list):
            raise invalid(f"the manifest has no layers; {_REPACK}")
        registry, selection = repository.partition("/")[0], selection or FileSelection()
        return tuple(_entry(layer, registry) for layer in layers if _is_taken(layer, selection))

    def prove(
        self, repository: str, commit: str, files: Sequence[ManifestEntry], token: Token | None
    ) -> None:
        """Check that the repository has every blob, and that nodes may go where it keeps them."""
        login = self.signer(repository, token)

        def check(response: HttpResponse, entry: ManifestEntry) -> None:
            if response.status == 404:
                raise invalid(
                    f"the repository lacks the blob of {entry.path!a:.200}; push it again"
                )
            if not 200 <= response.status < 400:
                raise _refusal(response)
            target = response.headers.get("Location", "") if response.status >= 300 else ""
            if target and not login.may_follow(url := urljoin(response.url, target)):
                raise unavailable(login.out_of_bounds(url, "storage"))

        def find(entry: ManifestEntry) -> None:
            check(ask_for_file(self._http, self.file_url(repository, commit, entry), login), entry)

        # Some registries redirect only a GET. It also logs in once, before the many requests.
        largest = max(files, key=lambda entry: entry.size_bytes)
        url = self.file_url(repository, commit, largest)
        check(call(self._http, "GET", url, login, follow=False, limit_bytes=0), largest)
        for_each(find, files)

    def probe(
        self, repository: str, commit: str, token: Token | None, patterns: Patterns = EVERYTHING
    ) -> None:
        """Check that the manifest can still be read."""
        self.manifest(repository, commit, token)

    def read_file(
        self, repository: str, commit: str, entry: ManifestEntry, token: Token | None
    ) -> bytes:
        """Download a small file."""
        url = self.file_url(repository, commit, entry)
        return get_file(self._http, url, self.signer(repository, token))

    def signatures(self, repository: str, commit: str, token: Token | None) -> Iterator[bytes]:
        """Yield the bundles among a manifest's referrers, where cosign 3 puts them."""
        login = self.signer(repository, token)
        # The index does not always have an entry's true artifactType, so each is opened.
        for digest in self._referrers(repository, commit, token)[-_MOST_REFERRERS:]:
            try:
                manifest = decode(self.manifest(repository, digest, token), dict)
            except HubFault as fault:
                if fault.reason is not ResolutionReason.REVISION_NOT_FOUND:
                    raise
                continue  # deleted, and still in the index
            for blob in _digests(manifest.get("layers"), _BUNDLE)[:1]:
                yield get_file(self._http, f"{self._url(repository)}/blobs/{blob}", login)

    def file_url(self, repository: str, commit: str, entry: ManifestEntry) -> str:
        """Return a blob's URL."""
        return f"{self._url(repository)}/blobs/sha256:{entry.hex}"

    def signer(self, repository: str, token: Token | None) -> RegistryLogin:
        """Return the one login of a repository and credential, which keeps its token."""
        name, _, path = repository.partition("/")
        registry = named_endpoint(HubKind.OCI, self._registries, name)
        login = RegistryLogin(self._http, registry, path, token)
        return self._logins.setdefault((repository, token), login)

    def manifest(self, repository: str, revision: str, token: Token | None) -> HttpResponse:
        """Request the manifest of a tag, or of a digest, which it is checked against."""
        if not REVISION.fullmatch(revision):
            raise invalid("the reference has neither a tag nor a digest")
        url, login = f"{self._url(repository)}/manifests/{revision}", self.signer(repository, token)
        with within_limit("the registry's manifest", MANIFEST_BYTES):
            response = call(
                self._http, "GET", url, login, headers=_ACCEPT, limit_bytes=MANIFEST_BYTES
            )
        if response.status != 200:
            raise _refusal(response)
        if is_web_page(response.headers):
            raise no_proof(response, Cause.WEB_PAGE)
        if is_digest(revision) and _digest(response) != revision:
            raise no_proof(response, "another manifest than the digest names")
        return response

    def _referrers(self, repository: str, commit: str, token: Token | None) -> list[str]:
        url, login = f"{self._url(repository)}/referrers/{commit}", self.signer(repository, token)
        response = call(self._http, "GET", url, login, headers=_ACCEPT, limit_bytes=MANIFEST_BYTES)
        if response.status in {400, 404, 405, 406}:  # without that API, clients keep them in a tag
            try:
                response = self.manifest(repository, commit.replace(":", "-"), token)
            except HubFault as fault:
                if fault.reason is not ResolutionReason.REVISION_NOT_FOUND:
                    raise
                return []
        elif response.status != 200:
            raise _refusal(response)
        return _digests(decode(response, dict).get("manifests"))

    def _url(self, repository: str) -> str:
        if not REPOSITORY.fullmatch(repository):  # again, since a webhook can be taken away
            raise invalid("the reference must be REGISTRY/PATH with a tag or a digest")
        name, _, path = repository.partition("/")
        return f"{named_endpoint(HubKind.OCI, self._registries, name).url}/v2/{path}"


def _digest(response: HttpResponse) -> str:
    return f"sha256:{hashlib.sha256(response.body).hexdigest()}"


def _digests(descriptors: Any, media_type: str = "") -> list[str]:
    """Return the digests of the well-formed descriptors whose type begins with `media_type`."""
    return [
        one["digest"]
        for one in (descriptors if isinstance(descriptors, list) else ())
        if isinstance(one, dict)
        and is_digest(str(one.get("digest")))
        and str(one.get("mediaType")).startswith(media_type)
    ]


def _is_taken(layer: Any, selection: FileSelection) -> bool:
    notes = layer.get("annotations") if isinstance(layer, dict) else None
    notes = notes if isinstance(notes, dict) else {}
    path = str(notes.get(_MODEL_PATH) or notes.get(_TITLE) or "").removeprefix("./")
    # A packed folder may hold files that the patterns keep, although they do not keep its name.
    if notes.get(_PACKED_FOLDER) == "true" and not selection.patterns.ignores(path):
        return selection.enters(path)
    return selection.takes(path)


def _entry(layer: Any, registry: str) -> ManifestEntry:
    try:
        notes, size, digest = layer.get("annotations") or {}, layer["size"], layer["digest"]
        path = notes.get(_MODEL_PATH) or notes.get(_TITLE) or ""
        by_oras = layer["mediaType"] == _ORAS_FILE and _TITLE in notes
        packed = _ARCHIVE.search(layer["mediaType"]) and not by_oras
        readable = isinstance(path, str) and type(size) is int and is_digest(digest)
    except (AttributeError, KeyError, TypeError):
        readable = False
    if not readable:
        raise invalid("the manifest has a layer without a type, a size or a SHA-256")
    if not path:
        raise invalid(f"the manifest has a layer that names no file; {_REPACK}")
    if packed or notes.get(_PACKED_FOLDER) == "true":
        raise invalid(f"the layer {path!a:.200} is an archive; {_REPACK}; or ignore it")
    if layer.get("urls"):
        raise invalid(f"the layer {path!a:.200} lies outside the registry; {_REPACK}")
    scoped = scoped_digest(digest.removeprefix("sha256:"), (HubKind.OCI.value, registry))
    return ManifestEntry(path.removeprefix("./"), size, scoped)


def _refusal(response: HttpResponse) -> HubFault:
    unknown = response.status == 404 and b"MANIFEST_UNKNOWN" in response.body
    return revision_not_found() if unknown else refusal_of(response)
