"""artifact#resolution-and-revalidation: ModelScope, whose API is checked against git."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final
from urllib.parse import unquote

import pytest

from emulator.hubs.broken_bodies import HubHangup
from emulator.hubs.faults import Fault
from emulator.hubs.modelscope import ModelScopeQuirks
from emulator.hubs.wrong_answers import HtmlPage, Rewrite, Status
from spec_tests.conditions import wait_for_resolution
from spec_tests.contract import ExpectedFile, ExpectedTree
from spec_tests.model_scope import ModelScopeWorld, as_listed
from spec_tests.scenario import World, Worlds
from spec_tests.worlds import TINY, HubRepository

pytestmark = pytest.mark.feature("modelscope")
COMMITS: Final = "/api/v1/models/acme/tiny/commits"
FILES: Final = "/api/v1/models/acme/tiny/repo/files"
GIT: Final = "/acme/tiny.git/info/refs"


@pytest.fixture
def scope(world: World) -> ModelScopeWorld:
    """Give the world's ModelScope."""
    return ModelScopeWorld(world)


@pytest.mark.rule("AR-MS-01")
@pytest.mark.parametrize("revision", ["master", "dev", "v1", "annotated"])
def test_a_ref_is_resolved_by_both_api_and_git(scope: ModelScopeWorld, revision: str) -> None:
    """Both the API and git are queried; an annotated tag resolves to its commit."""
    repository = scope.repository()
    commit = repository.hub.commit({"config.json": b"dev"}, branch="dev")
    repository.hub.point("refs/tags/v1", commit)
    repository.hub.tag("annotated", commit)
    expected = repository.commit if revision == "master" else commit
    artifact = scope.unresolved("a", repository, revision=revision)
    assert wait_for_resolution(scope.world, artifact) == ("True", "Resolved")
    assert scope.world.resolved(artifact)["revision"] == expected
    assert scope.requests(COMMITS), "the commits API was not called"
    assert scope.requests(GIT), "git's refs were not read"
    assert all(f"Revision={expected}" in entry.query for entry in scope.requests(FILES))


@pytest.mark.rule("AR-MS-01")
def test_a_full_commit_needs_no_lookup(scope: ModelScopeWorld) -> None:
    """A full commit hash needs no lookup, even after the branch has moved."""
    repository = scope.repository()
    repository.hub.commit({"config.json": b"later"}, branch="master")
    artifact = scope.unresolved("a", repository, revision=repository.commit)
    assert wait_for_resolution(scope.world, artifact) == ("True", "Resolved")
    resolved = scope.world.resolved(artifact)
    assert resolved["revision"] == repository.commit
    assert resolved["manifestDigest"] == repository.tree.digest
    assert not scope.requests(COMMITS)
    assert not scope.requests(GIT)


def wrong_commit(commit: str) -> Rewrite:
    """Return a fault: the commits API names another commit."""
    return Rewrite(lambda answer: answer | {"Data": {"Commit": [{"Id": commit}]}})


@pytest.mark.rule("AR-MS-01")
def test_different_commits_from_api_and_git_are_an_outage(scope: ModelScopeWorld) -> None:
    """While the API and git name different commits, the source is unavailable."""
    repository = scope.repository()
    other = repository.hub.commit({"config.json": b"dev"}, branch="dev")
    rule = scope.hub.faults.add(wrong_commit(other), at="info")
    artifact = scope.unresolved("a", repository)
    assert wait_for_resolution(scope.world, artifact) == ("False", "SourceUnavailable")
    assert scope.world.resolved(artifact) == {}
    assert not scope.requests(FILES), "the tree was listed"
    scope.hub.faults.remove(rule)
    scope.world.until(
        lambda: scope.world.resolution(artifact) == ("True", "Resolved"),
        "it resolves once they agree",
        within_seconds=90,
    )
    assert scope.world.resolved(artifact)["revision"] == repository.commit


@pytest.mark.rule("AR-MS-01")
def test_an_unknown_ref_is_not_the_default_branch(world: World) -> None:
    """If the API falls back to the default branch, the cross-check with git detects it."""
    scope = ModelScopeWorld(world, ModelScopeQuirks(unknown_ref_is_default=True))
    artifact = scope.unresolved("a", scope.repository(), revision="no-such-branch")
    assert wait_for_resolution(world, artifact) == ("False", "SourceUnavailable")
    assert world.resolved(artifact) == {}


