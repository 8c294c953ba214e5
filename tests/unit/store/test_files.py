"""Writing the cache's JSON records on a full disk, and deleting read-only folders without root.

Most tests use pyfakefs: it simulates a full disk and a user other than root, without a real mount
or account.
"""

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from pyfakefs.fake_filesystem import FakeFilesystem
from pyfakefs.helpers import set_uid

from gpustack_delivery.errors import FailureReason, HostError
from gpustack_delivery.store.files import (
    delete_tree,
    disk_error,
    read_record,
    try_delete_tree,
    write_record,
    write_unsynced,
)
from gpustack_delivery.store.incoming.state import StateFolder
from tests.unit.fakes import FakeDisk
from tests.unit.node.fake_hub import manifest_of

WRITERS: dict[str, Callable[[Path, dict[str, str]], None]] = {
    "durable": lambda path, record: write_record(path, record, FakeDisk()),
    "unsynced": write_unsynced,
}


@pytest.mark.parametrize("writer", WRITERS)
def test_a_full_disk_leaves_the_previous_record_and_nothing_else(
    fs: FakeFilesystem, writer: str
) -> None:
    fs.add_mount_point("/cache", total_size=100)
    path = Path("/cache/record.json")
    WRITERS[writer](path, {"a": "old"})
    with pytest.raises(HostError) as caught:
        WRITERS[writer](path, {"a": "new" * 100})
    assert disk_error(caught.value).reason is FailureReason.INSUFFICIENT_CAPACITY
    assert read_record(path) == {"a": "old"}
    assert list(path.parent.iterdir()) == [path]


@pytest.fixture
def protected(fs: FakeFilesystem) -> Path:
    """Return a read-only tree as earlier releases wrote it, and act as its non-root owner."""
    fs.create_dir("/cache", perm_bits=0o777, apply_umask=False)
    set_uid(1000)
    tree = Path("/cache/attempt/tree")
    for name in ("d/listed", "d/other/foreign"):
        fs.create_file(tree / name, st_mode=0o444)
    for folder in (tree / "d/other", tree / "d"):
        folder.chmod(0o555)
    with pytest.raises(PermissionError):
        (tree / "d/listed").unlink()
    return tree


def test_a_write_protected_tree_is_deleted(protected: Path) -> None:
    """`delete_tree` removes read-only folders without root, as `pull` and `import` may have to."""
    protected.chmod(0o555)
    delete_tree(protected)
    assert not protected.exists()


@pytest.mark.parametrize("call", ["chmod", "scandir", "unlink", "rmdir"])
def test_a_deletion_finishes_when_another_process_is_ahead(tmp_path, monkeypatch, call):
    """`delete_tree` succeeds although another process deletes a subfolder at the same time.

    The plugin empties the trash while `gc --remove` deletes what it has moved there.
    """
    tree = tmp_path / "tree"
    real = getattr(os, call)
    overtaken = []
    for name in "ab":
        (tree / name).mkdir(parents=True)
        (tree / name / "weights").touch()

    def after_the_other_process(path, *arguments, **keywords):
        if not overtaken and str(path).startswith(f"{tree}/"):
            overtaken.append(tree / Path(path).relative_to(tree).parts[0])
            shutil.rmtree(overtaken[0])
        return real(path, *arguments, **keywords)

    monkeypatch.setattr(os, call, after_the_other_process)
    delete_tree(tree)
    assert overtaken
    assert not tree.exists()


def test_a_write_protected_partial_is_moved_into_the_state_folder(protected: Path) -> None:
    """The files of an unpublished download are taken over even if its folders are read-only.

    An earlier release may have been killed while it made a finished download read-only.
    """
    state = StateFolder(protected.parent, manifest_of({"d/listed": b""}))
    state.path.mkdir()
    (content,) = state.take_in(protected).values()
    assert set(protected.parent.rglob("*")) == {state.path, content}


def test_what_cannot_be_deleted_is_logged_and_left(
    protected: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """`try_delete_tree` logs a permission error and does not raise it, so collection can go on."""
    protected.parent.chmod(0o555)
    try_delete_tree(protected)
    assert protected.exists()
    assert f"Errno {errno.EACCES}" in caplog.text
