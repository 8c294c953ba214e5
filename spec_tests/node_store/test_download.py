"""node-store#download-and-verification: an attempt's hub requests and CSI responses."""

import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from difflib import get_close_matches
from functools import partial
from itertools import pairwise
from typing import Any, Final

import pytest

from emulator.hubs.broken_bodies import Flip, Stall
from emulator.hubs.modelscope import ModelScopeHub
from emulator.hubs.wrong_answers import HubDelay, Redirect
from spec_tests import contract
from spec_tests.conditions import ready, stalled
from spec_tests.contract import ExpectedFile, ExpectedTree, large, one_file, pseudo_random
from spec_tests.hops import expect_tokens_only_at_the_hub
from spec_tests.judging import WITH_ADDITION, judging
from spec_tests.model_scope import as_listed
from spec_tests.node_steps import (
    MEGABYTE,
    ask,
    ended,
    expect_answer,
    expect_delivery,
    expect_failure,
    expect_files,
    model,
    requests_since,
    unmount,
    use_once,
)
from spec_tests.nodes import with_context
from spec_tests.peers import sent_by_hub
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.worlds import TINY, HubRepository

MODEL: Final = "model.safetensors"
LARGE: Final = 200 * 2**20 + 4099
"""The bytes of a file that nobody would fetch in one request. No range's length divides them."""


