"""artifact#resolution-and-revalidation: ModelScope, whose API is checked against git."""

from collections.abc import Callable
from typing import Any, Final

import pytest

from emulator.hubs.broken_bodies import HubHangup
from emulator.hubs.faults import Fault
from emulator.hubs.modelscope import ModelScopeQuirks
from emulator.hubs.wrong_answers import HtmlPage, Rewrite, Status
from spec_tests.conditions import (
    fails_to_resolve,
    healthy,
    resolves,
    resolves_to,
    wait_for_resolution,
)
from spec_tests.contract import ExpectedFile, ExpectedTree
from spec_tests.judging import judging
from spec_tests.model_scope import ModelScopeWorld, as_listed
from spec_tests.scenario import World, Worlds
from spec_tests.worlds import TINY, HubRepository

pytestmark = [pytest.mark.worker, pytest.mark.feature("modelscope")]
COMMITS: Final = "/api/v1/models/acme/tiny/commits"
FILES: Final = "/api/v1/models/acme/tiny/repo/files"
GIT: Final = "/acme/tiny.git/info/refs"


@pytest.fixture
def scope(world: World) -> ModelScopeWorld:
    """Give access to the test world's ModelScope hub."""
    return ModelScopeWorld(world)


@pytest.mark.rule("AR-MS-01")
def test_a_ref_is_resolved_by_both_api_and_git(scope: ModelScopeWorld) -> None:
    """Artifacts name branches with similar names, a tag and an annotated tag, and then a branch
    that has moved. Each must resolve to its own commit, after a request to the API and to git.
    """
    repository = scope.repository()
    commits = {"master": repository.commit}
    for branch in ("dev", "a/dev", "z/dev", "dev2", "deadbeef", "a#b+c&d", "g" * 40, "a" * 41):
        commits[branch] = repository.hub.commit({"config.json": branch.encode()}, branch=branch)
    commits["v1"] = commits["annotated"] = commits["dev"]
    repository.hub.point("refs/tags/v1", commits["v1"])
    repository.hub.tag("annotated", commits["annotated"])

    def check(name: str, revision: str, commit: str) -> None:
        scope.world.advance(0)  # A worker with a stale cache may resolve the last artifact again.
        scope.hub.requests.clear()
        artifact = scope.unresolved(name, repository, revision=revision)
        found = resolves(scope.world, artifact, f"of the revision {revision}")
        assert found["revision"] == commit, f"the commit of the revision {revision}"
        for route in (COMMITS, GIT):
            assert scope.requests(route), f"{revision} was resolved without a request to {route}"
        others = [entry.query for entry in scope.requests(FILES) if commit not in entry.query]
        assert others == [], f"listings for {revision} that do not name its commit {commit}"

    for number, (revision, commit) in enumerate(commits.items()):
        check(f"a{number}", revision, commit)
    check("moved", "dev", repository.hub.commit({"config.json": b"later"}, branch="dev"))


@pytest.mark.rule("AR-MS-01")
def test_a_full_commit_needs_no_lookup(scope: ModelScopeWorld) -> None:
    """An artifact names a full commit from which the branch has moved on. It must resolve to that
    commit without asking the commits API or git.
    """
    repository = scope.repository()
    repository.hub.commit({"config.json": b"later"}, branch="master")
    artifact = scope.unresolved("a", repository, revision=repository.commit)
    resolved = resolves_to(scope.world, artifact, repository.tree)
    assert resolved["revision"] == repository.commit, "status.resolved.revision"
    for route in (COMMITS, GIT):
        assert len(scope.requests(route)) == 0, f"requests to {route} for a full commit"


def wrong_commit(commit: str) -> Rewrite:
    """Return a fault: the commits API names another commit."""
    return Rewrite(lambda answer: answer | {"Data": {"Commit": [{"Id": commit}]}})


