"""The canonical manifest: its encoding and the entries that it rejects."""

import hashlib
import random
import sys
from pathlib import PurePosixPath

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpustack_delivery.api_types.manifest import Folders, Manifest, ManifestEntry, is_digest
from gpustack_delivery.errors import ResolutionReason, SourceError

SHA256 = "sha256:" + "0" * 64
GIT = "gitsha1:" + "0" * 40


def test_no_files_encode_to_the_header() -> None:
    manifest = Manifest.of([])
    assert manifest.encode() == b"gpustack-manifest v1\n"
    assert manifest.digest == (
        "sha256:0bbf75042c119a8050448f446432f593ffd95151dfb489917a5e3102b4a69559"
    )


@pytest.mark.parametrize(
    "path",
    ["", "/a", "a/../b", "..", "./a", "a/.", "a//b", "a/", "a\nb", "a\x00", "a\x7fb", "\ud800"],
)
def test_bad_paths_refuse_the_whole_manifest(path: str) -> None:
    """One bad path is enough; it is never skipped."""
    with pytest.raises(SourceError) as fault:
        Manifest.of([ManifestEntry("good", 1, GIT), ManifestEntry(path, 1, GIT)])
    assert fault.value.reason is ResolutionReason.INVALID_MANIFEST
    assert "\n" not in str(fault.value)


@pytest.mark.parametrize(
    "digest",
    [
        "md5:" + "0" * 32,
        "sha256:" + "A" * 64,
        "gitsha1:" + "0" * 39,
        "sha256:" + "0" * 40,
        "sha256:" + "*" * 64,
        "sha256:" + "0" * 64 + "\n",
        "0" * 64,
        "",
    ],
)
def test_bad_digests_are_refused(digest: str) -> None:
    with pytest.raises(SourceError, match="digest"):
        Manifest.of([ManifestEntry("a", 1, digest)])


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        ([ManifestEntry("a", 1, GIT), ManifestEntry("a", 1, GIT)], "listed twice"),
        ([ManifestEntry("a", -1, GIT)], "negative"),
        (
            [ManifestEntry("a", 1, GIT), ManifestEntry("a/b/c", 1, GIT)],
            "both a file and a directory",
        ),
        ([ManifestEntry("a", 1 << 63, GIT)], "together"),
        ([ManifestEntry("a", 1 << 62, GIT), ManifestEntry("b", 1 << 62, GIT)], "together"),
    ],
)
def test_impossible_trees_are_refused(entries: list[ManifestEntry], expected: str) -> None:
    """Duplicates, impossible sizes and a file in a directory's place cannot be laid out."""
    with pytest.raises(SourceError, match=expected):
        Manifest.of(entries)


@pytest.mark.parametrize("between", ["a-b", "a.txt", "a b", "a!", "a/b", "a/b/c/d", "b"])
def test_a_file_and_folder_conflict_is_found_in_any_order(between: str) -> None:
    """Other names may sort between a folder and its content."""
    with pytest.raises(SourceError, match="'a' is both a file and a directory"):
        Manifest.of(ManifestEntry(path, 1, GIT) for path in ("a", "a/z", between))


def calls_for(paths: list[str]) -> int:
    """Return how many built-in functions are called to check a listing of these paths."""
    entries = [ManifestEntry(path, 1, GIT) for path in paths]
    count = 0

    def profile(frame: object, event: str, argument: object) -> None:
        nonlocal count
        count += event == "c_call"

    before = sys.getprofile()
    sys.setprofile(profile)
    try:
        Manifest.of(entries)
    finally:
        sys.setprofile(before)
    return count


def test_a_deep_listing_takes_no_more_steps_than_a_flat_one() -> None:
    """A hostile listing cannot make validation slow through deep paths."""
    flat = [f"{number}-{'x' * 4000}" for number in range(20)]
    deep = [f"{number}/{'d/' * 2000}f" for number in range(20)]
    assert calls_for(deep) == calls_for(flat)


paths_side_by_side = st.lists(
    st.lists(st.sampled_from("ab-"), min_size=1, max_size=4).map("/".join), unique=True
)


@given(paths_side_by_side)
def test_folders_are_the_ancestors_of_the_paths(paths: list[str]) -> None:
    """`in` and `len` on `Folders` agree with a plain set of all the paths' parent folders."""
    known = {str(above) for path in paths for above in PurePosixPath(path).parents} - {"."}
    folders = Folders(ManifestEntry(path, 1, GIT) for path in paths)
    assert len(folders) == len(known)
    assert {path for path in {*known, *paths, "b/b/b/b", "-"} if path in folders} == known


segments = st.text(
    st.characters(min_codepoint=0x20, exclude_characters="/\x7f", exclude_categories=["Cs"]),
    min_size=1,
    max_size=8,
).filter(lambda segment: segment not in {".", ".."})
# Files side by side in one directory level can never collide with a directory.
flat_entries = st.dictionaries(segments, st.integers(0, 2**60 - 1), max_size=8).map(
    lambda sizes: [ManifestEntry(path, size, SHA256) for path, size in sizes.items()]
)


@given(flat_entries, st.randoms(use_true_random=False))
def test_order_of_listing_never_matters(entries: list[ManifestEntry], order: random.Random) -> None:
    """Any permutation of a listing has the same digest, and the encoding reads back."""
    shuffled = entries.copy()
    order.shuffle(shuffled)
    manifest = Manifest.of(shuffled)
    assert manifest == Manifest.of(entries)
    header, *lines = manifest.encode().split(b"\n")[:-1]
    assert header == b"gpustack-manifest v1"
    split = [line.decode().split(" ", 2) for line in lines]
    read = [ManifestEntry(path, int(size), digest) for digest, size, path in split]
    assert read == sorted(entries, key=lambda entry: entry.path.encode())
    assert manifest.digest == "sha256:" + hashlib.sha256(manifest.encode()).hexdigest()


@pytest.mark.parametrize(
    ("text", "verdict"),
    [(SHA256, True), (SHA256.upper(), False), (SHA256 + "\n", False), ("", False), (GIT, False)],
)
def test_a_manifest_digest_is_lowercase_sha256(text: str, *, verdict: bool) -> None:
    assert is_digest(text) is verdict