@pytest.mark.rule("NS-DL-01", "NS-FR-07")
def test_the_first_mount_starts_an_attempt_and_reports_progress(world: World) -> None:
    """Two models of different sizes are requested, and the hub stalls at two thirds of each. Each
    first call answers Aborted with its digest. A later Pod's call says how much of that model has
    been received, which is no more than the hub has sent.
    """

    def progress(artifact: Artifact, pod: str) -> re.Match[str]:
        answer = ask(world, artifact, f"{pod}-{artifact.name}")
        expect_answer(answer, "ABORTED", f"the {pod} Pod's mount of a model that is not cached")
        found = contract.PROGRESS.search(answer.message)
        assert found, f"expected 'materializing DIGEST: N of M received', but the plugin {answer}"
        assert found["digest"] == artifact.digest[: len(found["digest"])], "the message's digest"
        return found

    for artifact in (model(world, "big", 3 * MEGABYTE), model(world, "small", 900_000)):
        size = artifact.tree.size_bytes
        stall = world.hub.faults.add(Stall(offset=size * 2 // 3), path=f"{artifact.name}-*")
        progress(artifact, "first")
        world.until(partial(getattr, stall, "hits"), "the file is requested", within_seconds=5)
        world.advance(1)
        figures = progress(artifact, "second")
        sent = _sent_around_a_stall(world, artifact, size * 2 // 3)
        wrong = f"the hub has sent {sent:,} of {size:,} bytes, but the mount says {figures[0]!r}"
        assert figures["total"], wrong
        fewest, most = contract.byte_bounds(figures["total"])
        total_fits = fewest < size < most
        assert total_fits, wrong
        fewest, most = contract.byte_bounds(figures["received"])
        received_fits = fewest <= sent and most > sent // 4  # A buffer may hold the rest.
        assert received_fits, wrong


def _sent_around_a_stall(world: World, artifact: Artifact, offset: int) -> int:
    """Return how many bytes of a model's only file the hub has sent while it stalls at `offset`.

    The hub's log has no count for a response that is still open, so the ranges are added up.
    """
    (file,) = artifact.tree.files
    sent = 0
    for first, last in _ranges(world, len(file.content), f"*{file.path}*"):
        if first <= offset <= last:
            sent += offset - first
        else:
            sent += last + 1 - first
    return sent


@pytest.mark.rule("NS-DL-02")
@WITH_ADDITION
def test_the_first_call_after_publication_mounts(world: World, *, addition: bool) -> None:
    """A tree is published. The waiting Pod, a second Pod, a Pod of another namespace and a Pod
    after a restart each mount it with one call, and nothing is downloaded again. Beyond the
    contract, the hub gets no request at all.
    """
    artifact = world.artifact()
    theirs = world.artifact("qwen2.5-0.5b", namespace="team-b")
    expect_answer(ask(world, artifact, "waiting"), "ABORTED", "the first mount on a cold node")
    ready(world, artifact)
    world.advance(0)  # The hub counts the bytes of a response only after it has sent them.
    before = len(world.hub_requests())
    sent = sent_by_hub(world)
    pods = {"waiting": artifact, "second": artifact, "of-team-b": theirs, "after-restart": artifact}
    for pod, each in pods.items():
        if pod == "after-restart":
            world.node.restart_plugin()
        expect_answer(ask(world, each, pod), "OK", f"mounting a Ready tree for the Pod {pod!r}")
        expect_files(world.node, world.node.call(each, pod=pod), TINY)
        unmount(world, each, pod)
    assert sent_by_hub(world) - sent == 0, "bytes downloaded for a tree that was Ready"
    if addition:
        assert requests_since(world, before) == [], "hub requests for a tree that was Ready"


@pytest.mark.rule("NS-DL-03")
def test_the_listing_uses_the_resolved_commit_and_the_mounts_token(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A private repository's branch moves to other weights of the same name and size, and the hub
    lists two entries a page. Each commit's artifact is listed at its own commit, with the mount's
    token on every page, and mounts its own files.
    """
    monkeypatch.setattr(world.hub, "page_entries", 2)
    old = world.repository("acme/private", private=True)
    first = world.artifact("old", repository=old)
    tuned = ExpectedFile(MODEL, pseudo_random(300_000, seed=77), lfs=True)
    unchanged = [file for file in TINY.files if file.path != MODEL]
    served, tree = world.served(ExpectedTree((tuned, *unchanged)))
    old.hub.commit(served.contents())
    new = replace(old, commit=old.hub.resolve("main").id, tree=tree)
    for artifact, repository in ((first, old), (world.artifact("new", repository=new), new)):
        before = len(world.hub_requests("*/tree/*"))
        call = world.node.mount(artifact, pod=artifact.name)
        pages = world.hub_requests("*/tree/*")[before:]
        listed = {page.path.partition("/tree/")[2].partition("/")[0] for page in pages}
        assert listed == {repository.commit}, f"revisions listed for the {artifact.name} commit"
        sent = {page.headers.get("Authorization") for page in pages}
        assert sent == {f"Bearer {old.token}"}, "the Authorization headers of the listing's pages"
        expect_files(world.node, call, artifact.tree)


@pytest.mark.rule("NS-DL-03")
def test_the_listing_is_filtered_by_the_patterns(world: World) -> None:
    """Three artifacts select different files of one commit, by allowPatterns, ignorePatterns or
    both, and download at the same time. Each mounts only its own files, and the weights that none
    selects are not downloaded.
    """
    both = {"allowPatterns": ["*.json", "*.md", "tokenizer/"], "ignorePatterns": ["README*"]}
    artifacts = []
    world.hub.faults.add(Stall(offset=1))
    for name, spec, keep in (
        ("both", both, ["config.json", "tokenizer/vocab.txt"]),
        (
            "allowing",
            {"allowPatterns": ["*.t[!a-w]?", "*.JSON", "config"]},
            ["tokenizer/vocab.txt"],
        ),
        ("ignoring", {"ignorePatterns": [MODEL, "tokenizer/"]}, ["config.json", "README.md"]),
    ):
        artifacts.append((world.artifact(name, spec=spec, keep=keep), spec))
        ask(world, artifacts[-1][0])
    world.advance(0)
    world.hub.faults.clear()
    for artifact, spec in artifacts:
        expect_delivery(world, artifact, f"a download with {spec}")
        expect_files(world.node, world.node.mount(artifact, pod=artifact.name), artifact.tree)
    assert requests_since(world, path=f"*/{MODEL}") == [], (
        "requests for a file that is filtered out"
    )


@pytest.mark.rule("NS-DL-03", "NS-AUT-06", "NS-DL-16", "NS-DL-23")
@pytest.mark.feature("modelscope")
def test_a_model_scope_artifact_comes_from_its_own_hub(world: World) -> None:
    """A node has downloaded from Hugging Face, and then mounts a filtered artifact of a private
    ModelScope repository with the same name, whose branch has moved. The files are those of the
    resolved commit, one with a wrong byte is not mounted, and the token reaches no other host.
    """
    use_once(world, world.artifact("earlier"))
    before = len(world.hub_requests())
    token = "ms-private-token"
    own = "own +&=#%41.bin"  # ModelScope takes the path as a value of the query.
    content_host = world.hub.content_address
    with ModelScopeHub(
        clock=world.backend.clock, host=world.address, content_host=content_host
    ) as hub:
        hub.endpoint_path = world.hub.endpoint_path
        world.reconfigure(lambda spec: spec["hub"].update(modelScopeEndpoint=hub.url))
        hub.add_token(token, user="me")
        tree = as_listed(ExpectedTree((*one_file(own, b"weights").files, *TINY.files)))
        found: Any = hub.add_repository("acme/tiny", tree.contents(), private=True, readers=["me"])
        repository = HubRepository("acme/tiny", found.resolve("master").id, tree, found, token)
        found.commit({own: b"moved on"}, branch="master")
        source = {
            "repository": "acme/tiny",
            "revision": "master",
            "secretRef": {"name": "model-token"},
        }
        keep = [own, "tokenizer/vocab.txt"]
        spec = {"source": {"modelScope": source}, "allowPatterns": keep}
        artifact = world.artifact(repository=repository, spec=spec, keep=keep)
        with judging("NS-AUT-06"):
            expect_answer(ask(world, artifact), "ABORTED", "the first mount from ModelScope")
        expect_delivery(world, artifact, f"a download of the files {keep} from ModelScope")
        expect_files(world.node, world.node.mount(artifact), artifact.tree)
        with judging("NS-DL-16"):
            hub.faults.add(Flip(offset=3), path="README.md")
            keep = ["README.md"]
            spec = {"source": {"modelScope": source}, "allowPatterns": keep}
            corrupt = world.artifact("corrupt", repository=repository, spec=spec, keep=keep)
            expect_failure(world, corrupt, "IntegrityMismatch", "a wrong byte from ModelScope")
    assert requests_since(world, before) == [], "requests to Hugging Face for a ModelScope artifact"
    with judging("NS-DL-23"):
        sent = [entry.path for entry in hub.requests.entries(host="cdn") if entry.carries(token)]
        assert sent == [], "requests that took the token to ModelScope's content host"


@pytest.mark.rule("NS-DL-04")
def test_a_digest_that_is_almost_the_listings_gets_no_tree(world: World) -> None:
    """A tree is cached, and another artifact of its repository has a digest that differs only in
    the last digit. That artifact does not mount the tree, and fails as IntegrityMismatch.
    """
    cached = world.artifact("cached")
    use_once(world, cached)
    other = world.artifact("other", digest=contract.almost(cached.digest))
    expect_answer(ask(world, other), "ABORTED", "a mount of a digest that is almost a cached one")
    expect_failure(world, other, "IntegrityMismatch", "a listing with almost the right digest")


@pytest.mark.rule("NS-DL-04", "NS-FR-04", "NS-FR-07")
def test_a_mismatched_listing_downloads_nothing(world: World) -> None:
    """The hub's listing, whole or filtered, does not have the digest that an artifact resolved to.
    The attempt fails as IntegrityMismatch before any file is requested, and the next mount names
    that reason.
    """
    for digit, spec in (("5", {}), ("6", {"ignorePatterns": ["*.md"]})):
        artifact = world.artifact(f"model-{digit}", spec=spec, digest="sha256:" + digit * 64)
        expect_failure(world, artifact, "IntegrityMismatch", "a listing with another digest")
        with judging("NS-FR-07"):
            assert "IntegrityMismatch" in ask(world, artifact).message, "the next mount's message"
    assert requests_since(world, path="*/resolve/*") == [], "file requests after such a listing"


NAMES: Final = (
    "with space.txt",
    "hash#tag.txt",
    "question?mark.txt",
    "percent%41.txt",
    "plus+sign.txt",
    "at@colon:semi;.txt",
    "quote'\"s.txt",
    "emoji-🦜.txt",
    "nfc-é.txt",
    "nfd-é.txt",
    "dots..txt",
    ".gitattributes",
    "deep/x.txt",
    "marker",
    "manifest.json",
    "deep/er/and#er/x.txt",
    "deep-er.txt",
    "back\\slash[0]&=.txt",
    "slash%2F.txt",
    "at the content host/100%+#?é.bin",
    "long" * 62 + "est.txt",  # as long as a name on Linux may be
)


def _named(name: str) -> ExpectedFile:
    return ExpectedFile(name, name.encode(), lfs=name.endswith(".bin"))


def expect_endpoint_path(world: World) -> None:
    """Check that every request to the hub was below the path of its endpoint."""
    for entry in world.hub_requests(host="hub"):
        if entry.endpoint_path != world.hub.endpoint_path:
            raise AssertionError(
                f"the endpoint is {world.hub.url}, but the hub was asked for {entry.path}"
            )


@pytest.mark.rule("NS-DL-10")
def test_every_path_is_escaped_once(world: World) -> None:
    """A repository has no owner, and its file names have spaces, URL syntax and Unicode in them.
    Each file is requested below the endpoint's path, under its own name at the resolved commit, and
    is mounted under that name.
    """
    tree = ExpectedTree(tuple(_named(name) for name in NAMES))
    repository = world.repository("Odd_names-v1.5", tree)
    artifact = world.artifact(repository=repository)
    ask(world, artifact)
    ended(world, artifact)
    expect_endpoint_path(world)
    for entry in world.hub_requests("*/resolve/*", host="hub"):  # A listing may escape its folder.
        assert "%2f" not in entry.raw_path.lower(), "a path whose slashes have to stay as they are"
    base = f"/Odd_names-v1.5/resolve/{repository.commit}/"
    asked = {entry.path.removeprefix(base) for entry in world.hub_requests(base + "*", host="hub")}
    unknown = asked - set(NAMES)
    if unknown:
        wrong = min(unknown)
        cut_off = [name for name in NAMES if name.startswith(wrong)]  # at a # or a ?
        meant = (cut_off or get_close_matches(wrong, NAMES, cutoff=0))[0]
        raise AssertionError(
            f"every path must be escaped once, but the hub was asked for {wrong!r}, "
            f"probably in place of {meant!r}"
        )
    expect_files(world.node, world.node.mount(artifact), tree)


@pytest.mark.rule("NS-DL-10")
def test_redirects_are_followed(world: World) -> None:
    """The hub redirects a request for the weights to its content host. The plugin follows, and gets
    the bytes there.
    """
    world.node.mount(world.artifact())
    assert world.hub_requests(f"*/resolve/*/{MODEL}", host="hub"), (
        f"the hub got no request for REPOSITORY/resolve/COMMIT/{MODEL}"
    )
    sent = sum(entry.sent_bytes for entry in world.hub_requests(host="cdn"))
    assert sent >= 300_000, "bytes sent by the content host, against the size of the weights"


@pytest.mark.rule("NS-DL-10")
def test_a_redirect_may_be_relative_and_lead_to_another(world: World) -> None:
    """The hub redirects the weights to a renamed repository, by a path without a host, and from
    there to the content host. A small file is redirected by a relative path. Both arrive.
    """
    artifact = world.artifact()
    world.repository("acme/renamed")
    moved = "acme/renamed/resolve/main"
    absolute = Redirect(f"{world.hub.endpoint_path}/{moved}/{MODEL}", status=307)
    world.hub.faults.add(absolute, at="resolve", path=MODEL, times=1)
    relative = Redirect(f"../../../../{moved}/config.json", status=301)
    world.hub.faults.add(relative, at="resolve", path="config.json", times=1)
    expect_delivery(world, artifact, "a download whose redirects name no host")
    expect_files(world.node, world.node.mount(artifact), artifact.tree)


@pytest.mark.rule("NS-DL-14", "NS-DL-12", "NS-DL-23")
@pytest.mark.usefixtures("claims_downloads")
@WITH_ADDITION
def test_a_large_file_is_downloaded_in_parallel_ranges(world: World, *, addition: bool) -> None:
    """A private file of 200 MiB is downloaded with a concurrency of two. It is fetched as ranges
    that run in parallel, never more than two at once, and none takes the token to the content host.
    Beyond the contract, they do not overlap.
    """
    size = LARGE
    tree = one_file(MODEL, large(201, seed=3)[:size])
    artifact = world.artifact(repository=world.repository("acme/large", tree, private=True))
    world.hub.faults.add(Stall(offset=size // 2), path=MODEL, times=1)
    world.hub.faults.add(HubDelay(), path=MODEL, method="GET", skip=1)
    world.reconfigure(lambda spec: spec["download"].update(concurrency=2))
    call = world.node.call(artifact)
    expect_answer(world.node.publish(call), "ABORTED", "the first mount")
    stalled(world)
    world.until(lambda: len(_ranges(world, size)) > 1, "a second range is requested")
    world.advance(1)
    with judging("NS-DL-12"):
        running = world.hub.faults.waiting
        assert running <= 2, "ranges of one file that run at once under concurrency=2"
    world.hub.faults.clear()
    expect_delivery(world, artifact, "a download in ranges")
    with judging("NS-DL-23"):
        expect_tokens_only_at_the_hub(world)
    asked = sorted(_ranges(world, size))
    # A request that ends where an earlier one does has resumed it, and is no further range.
    spans = sorted({last: (first, last) for first, last in reversed(asked)}.values())
    assert len(spans) > 1, f"the file was fetched as one range, and resumed: {asked}"
    if addition:
        for (_, last), (first, _) in pairwise(spans):
            assert first == last + 1, f"the start of the range after the one up to byte {last:,}"
    assert world.hub.requests.peak(host="cdn") > 1, "the most requests that ran at once"


def _ranges(world: World, size: int, path: str = "*") -> list[tuple[int, int]]:
    """Return the first and last byte of each request; no range means the whole file."""
    ranges = []
    for entry in world.hub_requests(path, host="cdn"):
        if entry.method == "GET":
            first, _, last = entry.range.removeprefix("bytes=").partition("-")
            last_byte = min(int(last or size), size - 1)
            ranges.append((int(first or 0), last_byte))
    return ranges


def assert_sent_once(world: World) -> None:
    """Check that the hub sent every byte once; metadata requests do not count."""
    world.advance(0)  # The hub counts the bytes of a response only after it has sent them.
    assert world.hub.requests.sent_bytes(f"*{MODEL}*", host="cdn") == 300_000, (
        f"bytes of {MODEL} that the hub sent for all Pods together"
    )
    for file in TINY.files:
        if not file.lfs:
            sent = world.hub.requests.sent_bytes(f"*/resolve/*/{file.path}", host="hub")
            assert sent == len(file.content), f"bytes of {file.path} that the hub sent for all Pods"


@pytest.mark.rule("NS-DL-21")
def test_concurrent_mounts_share_one_attempt(world: World) -> None:
    """Eight Pods request one digest at the same moment. They share one attempt, so the hub sends
    the listing and every byte once.
    """
    artifact = world.artifact()
    calls = [world.node.call(artifact, pod=f"pod-{number}") for number in range(8)]
    # A call that is refused waits for the plugin's start, and begins no download.
    world.node.publish(with_context(calls[0], {"artifact": "nobody"}))
    with ThreadPoolExecutor(len(calls)) as pool:
        answers = list(pool.map(world.node.publish, calls))
    for answer in answers:
        assert answer.code in {"ABORTED", "OK"}, "the code of one of eight simultaneous mounts"
    for number in range(8):
        world.node.mount(artifact, pod=f"pod-{number}")
    assert_sent_once(world)
    pages = [(entry.path, entry.query) for entry in world.hub_requests("/api/models/*/tree/*")]
    assert len(pages) == len(set(pages)), "listing requests, against the number of distinct pages"


@pytest.mark.rule("NS-DL-21")
def test_two_namespaces_share_one_download(world: World) -> None:
    """Another namespace requests a digest from another repository while it downloads, and the Pod
    that started the download leaves. The download goes on, and the hub sends every byte once.
    """
    first = world.artifact(namespace="team-a")
    second = world.artifact(namespace="team-b", repository=world.repository("mirror/tiny"))
    world.hub.faults.add(Stall(offset=200_000), path=MODEL, times=1)
    ask(world, first)
    stalled(world)
    expect_answer(ask(world, second), "ABORTED", "team-b's mount during team-a's download")
    unmount(world, first)
    world.advance(1)
    world.hub.faults.release()
    expect_files(world.node, world.node.mount(second), TINY)
    assert_sent_once(world)