@pytest.mark.rule("AR-MS-01")
def test_different_commits_from_api_and_git_are_an_outage(scope: ModelScopeWorld) -> None:
    """The API names another commit than git does for a branch and for a tag. Both artifacts must be
    SourceUnavailable, and resolve once the two agree.
    """
    world = scope.world
    repository = scope.repository()
    other = repository.hub.commit({"config.json": b"dev"}, branch="dev")
    repository.hub.tag("v1", repository.commit)
    rule = scope.hub.faults.add(wrong_commit(other), at="info")
    artifacts = [scope.unresolved(ref, repository, revision=ref) for ref in ("master", "v1")]
    for artifact in artifacts:
        fails_to_resolve(world, artifact, "SourceUnavailable", "while the API and git disagree")
    scope.hub.faults.remove(rule)
    for artifact in artifacts:
        healthy(world, artifact, "once the API and git agree", within_seconds=90)
        assert world.resolved(artifact)["revision"] == repository.commit, (
            f"the commit of {artifact.name}"
        )


@pytest.mark.rule("AR-MS-01")
def test_an_answer_that_is_no_commit_disagrees_with_git(scope: ModelScopeWorld) -> None:
    """The API gives a branch's name in place of the commit that git has for it. The artifact must
    be SourceUnavailable.
    """
    scope.hub.faults.add(wrong_commit("master"), at="info")
    artifact = scope.unresolved("a", scope.repository(), revision="master")
    fails_to_resolve(scope.world, artifact, "SourceUnavailable", "after the API named no commit")


@pytest.mark.rule("AR-MS-01")
def test_an_unknown_ref_is_not_the_default_branch(world: World) -> None:
    """The API answers an unknown branch with the default branch's commit. The check against git
    must notice that, and the artifact must be SourceUnavailable.
    """
    scope = ModelScopeWorld(world, ModelScopeQuirks(unknown_ref_is_default=True))
    artifact = scope.unresolved("a", scope.repository(), revision="no-such-branch")
    fails_to_resolve(world, artifact, "SourceUnavailable", "of a branch that git does not have")


@pytest.mark.rule("AR-MS-01")
def test_a_git_error_is_an_outage(scope: ModelScopeWorld) -> None:
    """The API resolves a branch, but git refuses or fails. The artifact must be SourceUnavailable,
    whatever git's error is.
    """
    for number, name in enumerate(("401", "404", "500", "a closed connection", "a sign-in page")):
        scope.hub.faults.clear()
        scope.hub.faults.add(HUB_ERRORS[name][0], at="git")
        artifact = scope.unresolved(f"a{number}", scope.repository(f"acme/r{number}"))
        fails_to_resolve(scope.world, artifact, "SourceUnavailable", f"after {name} from git")


@pytest.mark.rule("AR-MS-01")
def test_git_gets_the_token_of_a_private_repository(scope: ModelScopeWorld) -> None:
    """An artifact names a private repository and its token. It must resolve, and the commits API,
    git and the listing must all get the token.
    """
    repository = scope.repository(private=True)
    artifact = scope.unresolved("a", repository)
    resolves(scope.world, artifact)
    for route in (COMMITS, GIT, FILES):
        assert any(entry.authorized for entry in scope.requests(route)), (
            f"no request to {route} carried the artifact's token"
        )


def wide_tree(folders: int, files: int, within: str = "") -> ExpectedTree:
    """Return a tree with one file at the root, and folders that hold `files` files each."""
    below = (
        ExpectedFile(f"{within}d{folder}/{number}.txt", b"%d" % number, lfs=False)
        for folder in range(folders)
        for number in range(files)
    )
    return ExpectedTree((ExpectedFile("config.json", b"{}", lfs=False), *below))


@pytest.mark.rule("AR-MS-02")
def test_a_truncated_listing_is_completed_per_directory(scope: ModelScopeWorld) -> None:
    """A private repository has over 3,000 files in nested directories, so two levels of its listing
    are cut off. The artifact must have every file of every level. If one directory cannot be
    listed, it must not resolve to the others.
    """
    top = "a+b &c"
    paths = (f"{top}/z", f"{top}/d2/sub/z", "z/z/z")
    between = (ExpectedFile(path, b"x", lfs=False) for path in paths)
    tree = ExpectedTree((*wide_tree(3, 1010, within=f"{top}/").files, *between))
    repository = scope.repository(tree=tree, private=True)
    artifact = scope.unresolved("a", repository)
    resolves_to(scope.world, artifact, as_listed(tree), "whose listing is cut off at 3,000 entries")
    scope.hub.faults.add(Status(503), at="tree", path=f"{top}/d1")
    broken = scope.unresolved("broken", repository)
    when = "with a directory whose listing answered 503"
    if wait_for_resolution(scope.world, broken)[0] == "True":  # It may remember the commit's files.
        resolves_to(scope.world, broken, as_listed(tree), when)


