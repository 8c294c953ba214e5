"""Tests the emulated hub's repositories: reading them from folders, LFS rules and git ids."""

import hashlib
import os
from pathlib import Path

import pytest

from emulator.hubs import (
    Bytes,
    DiskFile,
    GeneratedFile,
    HubError,
    HuggingFaceHub,
    LfsRule,
    Repository,
)
from emulator.hubs.folder import read_folder

FILES = {
    "config.json": b"{}\n",
    "empty": b"",
    "sub-1": b"d",
    "sub.txt": b"s",
    "sub/a.txt": b"a",
    "sub/deep/b.txt": b"b",
}


def test_object_ids_match_git() -> None:
    """Commits, trees, blobs and tags have the ids that git 2.39 gave the same content."""
    repository = Repository("org/model")
    first = repository.commit(FILES)
    repository.tag("v1", first)
    second = repository.commit(FILES | {"config.json": b'{"a": 1}\n'}, title="Change")
    assert first == "39412af89430771a56f92711c52586a2b2ccb331"
    assert second == "ef7a0a8200d59b2d21afd73cb5c500faa8b9d7a1"
    commit = repository.resolve("main")
    assert commit is not None
    assert commit.directories == {
        "": "925232b1d4104e908b0a1257d0779c469429d268",
        "sub": "397f66452c73a941b270ba5437bf761116542927",
        "sub/deep": "bc4d1181aca5a33673d7c5d4c209d09ce1cfabd7",
    }
    assert commit.files["empty"].oid == "e69de29bb2d1d6434b8b29ae775ad8c2e48c5391"
    assert (
        repository.refs()["refs/tags/v1"].tag_object == "7c05eda53d841aa44ad541041851cb37b9eae932"
    )
    assert repository.resolve("v1") is repository.resolve(first)


def test_lfs_file_is_stored_in_git_as_a_pointer() -> None:
    """An LFS file's git id is that of its pointer, and its ETag is the SHA-256 of its content."""
    repository = Repository("org/model")
    repository.commit({"model.safetensors": b"weights"})
    commit = repository.resolve("main")
    assert commit is not None
    file = commit.files["model.safetensors"]
    digest = hashlib.sha256(b"weights").hexdigest()
    assert file.pointer == (
        b"version https://git-lfs.github.com/spec/v1\noid sha256:" + digest.encode() + b"\nsize 7\n"
    )
    blob = b"blob %d\0" % len(file.pointer) + file.pointer
    assert file.oid == hashlib.sha1(blob, usedforsecurity=False).hexdigest()
    assert file.etag == digest


@pytest.mark.parametrize(
    ("path", "size", "lfs"),
    [
        ("model.safetensors", 1, True),
        ("deep/down/model.bin", 0, True),
        ("safetensors", 1, False),
        ("model.SAFETENSORS", 1, False),
        ("tokenizer.json", 10 * 1024 * 1024, False),
        ("tokenizer.json", 10 * 1024 * 1024 + 1, True),
    ],
)
def test_weights_and_files_over_10_mib_are_stored_in_lfs(
    path: str, size: int, *, lfs: bool
) -> None:
    assert LfsRule().covers(path, size) == lfs


def test_custom_lfs_patterns_match_the_path_or_the_file_name() -> None:
    """A pattern with a slash matches the whole path. Any other matches the file name."""
    rule = LfsRule(patterns=("weights/*", "*.q4"), size_bytes=100)
    assert rule.covers("weights/config.json", 1)
    assert rule.covers("deep/model.q4", 1)
    assert not rule.covers("other/weights", 1)
    assert not rule.covers("model.safetensors", 100)


