"""`pull` leaves no earlier model's file to be loaded, and never deletes a user's."""

import json
from pathlib import Path

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.store.media import plain_folders
from tests.unit.cli.test_pull import files, hub  # noqa: F401 - a fixture

OLD = {"config.json": b"{}", "model.safetensors": b"old", "extra/chat.jinja": b"hi"}
NEW = {
    "config.json": b"{}",
    "model-00001-of-00002.safetensors": b"one",
    "model-00002-of-00002.safetensors": b"two",
}


def pull(*flags, source="acme/m"):
    return main(["pull", "-q", source, "out", *flags])


@pytest.fixture
def repository(hub):  # noqa: F811
    """A repository whose first revision has been pulled."""
    repository = hub.add_repository("acme/m", OLD)
    assert pull() == 0
    return repository


def records():
    return list(Path("out").glob(".pull-*.json"))


@pytest.mark.parametrize(
    "new",
    [NEW, {"config.json": b"{}"}, {"extra": b"a file"}, {"model.safetensors/a": b"in a folder"}],
)
def test_the_next_revision_replaces_the_last_and_keeps_the_users_files(repository, new):
    mine = {"notes.txt": b"mine", "lora.safetensors": b"mine"}
    for name, content in mine.items():
        Path("out", name).write_bytes(content)
    repository.commit(new)
    assert pull() == 0
    assert files() == new | mine
    assert not Path("out/extra").is_dir()


@pytest.mark.parametrize(
    ("source", "flags", "wanted"),
    [
        ("acme/m", ["--allow", "*.json"], {"config.json": b"{}"}),
        ("acme/other", [], NEW),
        ("acme/other", [], {"other.gguf": b"no path in common"}),
    ],
)
@pytest.mark.usefixtures("repository")
def test_another_pulls_files_go_only_with_overwrite(hub, capsys, source, flags, wanted):  # noqa: F811
    hub.add_repository("acme/other", wanted)
    assert pull(*flags, source=source) == 2
    assert "'model.safetensors' from another pull" in capsys.readouterr().err
    assert files() == OLD
    assert pull(*flags, "--overwrite", source=source) == 0
    assert files() == wanted


@pytest.mark.usefixtures("repository")
def test_pulls_of_different_parts_share_a_folder(hub):  # noqa: F811
    part = {"tokenizer.json": b"[]", "vae/model.safetensors": b"vae"}
    hub.add_repository("acme/part", part)
    assert pull("--overwrite", source="acme/part") == pull("--overwrite") == 0
    assert files() == OLD | part


@pytest.mark.parametrize("why", ["changed", "no record", "there before"])
def test_weights_that_may_be_the_users_stop_the_pull(repository, capsys, why):
    """An unpinned pull of release 0.6.0 left no record either."""
    if why == "changed":
        Path("out/model.safetensors").write_bytes(b"own")
    else:
        records()[0].unlink()
    if why == "there before":
        Path("out/config.json").unlink()
        assert pull() == 0
    before = files()
    repository.commit(NEW)
    assert pull("--overwrite") == 2
    assert "has 'model.safetensors', which loaders may take" in capsys.readouterr().err
    assert files() == before
    Path("out/model.safetensors").unlink()
    assert pull() == 0


def test_a_file_that_the_user_changes_during_the_download_stays(repository, monkeypatch):
    edit = Path("out/extra/chat.jinja").write_bytes
    monkeypatch.setattr(plain_folders, "_check_space", lambda *_: edit(b"mine"))
    repository.commit(NEW)
    assert pull() == 0
    assert files() == NEW | {"extra/chat.jinja": b"mine"}


def test_the_empty_folder_that_a_killed_pull_left_is_not_in_the_way(repository):
    Path("out/extra/chat.jinja").unlink()
    repository.commit({"extra": b"a file"})
    assert pull() == 0
    assert files() == {"extra": b"a file"}


def test_a_deleted_file_that_the_user_brings_back_is_the_users(repository):
    repository.commit(NEW)
    assert pull() == 0
    Path("out/extra").mkdir()
    Path("out/extra/chat.jinja").write_bytes(b"hi")
    assert pull() == 0
    assert Path("out/extra/chat.jinja").exists()


def test_the_record_of_a_pinned_pull_of_release_0_6_is_understood(hub):  # noqa: F811
    repository = hub.add_repository("acme/m", OLD)
    assert pull(source=f"acme/m@{repository.commit(OLD)}") == 0
    (record,) = records()
    saved = json.loads(record.read_text())
    record.write_text(json.dumps({key: saved[key] for key in ("digest", "entries", "revision")}))
    assert pull("--overwrite", source=f"acme/m@{repository.commit(NEW)}") == 0
    assert files() == NEW


def test_a_record_cannot_name_a_file_outside_its_folder(repository):
    Path("outside").write_bytes(b"hi")
    (record,) = records()
    record.write_text(record.read_text().replace("extra/chat.jinja", "../outside"))
    repository.commit({"config.json": b"{}"})
    assert pull("--overwrite") == 0
    assert Path("outside").exists()