@pytest.mark.rule("AR-MS-02")
@pytest.mark.parametrize("entries", [2999, 3000])
def test_a_listing_of_3000_entries_counts_as_truncated(
    scope: ModelScopeWorld, entries: int
) -> None:
    """A listing has 2,999 or 3,000 entries, directories included. Both must resolve with every
    file, and that of 3,000 must be repeated per directory.
    """
    tree = wide_tree(1, entries - 2)  # the root's file and the folder are entries too
    artifact = scope.unresolved("a", scope.repository(tree=tree))
    resolves(scope.world, artifact)
    assert scope.world.resolved(artifact)["fileCount"] == entries - 1, (
        f"fileCount of {entries} entries, one of them a directory"
    )
    if entries == 3000:
        assert any("Root=d0" in entry.query for entry in scope.requests(FILES)), (
            "a listing of 3,000 entries may be cut off, but its directory d0 was not listed again"
        )


@pytest.mark.rule("AR-MS-02")
@pytest.mark.parametrize("directories", [0, 1])
def test_too_many_direct_children_are_an_outage(scope: ModelScopeWorld, directories: int) -> None:
    """The root or another directory has 3,000 files, so no listing of it is known to be complete.
    The artifact must be SourceUnavailable.
    """
    files = tuple(
        ExpectedFile(f"{'d/' * directories}{n}.txt", b"x", lfs=False) for n in range(3000)
    )
    artifact = scope.unresolved("a", scope.repository(tree=ExpectedTree(files)))
    fails_to_resolve(scope.world, artifact, "SourceUnavailable", "with 3,000 files in a directory")


def with_field(field: str, value: object) -> Callable[[Any], Any]:
    """Return a function that changes one field of config.json in a listing."""

    def change(answer: Any) -> Any:
        files = {file["Path"]: file for file in answer["Data"]["Files"]}
        files["config.json"][field] = value
        return answer

    return change


@pytest.mark.rule("AR-MS-02", "AR-DIG-02")
def test_every_file_must_carry_its_sha256(scope: ModelScopeWorld) -> None:
    """ModelScope lists one file without a valid SHA-256, with an unknown type or with an invalid
    path. The artifact must fail with InvalidManifest.
    """
    cases: list[tuple[str, object]] = [
        ("Sha256", value) for value in ("", None, "A" * 64, "a" * 40)
    ]
    cases += [("Type", "link"), ("Path", "../config.json")]
    for number, (field, value) in enumerate(cases):
        scope.hub.faults.clear()
        scope.hub.faults.add(Rewrite(with_field(field, value)), at="tree")
        artifact = scope.unresolved(f"a{number}", scope.repository(f"acme/r{number}"))
        fails_to_resolve(
            scope.world, artifact, "InvalidManifest", f"with a file's {field} {value!r}"
        )


@pytest.mark.rule("AR-DIG-01", "AR-DIG-03")
def test_the_manifest_uses_only_sha256(scope: ModelScopeWorld) -> None:
    """Two repositories on ModelScope have the files of one that has resolved on Hugging Face. Both
    must have the digest of a manifest with a SHA-256 for every file.
    """
    scope.world.artifact()
    first = scope.unresolved("first", scope.repository())
    moved = scope.unresolved("second", scope.repository("somebody/else"), namespace="team-b")
    for artifact in (first, moved):
        resolves_to(scope.world, artifact, as_listed(TINY), "on ModelScope")


@pytest.mark.rule("AR-RES-05")
def test_patterns_select_files_on_model_scope(scope: ModelScopeWorld) -> None:
    """Two artifacts on ModelScope have patterns. One must have just the selected files, and the one
    that selects none must fail with EmptyManifest.
    """
    repository = scope.repository()
    spec = {"allowPatterns": ["*.txt", "*.md"], "ignorePatterns": ["README*"]}
    some = scope.unresolved("some", repository, spec=spec)
    resolves_to(scope.world, some, repository.tree.only("tokenizer/vocab.txt"), f"with {spec}")
    none = scope.unresolved("none", repository, spec={"ignorePatterns": ["*"]})
    fails_to_resolve(scope.world, none, "EmptyManifest", "that ignores every file")


