"""The helpers in `host.paths` tell a missing file from an I/O error, on every Python."""

import errno
import os

import pytest

from gpustack_delivery.host.paths import exists, glob, is_dir, is_file, is_symlink, lexists
from gpustack_delivery.store.files import make_folders

QUESTIONS = (exists, lexists, is_dir, is_file, is_symlink)


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "sub/deep").mkdir(parents=True)
    for name in ("a.json", ".b.json", "sub/c.json", "sub/deep/d.json"):
        (tmp_path / name).touch()
    (tmp_path / "link").symlink_to("sub")
    (tmp_path / "broken").symlink_to("nowhere")
    (tmp_path / "loop").symlink_to("loop")
    return tmp_path


def fail(monkeypatch, call, path, code):
    """Make a function of `os` fail for one path."""
    original = getattr(os, call)

    def failing(asked, *args, **options):
        if asked in (path, str(path)):
            raise OSError(code, os.strerror(code))
        return original(asked, *args, **options)

    monkeypatch.setattr(os, call, failing)


@pytest.mark.parametrize(
    ("name", "true"),
    [
        ("a.json", {exists, lexists, is_file}),
        ("sub", {exists, lexists, is_dir}),
        ("link", {exists, lexists, is_dir, is_symlink}),
        ("broken", {lexists, is_symlink}),
        ("loop", {lexists, is_symlink}),
        ("nowhere", set()),
        ("a.json/below", set()),
        ("nul\0", set()),
    ],
)
def test_each_kind_of_file_is_recognized(folder, name, true):
    assert {ask for ask in QUESTIONS if ask(folder / name)} == true
    assert {ask for ask in QUESTIONS if ask(folder / name, if_unknown=True)} == true


@pytest.mark.parametrize("ask", QUESTIONS)
def test_an_io_error_is_raised_unless_if_unknown_is_given(tmp_path, ask):
    path = tmp_path / ("x" * 5000)
    with pytest.raises(OSError, match="too long"):
        ask(path)
    assert ask(path, if_unknown=True)
    assert not ask(path, if_unknown=False)


@pytest.mark.parametrize(
    "pattern", ["*", "*.json", "[!.]*", "*/*.json", "*/deep/?.json", "sub/**/*.json", "no/*"]
)
def test_glob_finds_what_pathlib_finds(folder, pattern):
    assert glob(folder, pattern) == sorted(folder.glob(pattern))


@pytest.mark.parametrize("pattern", ["sub/*.json", "**/c.json"])
def test_glob_does_not_take_an_unreadable_folder_for_an_empty_one(folder, monkeypatch, pattern):
    fail(monkeypatch, "scandir", folder / "sub", errno.EACCES)
    with pytest.raises(PermissionError):
        glob(folder, pattern)
    assert folder / "sub/deep/d.json" not in glob(folder, "**/*.json", skip_forbidden=True)
    fail(monkeypatch, "scandir", folder / "sub", errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        glob(folder, pattern, skip_forbidden=True)


def test_a_parent_that_cannot_be_examined_is_left_alone(tmp_path, monkeypatch):
    """`make_folders` raises the I/O error, and does not give the parent a new folder's mode."""
    private = tmp_path / "private"
    private.mkdir(0o700)
    with monkeypatch.context() as patch:
        fail(patch, "stat", private, errno.EIO)
        fail(patch, "lstat", private, errno.EIO)
        with pytest.raises(OSError, match="Input/output"):
            make_folders(private / "new")
    assert private.stat().st_mode & 0o777 == 0o700
