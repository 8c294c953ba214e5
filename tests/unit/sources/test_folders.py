"""Hashing a folder as a hub would, including links and special files."""

import hashlib
import os
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.errors import ConfigurationError, HostError
from gpustack_delivery.sources.folders import read_folder
from gpustack_delivery.sources.git_attributes import LARGE_BYTES, LargeFiles


def git(content: bytes) -> str:
    """Return git's blob id."""
    blob = b"blob %d\0" % len(content) + content
    return "gitsha1:" + hashlib.sha1(blob, usedforsecurity=False).hexdigest()


def sha(content: bytes) -> str:
    """Return the content's SHA-256."""
    return "sha256:" + hashlib.sha256(content).hexdigest()


def read(folder: Path, patterns: Patterns | None = None) -> list[ManifestEntry]:
    """Hash a folder's files, and return their manifest entries."""
    return list(read_folder(folder, patterns or Patterns()))


def test_weights_get_a_sha256_and_other_files_a_git_blob_id(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    (tmp_path / "config.json").write_bytes(b"{}")
    (tmp_path / "sub" / "model.safetensors").write_bytes(b"weights")
    (tmp_path / "empty").write_bytes(b"")
    assert read(tmp_path) == [
        ManifestEntry("config.json", 2, git(b"{}")),
        ManifestEntry("empty", 0, git(b"")),
        ManifestEntry("sub/model.safetensors", 7, sha(b"weights")),
    ]


def test_a_pointer_of_git_lfs_counts_as_its_file(tmp_path: Path) -> None:
    """A clone without Git LFS has the digest of the model, not that of the pointers."""
    weights = b"weights" * 400
    pointer = b"version https://git-lfs.github.com/spec/v1\noid %s\nsize %d\n" % (
        sha(weights).encode(),
        len(weights),
    )
    (tmp_path / "model.safetensors").write_bytes(pointer)
    (tmp_path / "pointer.md").write_bytes(pointer)  # the hub has this one in git, as it is
    assert read(tmp_path) == [
        ManifestEntry("model.safetensors", len(weights), sha(weights)),
        ManifestEntry("pointer.md", len(pointer), git(pointer)),
    ]


def test_gitattributes_decide_which_files_are_in_lfs(tmp_path: Path) -> None:
    attributes = (
        b"# a comment\n\n*.bin filter=lfs diff=lfs\nsaved/**/* filter=lfs\n"
        b"/top.txt filter=lfs\nsmall.bin -filter\n"
        b"other.bin !filter\nold.bin filter=crypt\n*.txt text\n"
    )
    files = {
        ".gitattributes": git,
        "a.bin": sha,
        "sub/a.bin": sha,
        "small.bin": git,
        "other.bin": git,
        "old.bin": git,
        "saved/x": sha,
        "saved/a/b/x": sha,
        "top.txt": sha,
        "sub/top.txt": git,
        "a.safetensors": git,
    }
    for name in files:
        file = tmp_path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        if name == ".gitattributes":
            file.write_bytes(attributes)
        else:
            file.write_bytes(name.encode())
    for entry in read(tmp_path):
        content = (tmp_path / entry.path).read_bytes()
        assert entry.digest == files[entry.path](content), entry.path


def test_a_file_over_the_size_limit_is_in_lfs_whatever_its_name() -> None:
    large = LargeFiles.of_names([])
    assert large.covers("a.txt", LARGE_BYTES + 1)
    assert not large.covers("a.txt", LARGE_BYTES)


def test_metadata_and_ignored_files_are_skipped(tmp_path: Path) -> None:
    for name in (".git/HEAD", ".cache/huggingface/x", ".cache/kept", "a.json", "a.md"):
        file = tmp_path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(b"x")
    (tmp_path / "a.md").unlink()
    os.mkfifo(tmp_path / "a.md")
    kept = read(tmp_path, Patterns(ignore=("*.md",)))
    assert [entry.path for entry in kept] == [".cache/kept", "a.json"]


def test_links_to_files_are_followed(tmp_path: Path) -> None:
    """A snapshot folder of links reads like the files it points to."""
    (tmp_path / "blobs").mkdir()
    (tmp_path / "blobs" / "1").write_bytes(b"weights")
    snapshot = tmp_path / "snapshot"
    snapshot.mkdir()
    (snapshot / "model.bin").symlink_to("../blobs/1")
    assert read(snapshot) == [ManifestEntry("model.bin", 7, sha(b"weights"))]


@pytest.mark.parametrize(
    ("create", "error", "message"),
    [
        (os.mkfifo, ConfigurationError, "is neither a file nor a folder"),
        (lambda path: path.symlink_to("."), ConfigurationError, "is a link to a folder"),
        (lambda path: path.symlink_to("nowhere"), HostError, "cannot be read: No such file"),
    ],
)
def test_special_files_are_rejected(
    tmp_path: Path, create: Callable[[Path], None], error: type[Exception], message: str
) -> None:
    create(tmp_path / "odd")
    with pytest.raises(error, match=f"'odd' {message}"):
        read(tmp_path)


def test_a_file_and_a_missing_path_get_different_errors(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(ConfigurationError, match="a file, not a folder"):
        read(tmp_path / "file")
    with pytest.raises(ConfigurationError, match="not there"):
        read(tmp_path / "missing")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_the_first_rule_of_gitattributes_is_read_as_editors_save_it(
    tmp_path: Path, encoding: str, line_end: str
) -> None:
    (tmp_path / ".gitattributes").write_bytes(f"*.a filter=lfs{line_end}".encode(encoding))
    (tmp_path / "x.a").write_bytes(b"x")
    assert read(tmp_path)[1] == ManifestEntry("x.a", 1, sha(b"x"))


def test_gitattributes_that_are_not_utf_8_are_named(tmp_path: Path) -> None:
    (tmp_path / ".gitattributes").write_text("*.a filter=lfs\n", "utf-16")
    with pytest.raises(ConfigurationError, match=r"\.gitattributes. is not UTF-8"):
        read(tmp_path)


def test_patterns_match_as_in_git(tmp_path: Path) -> None:
    texts = {
        ".gitattributes": (
            "[attr]big filter=lfs -text\n*.m big\n#*.c filter=lfs\nd/*.x filter=lfs\n"
            '**/e/*.y filter=lfs\nf/** filter=lfs\n"q r.z" filter=lfs\n"\\303\\251.z" filter=lfs\n'
            "s[[:space:]]t.z filter=lfs\nu[!0-4]?.z filter=lfs\n\\#v filter=lfs\ng/ filter=lfs\n"
            "h/**.z filter=lfs\n"
        ),
        "n/.gitattributes": "*.m -filter\n/top filter=lfs\n",
    }
    paths = [
        *("a.m", "k/a.m", "#a.c", "d/a.x", "d/k/a.x", "k/d/a.x", "e/a.y", "k/e/a.y", "f/k/a"),
        *("q r.z", "\N{LATIN SMALL LETTER E WITH ACUTE}.z", "s t.z", "u5a.z", "u3a.z", "#v", "g/a"),
        *("n/a.m", "n/top", "n/k/top", "top", "h/a.z", "h/k/a.z"),
    ]
    for path, text in texts.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(text)
    run = partial(subprocess.run, cwd=tmp_path, check=True, capture_output=True, encoding="utf-8")
    run(["git", "init"])
    filters = run(["git", "check-attr", "-z", "filter", "--", *paths]).stdout.split("\0")[2::3]
    large = LargeFiles.of_attributes(texts)
    expected = {path: name == "lfs" for path, name in zip(paths, filters, strict=True)}
    assert {path: large.covers(path, 0) for path in paths} == expected


def test_the_hub_clients_metadata_decides_the_hash_algorithm(tmp_path: Path) -> None:
    """`huggingface_hub`'s blob names and metadata files decide between SHA-256 and git's SHA-1.

    A download with patterns may lack `.gitattributes`.
    """
    blob = tmp_path / "blobs" / sha(b"a")[7:]
    records = tmp_path / "model" / ".cache" / "huggingface" / "download"
    for folder in (blob.parent, records):
        folder.mkdir(parents=True)
    blob.write_bytes(b"a")
    (tmp_path / "model" / "a.json").symlink_to(blob)
    (tmp_path / "model" / "b.bin").write_bytes(b"b")
    (records / "b.bin.metadata").write_text(f"{'0' * 40}\n{git(b'b')[8:]}\n1.5\n")
    assert [entry.digest for entry in read(tmp_path / "model")] == [sha(b"a"), git(b"b")]


def test_the_copy_that_a_killed_pull_has_left_is_skipped(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    for name in (f".pull-{'a' * 16}.copy", f"sub/.pull-{'a' * 16}.copy", "sub/.pull-mine.copy"):
        (tmp_path / name).touch()
    assert [entry.path for entry in read(tmp_path)] == ["sub/.pull-mine.copy"]
