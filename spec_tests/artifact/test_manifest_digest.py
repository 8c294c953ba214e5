"""artifact#the-manifest-digest: the same files have the same digest wherever they live."""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any, Final

import pytest

from emulator.hubs.wrong_answers import Rewrite
from spec_tests.conditions import (
    fails_to_resolve,
    resolves,
    resolves_to,
    showing_manifest,
)
from spec_tests.contract import ExpectedFile, ExpectedTree
from spec_tests.judging import ADDITION
from spec_tests.model_scope import ModelScopeWorld
from spec_tests.scenario import World
from spec_tests.worlds import TINY

pytestmark = pytest.mark.worker

QWEN: Final = """\
.gitattributes 1519 gitsha1:a6344aac8c09253b3b630fb776ae94478aa0275b
LICENSE 11343 gitsha1:6634c8cc3133b3848ec74b9f275acaaa1ea618ab
README.md 4917 gitsha1:4b8373851d093eb9f3017443f27781c6971eff24
config.json 659 gitsha1:0dbb161213629a23f0fc00ef286e6b1e366d180f
generation_config.json 242 gitsha1:dfc11073787daf1b0f9c0f1499487ab5f4c93738
merges.txt 1671839 gitsha1:20024bfe7c83998e9aeaf98a0cd6a2ce6306c2f0
model.safetensors 988097824 sha256:fdf756fa7fcbe7404d5c60e26bff1a0c8b8aa1f72ced49e7dd0210fe288fb7fe
tokenizer.json 7031645 gitsha1:443909a61d429dff23010e5bddd28ff530edda00
tokenizer_config.json 7305 gitsha1:07bfe0640cb5a0037f9322287fbfc682806cf672
vocab.json 2776833 gitsha1:4783fe10ac3adce15ac8f358ef5462739852c569
"""
"""Qwen/Qwen2.5-0.5B-Instruct at commit 7ae557604adf67be50417f59c2c2f167def9a775."""
QWEN_DIGEST: Final = "sha256:669ed7b128b6ad1658d735326bd172a33497ecdb8bbd72dd0b23c98b58469448"
QWEN_FILTERED: Final = "sha256:79233f49816c89aac83af752d1701837f4fbeba3248d75c842cc7b279821aeb0"
QWEN_SELECTED: Final = ("config.json", "generation_config.json", "model.safetensors", "vocab.json")


def listing(lines: str) -> list[dict[str, Any]]:
    """Convert `PATH SIZE DIGEST` lines to a Hugging Face file listing, in reverse order."""
    entries = []
    for line in lines.splitlines():
        path, size, digest = line.rsplit(" ", 2)
        algorithm, _, value = digest.partition(":")
        entry: dict[str, Any] = {"type": "file", "path": path, "size": int(size), "oid": value}
        if algorithm == "sha256":
            entry["oid"] = hashlib.sha1(value.encode()).hexdigest()  # noqa: S324 - a pointer's id
            entry["lfs"] = {"oid": value, "size": int(size), "pointerSize": 134}
        entries.append(entry)
    return entries[::-1]


@pytest.mark.rule("AR-DIG-01")
def test_the_digest_matches_the_canonical_manifest(world: World) -> None:
    """A repository has LFS and git files, and another lists a file of 5 GB. Digest, file count and
    size must be those of the canonical manifest.
    """
    resolves_to(world, world.unresolved("tiny", world.default_repository()), TINY)
    digest = "sha256:" + "ab" * 32
    size = 5_000_000_001
    world.hub.faults.add(
        Rewrite(lambda _: listing(f"model.safetensors {size} {digest}")), at="tree"
    )
    repository = world.repository("acme/large", TINY.only("model.safetensors"))
    found = resolves(world, world.unresolved("large", repository))
    manifest = f"gpustack-manifest v1\n{digest} {size} model.safetensors\n".encode()
    assert found["sizeBytes"] == size, "sizeBytes of a file that is larger than 4 GiB"
    with showing_manifest(manifest):
        assert found["manifestDigest"] == f"sha256:{hashlib.sha256(manifest).hexdigest()}", (
            "manifestDigest of a file that is larger than 4 GiB"
        )


