"""The version has the Git commit as a suffix, unless that commit is tagged as the release."""

import subprocess

import pytest

from gpustack_delivery.version import STAMP, commit_suffix


@pytest.mark.needs("git")
def test_the_version_suffix_agrees_with_git_in_every_kind_of_checkout(tmp_path):
    def git(*words):
        command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *words]
        return subprocess.check_output(command, cwd=tmp_path, text=True).strip()  # noqa: S603

    def suffixes():
        return {commit_suffix(tmp_path / package, "1.2.3") for package in ("a", "tree/a")}

    assert suffixes() == {"+unknown"}
    git("init", "-q")
    git("commit", "-q", "--allow-empty", "-m", "first")
    git("worktree", "add", "-q", "--detach", "tree")
    git("tag", "v1.2.2")
    assert suffixes() == {"+g" + git("rev-parse", "HEAD")[:7]}
    git("tag", "v1.2.3")
    assert suffixes() == {""}
    git("tag", "--force", "-m", "annotated", "v1.2.3")
    assert suffixes() == {""}
    git("pack-refs", "--all")
    assert suffixes() == {""}
    git("commit", "-q", "--allow-empty", "-m", "second")
    assert suffixes() == {"", "+g" + git("rev-parse", "HEAD")[:7]}


def test_a_stamp_that_cannot_be_read_does_not_pass_for_a_release(tmp_path):
    (tmp_path / STAMP).mkdir()  # even root cannot read a folder as a file
    assert commit_suffix(tmp_path, "1.2.3") == "+unknown"