@pytest.mark.rule("AR-MS-01")
def test_a_git_error_is_an_outage(scope: ModelScopeWorld) -> None:
    """Any error from git makes the source unavailable."""
    for number, name in enumerate(("401", "404", "500", "a closed connection", "a sign-in page")):
        scope.hub.faults.clear()
        scope.hub.faults.add(HUB_ERRORS[name][0], at="git")
        artifact = scope.unresolved(f"a{number}", scope.repository(f"acme/r{number}"))
        found = wait_for_resolution(scope.world, artifact)
        assert found == ("False", "SourceUnavailable"), f"after {name} from git"


@pytest.mark.rule("AR-MS-01")
def test_git_gets_the_token_of_a_private_repository(scope: ModelScopeWorld) -> None:
    """A private repository resolves by its token, which the API and git both get."""
    repository = scope.repository(private=True)
    artifact = scope.unresolved("a", repository)
    assert wait_for_resolution(scope.world, artifact) == ("True", "Resolved")
    for route in (COMMITS, GIT, FILES):
        assert any(entry.authorized for entry in scope.requests(route)), f"no token for {route}"


def wide_tree(directories: int, files: int, within: str = "") -> ExpectedTree:
    """Return a tree of so many directories of so many files each, and one file at the root."""
    below = (
        ExpectedFile(f"{within}d{directory}/{number}.txt", b"%d" % number, lfs=False)
        for directory in range(directories)
        for number in range(files)
    )
    return ExpectedTree((ExpectedFile("config.json", b"{}", lfs=False), *below))


@pytest.mark.rule("AR-MS-02")
def test_a_truncated_listing_is_completed_per_directory(scope: ModelScopeWorld) -> None:
    """A truncated listing of 3,600 files is completed directory by directory, at any depth."""
    tree = wide_tree(3, 1200, within="all/")
    repository = scope.repository(tree=tree)
    artifact = scope.unresolved("a", repository)
    assert wait_for_resolution(scope.world, artifact) == ("True", "Resolved")
    resolved = scope.world.resolved(artifact)
    assert resolved["manifestDigest"] == as_listed(tree).digest
    assert resolved["fileCount"] == 3601
    logged = [unquote(entry.query) for entry in scope.requests(FILES)]
    for directory in range(3):
        assert any(f"Root=all/d{directory}" in query for query in logged), "not listed again"


@pytest.mark.rule("AR-MS-02")
@pytest.mark.parametrize("entries", [2999, 3000])
def test_a_listing_of_3000_entries_counts_as_truncated(
    scope: ModelScopeWorld, entries: int
) -> None:
    """A listing is complete at 2999 entries and truncated at 3000, directories included."""
    tree = wide_tree(1, entries - 2)  # the root's file and the directory are entries too
    artifact = scope.unresolved("a", scope.repository(tree=tree))
    assert wait_for_resolution(scope.world, artifact) == ("True", "Resolved")
    assert scope.world.resolved(artifact)["fileCount"] == entries - 1
    if entries == 3000:
        assert any("Root=d0" in entry.query for entry in scope.requests(FILES)), "not listed again"


@pytest.mark.rule("AR-MS-02")
@pytest.mark.parametrize("directories", [0, 1])
def test_too_many_direct_children_are_an_outage(scope: ModelScopeWorld, directories: int) -> None:
    """A directory of 3000 files cannot be listed whole, at the root or below it."""
    files = tuple(
        ExpectedFile(f"{'d/' * directories}{n}.txt", b"x", lfs=False) for n in range(3000)
    )
    artifact = scope.unresolved("a", scope.repository(tree=ExpectedTree(files)))
    assert wait_for_resolution(scope.world, artifact) == ("False", "SourceUnavailable")
    assert scope.world.resolved(artifact) == {}


def without_digest(value: Any) -> Callable[[Any], Any]:
    """Return a change of a listing: one file's SHA-256 is something else."""

    def change(answer: Any) -> Any:
        files = answer["Data"]["Files"]
        odd = next(file for file in files if file["Path"] == "config.json")
        odd["Sha256"] = value
        return answer

    return change


@pytest.mark.rule("AR-MS-02", "AR-DIG-02")
@pytest.mark.parametrize("value", ["", None, "A" * 64, "a" * 40], ids=str)
def test_every_file_must_carry_its_sha256(scope: ModelScopeWorld, value: object) -> None:
    """One file without a SHA-256 makes the artifact InvalidManifest."""
    scope.hub.faults.add(Rewrite(without_digest(value)), at="tree")
    artifact = scope.unresolved("a", scope.repository())
    assert wait_for_resolution(scope.world, artifact) == ("False", "InvalidManifest")


