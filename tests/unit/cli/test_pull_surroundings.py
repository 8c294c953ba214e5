"""How `pull` treats the parents of its target folder, and unrelated folders inside it."""

import errno
from pathlib import Path

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.host.linux import KernelDisk
from tests.unit.cli.test_pull import hub  # noqa: F401 - a fixture
from tests.unit.host.test_paths import fail

pytestmark = pytest.mark.usefixtures("hub")


@pytest.mark.parametrize("flags", [[], ["--medium"]], ids=["plain", "medium"])
def test_every_new_name_is_synced_into_its_parent(flags, monkeypatch):
    """`pull` fsyncs the parent of each file and folder it creates, so a power cut loses none."""
    durable = set()
    monkeypatch.setattr(
        KernelDisk, "sync_directory", lambda _, folder: durable.update(folder.iterdir())
    )
    assert main(["pull", "acme/model", "models/acme/out", *flags]) == 0
    assert set(Path().rglob("*")) - durable == set()


@pytest.mark.parametrize(("code", "status"), [(errno.EACCES, 0), (errno.EIO, 1)])
def test_the_parent_need_not_be_readable(code, status, monkeypatch, capsys):
    """A write-only parent folder cannot be synced, which is tolerated. An I/O error is not."""
    fail(monkeypatch, "open", Path(), code)
    assert main(["pull", "acme/model", "out"]) == status
    assert ("out cannot be written" in capsys.readouterr().err) == bool(status)


def test_a_stale_mount_in_an_export_folder_is_left_alone(monkeypatch):
    """`pull --medium` succeeds although an unrelated subfolder of its target gives ESTALE."""
    Path("out/stale").mkdir(parents=True)
    original = Path.lstat

    def lstat(path):
        if path.parent.name == "stale":
            raise OSError(errno.ESTALE, "Stale file handle")
        return original(path)

    monkeypatch.setattr(Path, "lstat", lstat)
    assert main(["pull", "acme/model", "out", "--medium"]) == 0
