"""The same command finishes a `pull`, an `export` or a `checksums` that was killed."""

from pathlib import Path

import pytest

from emulator.hubs import Status
from gpustack_delivery.__main__ import main
from gpustack_delivery.store.layout import LAYOUT
from tests.unit.cli.killing import finish_despite_kills
from tests.unit.cli.test_pull import FILES, files, hub  # noqa: F401 - a fixture
from tests.unit.cli.test_pull_leftovers import NEW, OLD

pytestmark = [pytest.mark.usefixtures("hub"), pytest.mark.parametrize("seed", range(2))]
PULL = ["pull", "-q", "acme/model", "--ignore", "*.md"]


def content(folder):
    found = (path for path in Path(folder).rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_bytes() for path in found}


def test_a_pull_of_the_next_revision(hub, seed):  # noqa: F811
    repository = hub.add_repository("acme/m", OLD)
    assert main(["pull", "acme/m", "out"]) == 0
    Path("out/notes.txt").write_bytes(b"mine")
    repository.commit(NEW)
    finish_despite_kills(seed, 20, "pull", "-q", "acme/m", "out")
    assert files() == NEW | {"notes.txt": b"mine"}
    repository.commit(OLD)  # the killed runs have lost track of no file
    assert main(["pull", "acme/m", "out"]) == 0
    assert files() == OLD | {"notes.txt": b"mine"}


def test_a_pull_of_an_export(seed):
    assert main([*PULL, "whole", "--medium"]) == 0
    finish_despite_kills(seed, 20, *PULL, "out", "--medium")
    assert content("out") == content("whole")


@pytest.mark.parametrize("flags", [(), ("--reuse", "out")])
def test_an_export_into_the_models_own_folder_without_the_hub(hub, capsys, seed, flags):  # noqa: F811
    assert main([*PULL, "whole", "--medium"]) == 0
    digest = capsys.readouterr().out.strip()
    assert main([*PULL, "out"]) == 0
    hub.faults.add(Status(403), at="any")
    finish_despite_kills(seed, 20, *PULL, "out", "--medium", "--expected-digest", digest, *flags)
    assert files() == FILES | content("whole")


@pytest.mark.parametrize("target", ["disk", "disk/models.tar"])
def test_an_export(seed, target):
    for folder in ("cache/published", "disk"):
        Path(folder).mkdir(parents=True)
    Path("cache/layout").write_bytes(LAYOUT)
    cache = ["--cache-root", str(Path("cache").resolve())]
    assert main([*PULL, "out", "--medium"]) == main(["import", *cache, "out"]) == 0
    finish_despite_kills(seed, 6, "export", *cache, target)
    finished = content("disk")
    Path("disk").rename("first")
    Path("disk").mkdir()
    assert main(["export", *cache, target]) == 0
    assert finished == content("disk")


def test_checksums(capsys, seed):
    """The killed runs print nothing, so their output cannot pass for a complete list."""
    assert main([*PULL, "out"]) == 0
    Path("out/SHA256SUMS").touch()  # as the shell leaves it
    capsys.readouterr()
    printed = finish_despite_kills(seed, 4, "checksums", "out")
    assert main(["checksums", "out"]) == 0
    assert printed == capsys.readouterr().out
    assert len(printed.splitlines()) == len(FILES)