@pytest.mark.rule("AR-DIG-01", "AR-DIG-03")
def test_the_manifest_uses_only_sha256(scope: ModelScopeWorld) -> None:
    """The canonical manifest has a SHA-256 for every file, wherever the repository is."""
    first = scope.unresolved("first", scope.repository())
    moved = scope.unresolved("second", scope.repository("somebody/else"), namespace="team-b")
    for artifact in (first, moved):
        assert wait_for_resolution(scope.world, artifact) == ("True", "Resolved")
        resolved = scope.world.resolved(artifact)
        assert resolved["manifestDigest"] == as_listed(TINY).digest != TINY.digest
        assert (resolved["fileCount"], resolved["sizeBytes"]) == (4, TINY.size_bytes)


def envelope(code: int) -> Rewrite:
    """Return a fault: an HTTP 200 response whose envelope reports an error."""
    return Rewrite(lambda _: {"Code": code, "Message": "no", "Data": None, "Success": False})


def api_error(status: int, code: int) -> Status:
    """Return a fault: a response with a status and an envelope."""
    return Status(status, f'{{"Code": {code}, "Message": "no", "Data": null}}')


HUB_ERRORS: Final[dict[str, tuple[Fault, str]]] = {
    "10990101004": (envelope(10990101004), "RevisionNotFound"),
    "404 10990101004": (api_error(404, 10990101004), "RevisionNotFound"),
    "500 10990101004": (api_error(500, 10990101004), "RevisionNotFound"),
    "10010205001": (envelope(10010205001), "AccessDenied"),
    "500 10010205001": (api_error(500, 10010205001), "AccessDenied"),
    "10010200001": (envelope(10010200001), "AccessDenied"),
    "401": (Status(401), "AccessDenied"),
    "403": (Status(403), "AccessDenied"),
    "404": (Status(404), "AccessDenied"),
    "404 another code": (api_error(404, 10010299999), "AccessDenied"),
    "another code": (envelope(10010299999), "SourceUnavailable"),
    "500": (Status(500), "SourceUnavailable"),
    "a closed connection": (HubHangup(), "SourceUnavailable"),
    "a sign-in page": (HtmlPage(), "SourceUnavailable"),
    "429": (Status(429, retry_after=1), "SourceUnavailable"),  # last: clients may pause
}


@pytest.mark.rule("AR-MS-03")
@pytest.mark.parametrize("place", ["info", "tree"])
def test_hub_errors_map_to_reasons(scope: ModelScopeWorld, place: str) -> None:
    """The envelope's code counts first, then the status, and all else is SourceUnavailable."""
    for number, (name, (fault, reason)) in enumerate(HUB_ERRORS.items()):
        scope.hub.faults.clear()
        scope.hub.faults.add(fault, at=place)
        artifact = scope.unresolved(f"a{number}", scope.repository(f"acme/r{number}"))
        assert wait_for_resolution(scope.world, artifact) == ("False", reason), f"after {name}"


@pytest.mark.rule("AR-MS-03")
@pytest.mark.parametrize("kind", ["missing", "private"])
def test_an_unreadable_repository_is_access_denied(scope: ModelScopeWorld, kind: str) -> None:
    """Missing and private both read AccessDenied to somebody without a token."""
    if kind == "private":
        scope.repository("acme/closed", private=True)
    artifact = scope.unresolved("a", HubRepository("acme/closed", "", TINY, None))
    assert wait_for_resolution(scope.world, artifact) == ("False", "AccessDenied")


@pytest.mark.rule("AR-MS-03")
def test_an_unknown_revision_is_not_found(scope: ModelScopeWorld) -> None:
    """The hub's code for an unknown revision is RevisionNotFound."""
    artifact = scope.unresolved("a", scope.repository(), revision="no-such-branch")
    assert wait_for_resolution(scope.world, artifact) == ("False", "RevisionNotFound")


@pytest.mark.rule("NS-AUT-06")
@pytest.mark.parametrize("private", [False, True], ids=["public", "private"])
def test_a_node_delivers_from_model_scope(worlds: Worlds, *, private: bool) -> None:
    """A Pod that mounts such an artifact reads its files, small and large, byte by byte."""
    world = worlds(worker=True)
    scope = ModelScopeWorld(world)
    artifact = scope.unresolved("a", scope.repository(private=private))
    assert wait_for_resolution(world, artifact) == ("True", "Resolved")
    assert artifact.digest == world.resolved(artifact)["manifestDigest"]
    world.until(lambda: world.node.store() or None, "the node's object", within_seconds=60)
    pod = world.pod(artifact)
    pod.wait_until_running()
    assert {path: world.node.read_pod(pod, path) for path in TINY.contents()} == TINY.contents()
    assert not world.hub_requests("*acme/tiny*"), "the other hub was asked"
    assert not any(entry.authorized for entry in scope.requests(host="cdn"))
