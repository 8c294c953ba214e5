"""Finds a revision's signatures and compares what they sign with its listing.

Weights are not read: nodes verify them against the listed digests. Only a file that a hub lists
by Git's SHA-1 is fetched, to get its SHA-256.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from gpustack_delivery.errors import HubFault, ResolutionReason
from gpustack_delivery.net.http import BODY_LIMIT_BYTES
from gpustack_delivery.ports import Hub
from gpustack_delivery.redaction import Token
from gpustack_delivery.signatures.bundles import not_signed, verify_bundle
from gpustack_delivery.signatures.policy import TrustedSigner
from gpustack_delivery.sources.checksums import SIGNATURE, is_wanted, needs_checksum, stored_path
from gpustack_delivery.sources.hub_api import for_each, unavailable
from gpustack_delivery.vocabulary.manifest import ManifestEntry
from gpustack_delivery.vocabulary.patterns import Patterns

# A hub writes .gitattributes itself, after the folder was signed.
_NEVER_SIGNED: Final = frozenset({SIGNATURE, ".gitattributes"})


@dataclass(frozen=True, slots=True)
class ListedRevision:
    """A commit with its selected files and its signature file, and the patterns."""

    hub: Hub
    repository: str
    commit: str
    token: Token | None
    files: Sequence[ManifestEntry]
    patterns: Patterns


@dataclass(frozen=True, slots=True)
class SignatureCheck:
    """Whose signatures count, and the time at which certificates must be valid."""

    signers: Sequence[TrustedSigner]
    now: float

    def signer_of(self, revision: ListedRevision) -> str:
        """Return the label of a signer who has signed every selected file.

        Raises:
            HubFault: `NotSigned` if there is none, or the hub's own failure.
        """
        refusal = None
        for bundle in _bundles(revision):
            try:
                statement = verify_bundle(bundle, self.signers, self.now)
            except HubFault as fault:
                refusal = refusal or fault
                continue
            if statement.files is not None:
                difference = _difference(revision, statement.files)
            elif revision.commit not in statement.manifests:
                difference = "the signature is of another artifact"
            else:
                difference = ""
            if not difference:
                return statement.signer
            refusal = not_signed(difference)
        raise refusal or not_signed(
            f"this namespace takes only signed models, and there is no {SIGNATURE} beside the "
            "weights: sign the folder with model-signing, or a registry's artifact with cosign 3"
        )


def _bundles(revision: ListedRevision) -> Iterator[bytes]:
    yield from (_read(revision, entry) for entry in revision.files if entry.path == SIGNATURE)
    yield from revision.hub.signatures(revision.repository, revision.commit, revision.token)


def _difference(revision: ListedRevision, signed: Mapping[str, str]) -> str:
    """Return how the selected files differ from the signed ones, "" if they do not."""
    listed, keeps = {entry.path: entry for entry in revision.files}, revision.patterns.keeps
    wanted = {stored_path(path, listed) or path: digest for path, digest in signed.items()}
    kept = [listed[path] for path in filter(keeps, listed.keys() - _NEVER_SIGNED)]
    if added := [entry.path for entry in kept if entry.path not in wanted]:
        return f"the signature leaves out {_name(added)}: sign anew, or use ignorePatterns"
    # The signer also takes in hidden files, such as a download's cache, which nobody uploads.
    absent = filter(needs_checksum, wanted.keys() - listed)
    if gone := [path for path in absent if is_wanted(path, revision.patterns)]:
        return f"the source lacks the signed {_name(gone)}: finish the upload, or sign anew"
    found = {entry.path: entry.hex for entry in kept if entry.algorithm == "sha256"}

    def hash_file(entry: ManifestEntry) -> None:
        found[entry.path] = hashlib.sha256(_read(revision, entry)).hexdigest()

    for_each(hash_file, [entry for entry in kept if entry.path not in found])
    if changed := [path for path, digest in found.items() if digest != wanted[path]]:
        return f"{_name(changed)} changed after signing: find out why, or sign anew"
    return ""


def _read(revision: ListedRevision, entry: ManifestEntry) -> bytes:
    """Return a small file, which is then known to be the one that nodes will accept."""
    if entry.size_bytes > BODY_LIMIT_BYTES:
        message = (
            f"{entry.path!a:.200} must be read to check the signature, but is over "
            f"{BODY_LIMIT_BYTES >> 20} MiB; a file in Git LFS is not read"
        )
        raise HubFault(ResolutionReason.NOT_SIGNED, message)
    content = revision.hub.read_file(revision.repository, revision.commit, entry, revision.token)
    if entry.algorithm == "sha256":
        digest = hashlib.sha256(content)
    else:
        digest = hashlib.sha1(b"blob %d\0%b" % (len(content), content), usedforsecurity=False)
    if digest.hexdigest() != entry.hex:
        raise unavailable(f"the source sends another {entry.path!a:.200} than it lists")
    return content


def _name(paths: Sequence[str]) -> str:
    more = f" and {len(paths) - 1} more" if len(paths) > 1 else ""
    return f"{min(paths)!a:.200}{more}"