def test_folder_is_read_whole(tmp_path: Path) -> None:
    """Nested, empty, hidden and linked files are served, but the metadata of tools is not."""
    for name, data in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(data)
    (tmp_path / ".hidden").write_bytes(b"h")
    (tmp_path / "link.txt").symlink_to(tmp_path / "sub" / "a.txt")
    (tmp_path / "hollow").mkdir()
    for bookkeeping in (".git", ".cache/huggingface/download"):
        (tmp_path / bookkeeping).mkdir(parents=True)
        (tmp_path / bookkeeping / "state").write_bytes(b"no content")
    (tmp_path / ".cache" / "kept").write_bytes(b"k")
    files = read_folder(tmp_path)
    assert files.keys() == {*FILES, ".hidden", "link.txt", ".cache/kept"}
    assert b"".join(files["link.txt"].pieces(0, 1)) == b"a"


def test_an_unusable_folder_is_rejected_with_the_reason(tmp_path: Path) -> None:
    """The error for each unusable folder is one line with its name and the reason."""
    hollow = tmp_path / "hollow"
    (hollow / "deep").mkdir(parents=True)
    file = tmp_path / "file"
    file.write_bytes(b"x")
    loop = tmp_path / "loop"
    loop.mkdir()
    (loop / "again").symlink_to(loop)
    dangling = tmp_path / "dangling"
    dangling.mkdir()
    (dangling / "link").symlink_to("nothing")
    pipe = tmp_path / "pipe"
    pipe.mkdir()
    os.mkfifo(pipe / "fifo")
    coded = tmp_path / "coded"
    coded.mkdir()
    (coded / os.fsdecode(b"caf\xe9")).write_bytes(b"x")
    cached = tmp_path / "models--org--model"
    for part in ("blobs", "refs", "snapshots"):
        (cached / part).mkdir(parents=True)
    for folder, message in [
        (cached, "name a folder under its snapshots/"),
        (tmp_path / "none", "there is no folder"),
        (file, "is not a folder"),
        (hollow, "holds no files"),
        (loop, "a link to a folder"),
        (dangling, "a link to nothing"),
        (pipe, "neither a file nor a folder"),
        (coded, "is not UTF-8"),
    ]:
        with pytest.raises(HubError, match=message) as raised:
            Repository("org/model").commit(folder)
        assert "\n" not in str(raised.value)
        assert folder.name in str(raised.value) or folder is coded


def test_an_unreadable_file_or_folder_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A permission error is reported; it is mocked, because root never gets one."""
    (tmp_path / "secret").write_bytes(b"x")

    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", refuse)
        with pytest.raises(HubError, match=r"cannot read '.*secret': Permission denied"):
            read_folder(tmp_path)
    monkeypatch.setattr(os, "scandir", refuse)
    with pytest.raises(HubError, match=r"cannot read the folder '.*': Permission denied"):
        read_folder(tmp_path)


@pytest.mark.parametrize("size", [0, 1, 1024 * 1024, 3 * 1024 * 1024 + 17])
def test_all_content_types_give_the_same_ranges_and_digests(tmp_path: Path, size: int) -> None:
    block = bytes(range(251))
    data = (block * (size // 251 + 1))[:size]
    path = tmp_path / "file"
    path.write_bytes(data)
    for content in (Bytes(data), DiskFile(path), GeneratedFile(size, block)):
        assert content.size_bytes == size
        assert content.sha256 == hashlib.sha256(data).hexdigest()
        blob = b"blob %d\0" % size + data
        assert content.git_sha1 == hashlib.sha1(blob, usedforsecurity=False).hexdigest()
        for start, length in [(0, size), (size // 3, size // 2), (size, 0)]:
            assert b"".join(content.pieces(start, length)) == data[start : start + length]


def test_invalid_repository_names_and_refs_are_rejected(hub: HuggingFaceHub) -> None:
    """Invalid and duplicate names are rejected, as are refs to unknown commits."""
    for name in ("", "a/b/c", "/b", "a/"):
        with pytest.raises(HubError, match="owner/name"):
            hub.add_repository(name, FILES)
    repository = hub.add_repository("org/model", FILES)
    with pytest.raises(HubError, match="already"):
        hub.add_repository("org/model", FILES)
    with pytest.raises(HubError, match="no commit"):
        repository.point("refs/heads/main", "0" * 40)
    with pytest.raises(HubError, match="refs/heads/main"):
        repository.point("main", repository.refs()["refs/heads/main"].commit)