@pytest.mark.rule("AR-DIG-01")
@pytest.mark.parametrize(
    ("spec", "digest", "count", "size"),
    [
        ({}, QWEN_DIGEST, 10, 999604126),
        (
            {"allowPatterns": ["*.json", "*.safetensors"], "ignorePatterns": ["tokenizer*"]},
            QWEN_FILTERED,
            4,
            990875558,
        ),
    ],
    ids=["whole", "filtered"],
)
def test_a_real_repository_has_its_published_digest(
    world: World, spec: dict[str, Any], digest: str, count: int, size: int
) -> None:
    """The hub lists the files of a real model in reverse order. The artifact must have the digest
    that other implementations publish for it.
    """
    world.hub.faults.add(Rewrite(lambda _: listing(QWEN)), at="tree")
    artifact = world.unresolved("qwen", world.repository("acme/qwen"), spec=spec)
    found = resolves(world, artifact)
    manifest = "gpustack-manifest v1\n"
    for path, size_bytes, file_digest in map(str.split, QWEN.splitlines()):
        if not spec or path in QWEN_SELECTED:
            manifest += f"{file_digest} {size_bytes} {path}\n"
    with showing_manifest(manifest.encode()):
        assert found["manifestDigest"] == digest, "manifestDigest of Qwen2.5-0.5B-Instruct"
    assert found["fileCount"] == count, "fileCount of Qwen2.5-0.5B-Instruct"
    assert found["sizeBytes"] == size, "sizeBytes of Qwen2.5-0.5B-Instruct"


SORTING: Final = ExpectedTree(
    tuple(
        ExpectedFile(path, path.encode(), lfs=False)
        for path in (
            "b/x.json",
            "B.json",
            "a.json",
            "b.json",
            "b-x.json",
            "with space.json",
            "two..dots",
            "..leading/.dots",
            "per%20cent",
            "back\\slash <&>",
            " padded ",
            "é-nfc.json",
            "é-nfd.json",
            "🦜.json",
            "￿.json",
        )
    )
)


@pytest.mark.rule("AR-DIG-01")
def test_paths_sort_by_their_bytes(world: World) -> None:
    """A repository has paths that differ in case, slashes, dots and Unicode form, empty files, and
    files of equal content. The manifest must have them all, unchanged and sorted by UTF-8 bytes.
    """
    same = (ExpectedFile(path, b"same", lfs=False) for path in ("copy-10", "copy-9", "b/copy-9"))
    tree = ExpectedTree((*SORTING.files, *same, ExpectedFile("empty", b"", lfs=False)))
    resolves_to(world, world.unresolved("a", world.repository("acme/sorting", tree)), tree)


BAD_PATHS: Final = (
    "/etc/passwd",
    "../a",
    "a/../b",
    "a/..",
    "./a",
    "a/./b",
    "a//b",
    "a/",
    ".",
    "..",
    "",
    "a\nb",
    "a\tb",
    "a\x00b",
    "a\x1fb",
    "a\x7fb",
)


@pytest.mark.rule("AR-DIG-02")
def test_one_bad_path_invalidates_the_manifest(world: World) -> None:
    """A listing has one path that is absolute, or has a control character or an empty, . or ..
    segment. The artifact must fail with InvalidManifest.
    """
    all_invalid(world, {f"the path {path!r}": with_file(path) for path in BAD_PATHS})


@pytest.mark.rule("AR-DIG-02")
@ADDITION
def test_a_lone_surrogate_invalidates_the_manifest(world: World) -> None:
    """A listed path has half of a surrogate pair, which Go's JSON decoder would replace. The
    artifact must fail with InvalidManifest.
    """
    all_invalid(world, {"a path with a lone surrogate": with_file("a\ud800b")})


def with_file(path: str) -> Callable[[Any], Any]:
    """Return a function that adds a file to a listing."""
    return lambda entries: [*entries, {"type": "file", "path": path, "size": 1, "oid": "0" * 40}]


def all_invalid(world: World, changes: Mapping[str, Callable[[Any], Any]]) -> None:
    """Apply each change to the hub's file listing, and expect InvalidManifest on a new artifact."""
    for number, (case, change) in enumerate(changes.items()):
        world.hub.faults.clear()
        world.hub.faults.add(Rewrite(change), at="tree")
        artifact = world.unresolved(f"a{number}", world.repository(f"acme/r{number}"))
        fails_to_resolve(world, artifact, "InvalidManifest", f"whose listing has {case}")


def with_blob_id(value: str) -> Callable[[Any], Any]:
    """Return a function that replaces the blob id of every git file in a listing."""

    def change(entry: dict[str, Any]) -> dict[str, Any]:
        if "lfs" in entry or entry["type"] != "file":
            return entry
        return entry | {"oid": value}

    return lambda entries: [change(entry) for entry in entries]


def with_lfs(**fields: object) -> Callable[[Any], Any]:
    """Return a function that replaces fields of every LFS file in a listing."""

    def change(entry: dict[str, Any]) -> dict[str, Any]:
        if "lfs" not in entry:
            return entry
        return entry | {"lfs": entry["lfs"] | fields}

    return lambda entries: [change(entry) for entry in entries]