def envelope(code: int) -> Rewrite:
    """Return a hub fault that answers HTTP 200 with a ModelScope error code in the JSON body."""
    return Rewrite(lambda _: {"Code": code, "Message": "no", "Data": None, "Success": False})


def api_error(status: int, code: int) -> Status:
    """Return a hub fault that answers with an HTTP status and a ModelScope error code."""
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
    "500 with the code of a success": (api_error(500, 200), "SourceUnavailable"),
    "400": (Status(400), "SourceUnavailable"),
    "a closed connection": (HubHangup(), "SourceUnavailable"),
    "a sign-in page": (HtmlPage(), "SourceUnavailable"),
    "429": (Status(429, retry_after=1), "SourceUnavailable"),  # last: clients may pause
}


@pytest.mark.rule("AR-MS-03")
@pytest.mark.parametrize("place", ["info", "tree"])
def test_hub_errors_map_to_reasons(scope: ModelScopeWorld, place: str) -> None:
    """ModelScope answers the lookup or the listing with each kind of error. The reason must follow
    the envelope's code first and then the HTTP status, and otherwise be SourceUnavailable.
    """
    for number, (name, (fault, reason)) in enumerate(HUB_ERRORS.items()):
        scope.hub.faults.clear()
        scope.hub.faults.add(fault, at=place)
        artifact = scope.unresolved(f"a{number}", scope.repository(f"acme/r{number}"))
        fails_to_resolve(scope.world, artifact, reason, f"after the hub's answer {name!r}")


@pytest.mark.rule("AR-MS-03")
def test_an_unreadable_repository_is_access_denied(scope: ModelScopeWorld) -> None:
    """Artifacts without a token name a missing repository, and a private one that another namespace
    has resolved. Both must fail with AccessDenied.
    """
    private = scope.repository("acme/private", private=True)
    resolves(scope.world, scope.unresolved("private", private, namespace="team-b"))
    for kind in ("missing", "private"):
        artifact = scope.unresolved(kind, HubRepository(f"acme/{kind}", "", TINY, None))
        fails_to_resolve(scope.world, artifact, "AccessDenied", "that has no token")


@pytest.mark.rule("AR-MS-03")
def test_an_unknown_revision_is_not_found(scope: ModelScopeWorld) -> None:
    """ModelScope answers an unknown branch with its error code, or with an empty list of commits.
    The artifact must fail with RevisionNotFound.
    """
    repository = scope.repository()
    artifact = scope.unresolved("a", repository, revision="no-such-branch")
    fails_to_resolve(scope.world, artifact, "RevisionNotFound", "of an unknown branch")
    scope.hub.faults.add(Rewrite(lambda answer: answer | {"Data": {"Commit": []}}), at="info")
    artifact = scope.unresolved("b", repository)
    fails_to_resolve(scope.world, artifact, "RevisionNotFound", "after an empty list of commits")


@pytest.mark.rule("NS-AUT-06", "NS-DL-23")
@pytest.mark.parametrize("private", [False, True], ids=["public", "private"])
def test_a_node_delivers_from_model_scope(worlds: Worlds, *, private: bool) -> None:
    """A Pod mounts an artifact of ModelScope. It must read every file unchanged, Hugging Face must
    get no request, and the content host must get no token.
    """
    world = worlds(worker=True)
    scope = ModelScopeWorld(world)
    artifact = scope.unresolved("a", scope.repository(private=private))
    resolves_to(world, artifact, artifact.tree)
    world.until(
        lambda: world.node.store() or None, "the node has a NodeModelStore", within_seconds=60
    )
    pod = world.pod(artifact)
    pod.wait_until_running()
    files = {path: world.node.read_pod(pod, path) for path in TINY.contents()}
    assert files == TINY.contents(), "the files that the Pod reads"
    assert len(world.hub_requests("*acme/tiny*")) == 0, "requests to Hugging Face"
    with_token = [entry.path for entry in scope.requests(host="cdn") if entry.authorized]
    with judging("NS-DL-23"):
        assert with_token == [], "requests to the content host that carried the token"
