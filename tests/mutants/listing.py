"""Mutants of the hub clients and of manifests."""

import hashlib
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Any

from gpustack_delivery.api_types import manifest, patterns
from gpustack_delivery.api_types.artifact import ArtifactStatus
from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions import refusals
from gpustack_delivery.decisions.artifacts.outcomes import ResolvedRevision
from gpustack_delivery.decisions.artifacts.resolution import ResolutionAction
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.sources import huggingface, huggingface_entries, modelscope, next_page
from gpustack_delivery.worker.source_queries import SourceQuery
from tests.mutants.seams import Patch, breaks, replacing, wrapping


class _EqualToAll(str):
    """A commit that compares equal to every other."""

    __slots__ = ()
    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False


@breaks("AR-MS-01")
def skips_the_git_cross_check(patch: Patch) -> None:
    patch.setattr(modelscope, "advertised_commit", lambda *_: _EqualToAll())


@breaks("AR-MS-02")
def accepts_a_truncated_listing(patch: Patch) -> None:
    patch.setattr(modelscope, "PAGE_ENTRIES", 1 << 30)


@breaks("AR-MS-03")
def ignores_hub_error_codes(patch: Patch) -> None:
    for module in (modelscope, refusals):
        patch.setattr(module, "model_scope_code", lambda answer: 200 if answer.status == 200 else 0)


@breaks("AR-HF-01")
def stops_at_the_first_page(patch: Patch) -> None:
    patch.setattr(huggingface, "next_page", lambda *_: None)


@breaks("AR-HF-01")
@wrapping(SourceQuery, "run")
def follows_the_branch(original: Any, query: Any, hub: Any, _action: Any) -> Any:
    """Deliberate bug: resolve the revision again at every revalidation."""
    anew = replace(query.artifact, status=ArtifactStatus())
    return original(replace(query, artifact=anew), hub, ResolutionAction.RESOLVE)


@breaks("AR-HF-02")
@wrapping(huggingface, "refusal_of")
def treats_every_404_as_a_missing_revision(original: Any, answer: Any, *more: Any) -> SourceError:
    missing = SourceError(ResolutionReason.REVISION_NOT_FOUND, "there is no such revision")
    if answer.status == 404:
        return missing
    return original(answer, *more)


@breaks("AR-HF-02")
def resolves_a_masked_listing(patch: Patch) -> None:
    patch.setattr(huggingface_entries, "_MASKED", "")


@breaks("AR-HF-03")
def follows_next_links_to_any_host(patch: Patch) -> None:
    patch.setattr(
        huggingface,
        "next_page",
        lambda _, answer: next_page._next_link(answer.headers.get("Link", "")),
    )


@breaks("AR-HF-03")
@wrapping(huggingface, "next_page")
def checks_next_links_by_prefix(original: Any, endpoint: str, response: Any) -> Any:
    """Deliberate bug: take any link whose text begins with the endpoint for one of the hub's."""
    link = next_page._next_link(response.headers.get("Link", ""))
    return link if link and link.startswith(endpoint) else original(endpoint, response)


@breaks("AR-DIG-01")
def sorts_paths_case_insensitively(patch: Patch) -> None:
    sort_key = manifest._sort_key
    patch.setattr(manifest, "_sort_key", lambda entry: (entry.path.lower(), sort_key(entry)))


@breaks("AR-DIG-02")
def skips_bad_entries(patch: Patch) -> None:

    def good(entry: Any) -> bool:
        try:
            manifest._check(entry)
        except SourceError:
            return False
        return True

    _change_entries(patch, lambda entries: [entry for entry in entries if good(entry)])


@breaks("AR-DIG-02")
def accepts_duplicate_entries(patch: Patch) -> None:
    _change_entries(patch, lambda entries: list(dict.fromkeys(entries)))


@breaks("AR-DIG-03")
@wrapping(SourceQuery, "run")
def includes_the_hub_in_the_digest(original: Any, query: Any, hub: Any, action: Any) -> Any:
    outcome = original(query, hub, action)
    source = query.source
    if source.kind is SourceKind.HUGGING_FACE or not isinstance(outcome, ResolvedRevision):
        return outcome
    salted = hashlib.sha256(f"{source.kind} {outcome.manifest_digest}".encode())
    return replace(outcome, manifest_digest=f"sha256:{salted.hexdigest()}")


@breaks("AR-RES-05")
@replacing(patterns, "matches")
def stops_stars_at_slashes(pattern: str, path: str) -> bool:
    """Deliberate bug: do not let `*` in a file pattern match a slash."""
    if pattern.endswith("/"):
        return path.startswith(pattern)
    wanted = pattern.split("/")
    segments = path.split("/")
    return len(wanted) == len(segments) and all(map(fnmatchcase, segments, wanted, strict=True))


def _change_entries(patch: Patch, change: Any) -> None:
    """Patch `Manifest.of` to pass a model's file list through `change` first."""
    of = Manifest.of
    patch.setattr(Manifest, "of", lambda entries: of(change(entries)))
