"""Mutants of the hub clients and of manifests."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Any

from gpustack_delivery.adapters import huggingface, huggingface_entries, modelscope, next_page
from gpustack_delivery.decisions.outcomes import ResolvedRevision
from gpustack_delivery.decisions.resolution import ResolutionAction
from gpustack_delivery.errors import HubFault, ResolutionReason
from gpustack_delivery.vocabulary import manifest, patterns
from gpustack_delivery.vocabulary.artifact import ArtifactStatus, HubKind
from gpustack_delivery.vocabulary.manifest import Manifest
from gpustack_delivery.worker import artifact_sources
from tests.mutants.seams import Patch, breaks


class _EqualToAll(str):
    """A commit that compares equal to every other."""

    __slots__ = ()
    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False


@breaks("AR-MS-01")
def believes_the_hub_alone(patch: Patch) -> None:
    """Let git agree with whatever the hub names."""
    patch.setattr(modelscope, "advertised_commit", lambda *_: _EqualToAll())


@breaks("AR-MS-02")
def takes_a_cut_listing_for_whole(patch: Patch) -> None:
    """Never list a directory by itself."""
    patch.setattr(modelscope, "PAGE_ENTRIES", 1 << 30)


@breaks("AR-MS-03")
def knows_no_codes(patch: Patch) -> None:
    """Go by the HTTP status alone."""
    patch.setattr(modelscope, "_code", lambda answer: 200 if answer.status == 200 else 0)


@breaks("AR-HF-01")
def stops_at_the_first_page(patch: Patch) -> None:
    """Follow no link to a next page."""
    patch.setattr(huggingface, "next_page", lambda *_: "")


@breaks("AR-HF-01")
def follows_the_branch(patch: Patch) -> None:
    """Resolve the revision anew whenever the hub is asked."""
    ask = artifact_sources._query_hub

    def asked(hub: Any, artifact: Any, source: Any, _action: Any, token: Any) -> Any:
        return ask(
            hub, replace(artifact, status=ArtifactStatus()), source, ResolutionAction.RESOLVE, token
        )

    patch.setattr(artifact_sources, "_query_hub", asked)


@breaks("AR-HF-02")
def takes_every_404_for_a_missing_revision(patch: Patch) -> None:
    """Believe that a repository is there which one may not see."""
    refusal = huggingface._refusal

    def refused(answer: Any) -> HubFault:
        missing = HubFault(ResolutionReason.REVISION_NOT_FOUND, "there is no such revision")
        return missing if answer.status == 404 else refusal(answer)

    patch.setattr(huggingface, "_refusal", refused)


@breaks("AR-HF-02")
def believes_masked_digests(patch: Patch) -> None:
    """Read a digest of stars as any other."""
    patch.setattr(huggingface_entries, "_MASKED", "")


@breaks("AR-HF-03")
def follows_every_next_page(patch: Patch) -> None:
    """Ask for the next page wherever it is said to be."""
    patch.setattr(
        huggingface,
        "next_page",
        lambda _, answer: next_page._next_link(answer.headers.get("Link", "")),
    )


@breaks("AR-DIG-01")
def sorts_paths_without_case(patch: Patch) -> None:
    """Sort a manifest as a person would."""
    sort_key = manifest._sort_key
    patch.setattr(manifest, "_sort_key", lambda entry: (entry.path.lower(), sort_key(entry)))


@breaks("AR-DIG-02")
def skips_bad_entries(patch: Patch) -> None:
    """Deliver what can be delivered."""

    def good(entry: Any) -> bool:
        try:
            manifest._check(entry)
        except HubFault:
            return False
        return True

    _change_entries(patch, lambda entries: [entry for entry in entries if good(entry)])


@breaks("AR-DIG-02")
def takes_an_entry_twice(patch: Patch) -> None:
    """Forgive a listing that says the same thing again."""
    _change_entries(patch, lambda entries: list(dict.fromkeys(entries)))


@breaks("AR-DIG-03")
def tells_hubs_apart(patch: Patch) -> None:
    """Have the digest name the hub of ModelScope's files."""
    ask = artifact_sources._query_hub

    def asked(hub: Any, artifact: Any, source: Any, *given: Any) -> Any:
        outcome = ask(hub, artifact, source, *given)
        if source.hub is HubKind.HUGGING_FACE or not isinstance(outcome, ResolvedRevision):
            return outcome
        salted = hashlib.sha256(f"{source.hub} {outcome.manifest_digest}".encode())
        return replace(outcome, manifest_digest=f"sha256:{salted.hexdigest()}")

    patch.setattr(artifact_sources, "_query_hub", asked)


@breaks("AR-RES-05")
def stops_stars_at_slashes(patch: Patch) -> None:
    """Match a path segment by segment, as shells do."""

    def matches(pattern: str, path: str) -> bool:
        if pattern.endswith("/"):
            return path.startswith(pattern)
        wanted, segments = pattern.split("/"), path.split("/")
        return len(wanted) == len(segments) and all(map(fnmatchcase, segments, wanted))

    patch.setattr(patterns, "matches", matches)


def _change_entries(patch: Patch, change: Any) -> None:
    """Make manifests of other entries than were listed."""
    of = Manifest.of
    patch.setattr(Manifest, "of", lambda entries: of(change(entries)))
