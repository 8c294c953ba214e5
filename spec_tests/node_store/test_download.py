"""node-store#download-and-verification: an attempt's hub requests and CSI responses."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Final

import pytest

from emulator.hubs.broken_bodies import Stall
from spec_tests import contract
from spec_tests.conditions import failed, ready, stalled
from spec_tests.contract import ExpectedFile, ExpectedTree, large, one_file
from spec_tests.judging import judging
from spec_tests.nodes import with_context
from spec_tests.scenario import World
from spec_tests.worlds import TINY

MODEL: Final = "model.safetensors"
LARGE: Final = 200
"""Mebibytes of a file that nobody would fetch in one request."""


@pytest.mark.rule("NS-DL-01", "NS-FR-07")
def test_the_first_mount_starts_an_attempt_and_reports_progress(world: World) -> None:
    """The first call answers Aborted with the digest, and later ones show figures."""
    artifact = world.artifact()
    world.hub.faults.add(Stall(offset=200_000), path=MODEL)
    call = world.node.call(artifact)
    first = world.node.publish(call)
    assert first.code == "ABORTED", first
    reported = contract.PROGRESS.search(first.message)
    assert reported, first.message
    assert artifact.digest.startswith(reported["digest"])
    world.until(lambda: world.hub.faults.gate.waiting, "the download is held up")
    world.advance(1)
    later = world.node.publish(call)
    figures = contract.PROGRESS.search(later.message)
    assert later.code == "ABORTED"
    assert figures is not None, later.message
    assert figures["total"], f"no figures, though the download is under way: {later.message}"
    fewest, most = contract.byte_bounds(figures["total"])
    assert fewest < TINY.size_bytes < most, later.message
    assert contract.byte_bounds(figures["received"])[1] > 1000, f"nothing received: {later.message}"


@pytest.mark.rule("NS-DL-02")
def test_the_first_call_after_publication_mounts(world: World) -> None:
    """Once the tree is published the next call mounts it, whole."""
    artifact = world.artifact()
    call = world.node.call(artifact)
    assert world.node.publish(call).code == "ABORTED"
    ready(world, artifact)
    assert world.node.publish(call).ok
    assert world.node.read_all(call) == TINY.contents()


@pytest.mark.rule("NS-DL-02")
def test_a_published_tree_mounts_at_once(world: World) -> None:
    """A second Pod on the node mounts with its first call, and causes no hub request."""
    artifact = world.artifact()
    world.node.mount(artifact)
    asked = len(world.hub_requests())
    call = world.node.call(artifact, pod="second")
    assert world.node.publish(call).ok
    assert world.node.read_all(call) == TINY.contents()
    assert len(world.hub_requests()) == asked


@pytest.mark.rule("NS-DL-03")
def test_the_listing_uses_the_resolved_commit_and_the_mounts_token(world: World) -> None:
    """The tree is listed at the resolved commit, also after the branch moved."""
    repository = world.repository("acme/private", private=True)
    artifact = world.artifact(repository=repository)
    repository.hub.commit({"config.json": b"moved on"})
    call = world.node.mount(artifact)
    listings = world.hub_requests("/api/models/acme/private/tree/*")
    assert listings
    for entry in listings:
        assert entry.path.partition("/tree/")[2].partition("/")[0] == repository.commit
        assert entry.headers.get("Authorization") == f"Bearer {repository.token}"
    assert world.node.read_all(call) == TINY.contents()


@pytest.mark.rule("NS-DL-03")
def test_the_listing_is_filtered_by_the_patterns(world: World) -> None:
    """Only the files that the artifact's patterns keep are downloaded and mounted."""
    artifact = world.artifact(
        spec={"allowPatterns": ["*.json", "*.md", "tokenizer/"], "ignorePatterns": ["README*"]},
        keep=("config.json", "tokenizer/vocab.txt"),
    )
    call = world.node.mount(artifact)
    assert world.node.read_all(call).keys() == {"config.json", "tokenizer/vocab.txt"}
    assert world.hub_requests(f"*/{MODEL}") == []


@pytest.mark.rule("NS-DL-04", "NS-FR-04", "NS-FR-07")
def test_a_mismatched_listing_downloads_nothing(world: World) -> None:
    """A listing that is not what the artifact resolved to fails before any file is asked for."""
    artifact = world.artifact(digest="sha256:" + "5" * 64)
    call = world.node.call(artifact)
    assert world.node.publish(call).code == "ABORTED"
    assert failed(world, artifact)["reason"] == "IntegrityMismatch"
    answer = world.node.publish(call)
    assert not answer.ok
    with judging("NS-FR-07"):
        assert "IntegrityMismatch" in answer.message
    assert world.hub_requests("*/resolve/*") == []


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
    "deep/er/and#er/x.txt",
)