MALFORMED: Final[dict[str, Callable[[Any], Any]]] = {
    "a duplicate": lambda entries: [*entries, entries[-1]],
    "one path with two digests": with_file("config.json"),
    "a negative size": lambda entries: [
        *entries,
        {"type": "file", "path": "a", "size": -1, "oid": "0" * 40},
    ],
    "a blob id of 64 digits": with_blob_id("a" * 64),
    "an LFS digest in uppercase": with_lfs(oid="A" * 64),
    "a blob id in uppercase": with_blob_id("A" * 40),
    "a blob id of 39 digits": with_blob_id("a" * 39),
    "an LFS digest that is not hexadecimal": with_lfs(oid="z" * 64),
    "an LFS digest of 40 digits": with_lfs(oid="a" * 40),
    "an LFS digest and a line break": with_lfs(oid="a" * 64 + "\n"),
    "an empty LFS digest": with_lfs(oid=""),
    "an empty blob id": with_blob_id(""),
    "a smaller LFS size": with_lfs(size=1),
    "an LFS size of zero": with_lfs(size=0),
    "a larger LFS size": with_lfs(size=1 << 30),
    "an unknown type": lambda entries: [*entries[:-1], entries[-1] | {"type": "submodule"}],
}


@pytest.mark.rule("AR-DIG-02")
def test_malformed_entries_invalidate_the_manifest(world: World) -> None:
    """A listing has a duplicate path, a malformed digest, an impossible size or an unknown type.
    The entry must not be skipped: the artifact must fail with InvalidManifest.
    """
    all_invalid(world, MALFORMED)


@pytest.mark.rule("AR-DIG-03")
def test_the_same_files_have_the_same_digest_anywhere(world: World) -> None:
    """Four artifacts select the same files through different repositories, commits and patterns.
    All must have the same digest.
    """
    first = world.artifact("first", namespace="team-a")
    elsewhere = world.repository("Without_owner-v1.5")
    moved = world.artifact("second", namespace="team-b", repository=elsewhere)
    commit = elsewhere.hub.commit(TINY.contents(), title="the same once more")
    again = world.artifact("third", namespace="team-b", repository=elsewhere)
    kept = world.artifact("fourth", spec={"allowPatterns": ["*"], "ignorePatterns": ["nothing"]})
    for artifact in (first, moved, again, kept):
        resolves_to(world, artifact, TINY)
    assert world.resolved(again)["revision"] == commit, "the revision after a new commit"


@pytest.mark.rule("AR-DIG-03")
@pytest.mark.feature("modelscope")
def test_the_same_files_have_the_same_digest_on_either_hub(world: World) -> None:
    """Hugging Face and ModelScope list the same LFS files. The artifacts of both hubs must have the
    same digest.
    """
    tree = ExpectedTree(tuple(file for file in TINY.files if file.lfs))
    scope = ModelScopeWorld(world)
    there = scope.unresolved("there", scope.repository("acme/weights", tree))
    here = world.artifact("here", repository=world.repository("acme/weights", tree))
    resolves_to(world, there, tree, "on ModelScope")
    resolves_to(world, here, tree, "on Hugging Face")


@pytest.mark.rule("AR-DIG-03")
def test_one_changed_byte_changes_the_digest(world: World) -> None:
    """After an artifact has resolved, a commit changes one byte of a file. A new artifact of that
    branch must have the digest of the changed files.
    """
    content = bytearray(TINY.contents()["model.safetensors"])
    content[7] ^= 1
    changed = ExpectedFile("model.safetensors", bytes(content), lfs=True)
    unchanged = [file for file in TINY.files if file.path != changed.path]
    tree = ExpectedTree((*unchanged, changed))
    world.artifact("before")
    world.default_repository().hub.commit(tree.contents())
    resolves_to(world, world.artifact("after"), tree, "after a commit changed one byte")


@pytest.mark.rule("AR-DIG-01")
def test_the_digest_is_independent_of_page_size(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hub lists a private repository with one entry a page, so that one page has only a
    directory, or is empty without it. The digest must be that of all files.
    """
    monkeypatch.setattr(world.hub, "page_entries", 1)
    artifact = world.unresolved("a", world.repository("acme/paged", private=True))
    resolves_to(world, artifact, TINY, "whose listing has one entry a page")
    only_files = Rewrite(lambda page: [entry for entry in page if entry["type"] == "file"])
    world.hub.faults.add(only_files, at="tree")
    artifact = world.unresolved("b", world.repository("acme/gap"))
    resolves_to(world, artifact, TINY, "whose listing has an empty page that links to the next")