@pytest.mark.rule("NS-DL-10")
def test_every_path_is_escaped_once(world: World) -> None:
    """Any name that a manifest allows is asked for and arrives under that very name."""
    tree = ExpectedTree(tuple(ExpectedFile(name, name.encode(), lfs=False) for name in NAMES))
    repository = world.repository("acme/odd-names", tree)
    call = world.node.mount(world.artifact(repository=repository))
    assert world.node.read_all(call) == tree.contents()
    base = f"/acme/odd-names/resolve/{repository.commit}/"
    asked = {entry.path for entry in world.hub_requests(base + "*", host="hub")}
    assert asked == {base + name for name in NAMES}


@pytest.mark.rule("NS-DL-10")
def test_redirects_are_followed(world: World) -> None:
    """A large file comes from the host that the hub redirects to."""
    world.node.mount(world.artifact())
    assert world.hub_requests(f"*/resolve/*/{MODEL}", host="hub")
    assert sum(entry.sent_bytes for entry in world.hub_requests(host="cdn")) >= 300_000


@pytest.mark.rule("NS-DL-14")
def test_a_large_file_is_downloaded_in_parallel_ranges(world: World) -> None:
    """Ranges of one file are requested concurrently, and do not overlap."""
    size = LARGE * 2**20
    tree = one_file(MODEL, large(LARGE, seed=3))
    artifact = world.artifact(repository=world.repository("acme/large", tree))
    world.hub.faults.add(Stall(offset=size // 2), path=MODEL, times=1)
    call = world.node.call(artifact)
    assert world.node.publish(call).code == "ABORTED"
    stalled(world)
    world.until(lambda: len(_ranges(world, size)) > 1, "a second range is requested")
    world.hub.faults.release()
    world.node.mount(artifact)
    asked = sorted(_ranges(world, size))
    # A request that ends where an earlier one does has resumed it, and is no further range.
    spans = sorted({last: (first, last) for first, last in reversed(asked)}.values())
    assert len(spans) > 1, f"the file was fetched as one range, and resumed: {asked}"
    assert spans[0][0] == 0
    assert spans[-1][1] == size - 1
    for (_, last), (first, _) in pairwise(spans):
        assert first == last + 1, "ranges overlap or leave a gap"
    assert world.hub.requests.peak(host="cdn") > 1


def _ranges(world: World, size: int) -> list[tuple[int, int]]:
    """Return the first and last byte of each request; no range means the whole file."""
    asked = (entry.range.removeprefix("bytes=") for entry in world.hub_requests(host="cdn"))
    spans = (span.partition("-") for span in asked)
    return [(int(first or 0), int(last or size - 1)) for first, _, last in spans]


def assert_sent_once(world: World) -> None:
    """Check that the hub sent every byte once; metadata requests do not count."""
    assert world.hub.requests.sent_bytes(f"*{MODEL}*", host="cdn") == 300_000
    for file in TINY.files:
        if not file.lfs:
            sent = world.hub.requests.sent_bytes(f"*/resolve/*/{file.path}", host="hub")
            assert sent == len(file.content), file.path


@pytest.mark.rule("NS-DL-21")
def test_concurrent_mounts_share_one_attempt(world: World) -> None:
    """Eight Pods that ask at once get one download: every file is asked for once."""
    artifact = world.artifact()
    calls = [world.node.call(artifact, pod=f"pod-{number}") for number in range(8)]
    # A call that is refused waits for the plugin's start, and begins no download.
    world.node.publish(with_context(calls[0], {"artifact": "nobody"}))
    with ThreadPoolExecutor(len(calls)) as pool:
        answers = list(pool.map(world.node.publish, calls))
    assert {answer.code for answer in answers} <= {"ABORTED", "OK"}
    for number in range(8):
        world.node.mount(artifact, pod=f"pod-{number}")
    assert_sent_once(world)
    pages = [(entry.path, entry.query) for entry in world.hub_requests("/api/models/*/tree/*")]
    assert len(pages) == len(set(pages)), "a page of the listing was asked for again"


@pytest.mark.rule("NS-DL-21")
def test_two_namespaces_share_one_download(world: World) -> None:
    """Two tenants' artifacts of one digest, asked for at once, are one download on the node."""
    first = world.artifact(namespace="team-a")
    second = world.artifact(namespace="team-b")
    assert first.digest == second.digest
    world.hub.faults.add(Stall(offset=200_000), path=MODEL, times=1)
    world.node.publish(world.node.call(first))
    stalled(world)
    assert world.node.publish(world.node.call(second)).code == "ABORTED"
    world.hub.faults.release()
    world.node.mount(first)
    world.node.mount(second)
    assert_sent_once(world)
