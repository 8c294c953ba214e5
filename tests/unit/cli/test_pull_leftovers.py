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


def as_release_0_6():
    """Reduce the records to what that release saved, which is nothing for a branch."""
    for record in records():
        saved = json.loads(record.read_text())
        record.unlink()
        if "digest" in saved:
            record.write_text(json.dumps({k: saved[k] for k in ("digest", "entries", "revision")}))


@pytest.mark.parametrize("pinned", [False, True])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (["gptq_model-4bit.safetensors"], ["model.safetensors"]),
        (["m-q4.gguf"], ["m-Q4_K_M.gguf"]),
        (["model.safetensors"], ["transformer/model.safetensors"]),
        (["model.safetensors", "model.fp16.safetensors"], ["model.safetensors", "new.txt"]),
    ],
)
def test_unrecorded_weights_of_any_name_stop_the_next_revision(hub, capsys, pinned, old, new):  # noqa: F811
    repository = hub.add_repository("acme/m", OLD)

    def pull_next(names):
        commit = repository.commit({"config.json": b"{}"} | dict.fromkeys(names, b"weights"))
        return pull("--overwrite", source=f"acme/m@{commit}" if pinned else "acme/m")

    assert pull_next(old) == 0
    as_release_0_6()
    before = files()
    assert pull_next(new) == 2
    assert f"has {old[-1]!r}, which loaders may take" in capsys.readouterr().err
    assert files() == before
    Path("out", old[-1]).unlink()
    assert pull_next(new) == 0


def test_the_users_weights_stop_no_pull_that_cannot_be_their_successor(hub):  # noqa: F811
    mine = {"lora.safetensors": b"mine", "converted.gguf": b"mine"}
    Path("out").mkdir()
    for name, content in mine.items():
        Path("out", name).write_bytes(content)
    repository = hub.add_repository("acme/m", OLD)
    assert pull() == 0
    as_release_0_6()
    retrained = OLD | {"model.safetensors": b"new"}
    repository.commit(retrained)
    assert pull("--overwrite") == 0
    assert files() == retrained | mine


@pytest.mark.parametrize("hiding", ["model.safetensors", "model.safetensors.index.json"])
def test_a_complete_folder_fails_while_earlier_weights_hide_the_model(hub, capsys, hiding):  # noqa: F811
    """Release 0.6.0 left such folders."""
    sharded = NEW | {"model.safetensors.index.json": b"{}"}
    hub.add_repository("acme/m", OLD if hiding in sharded else sharded)
    assert pull() == 0
    as_release_0_6()
    Path("out", hiding).write_bytes(b"earlier")
    assert pull("--overwrite") == 2
    assert f"has {hiding!r}, which loaders may take" in capsys.readouterr().err
    Path("out", hiding).unlink()
    assert pull() == 0


@pytest.mark.parametrize(("old", "new"), [("a.txt", "A.txt"), ("\u00e9.txt", "e\u0301.txt")])
def test_another_spelling_of_a_models_file_is_no_leftover(hub, old, new):  # noqa: F811
    """A hard link stands in for a filesystem that takes both names for one."""
    repository = hub.add_repository("acme/m", {old: b"same"})
    assert pull() == 0
    Path("out", new).hardlink_to(Path("out", old))
    repository.commit({new: b"same"})
    assert pull() == 0
    assert Path("out", old).exists()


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


def test_a_record_of_release_0_6_makes_no_file_deletable(hub):  # noqa: F811
    """It also lists the files that were in the folder before."""
    repository = hub.add_repository("acme/m", OLD)
    assert pull(source=f"acme/m@{repository.commit(OLD)}") == 0
    as_release_0_6()
    assert pull("--overwrite", source=f"acme/m@{repository.commit(NEW)}") == 2
    assert pull("--overwrite", "--allow", "*.json") == 0
    assert files() == OLD


def test_nothing_is_deleted_through_a_linked_folder(repository):
    Path("out/extra").rename("mine")
    Path("out/extra").symlink_to("../mine")
    repository.commit(NEW)
    assert pull("--overwrite") == 0
    assert Path("mine/chat.jinja").exists()


def test_a_record_is_never_downloaded(hub, capsys):  # noqa: F811
    hub.add_repository("acme/m", OLD | {f".pull-{'0' * 16}.json": b"{}"})
    assert pull() == 2
    assert "add --ignore '.pull-*'" in capsys.readouterr().err
    assert not Path("out").exists()
    assert pull("--ignore", ".pull-*") == 0
    assert files() == OLD


def test_a_model_can_be_pulled_in_parts(hub):  # noqa: F811
    whole = NEW | {"model.safetensors.index.json": b"{}"}
    hub.add_repository("acme/m", whole)
    assert pull("--allow", "*.json") == pull("--allow", "*.safetensors") == 0
    assert files() == whole


def test_only_the_same_repositorys_ignored_weights_are_no_rivals(hub, capsys):  # noqa: F811
    hub.add_repository("acme/m", NEW | {"consolidated.safetensors": b"all"})
    Path("out").mkdir()
    Path("out/consolidated.safetensors").write_bytes(b"all")
    Path("out/model.safetensors").write_bytes(b"another model")
    flags = ("--ignore", "consolidated*", "--ignore", "model.safetensors")
    assert pull(*flags) == 2
    assert "has 'model.safetensors', which" in capsys.readouterr().err
    Path("out/model.safetensors").unlink()
    assert pull(*flags) == 0


@pytest.mark.parametrize("order", [("acme/m", "acme/lora"), ("acme/lora", "acme/m")])
def test_an_adapter_and_its_model_share_a_folder(hub, order):  # noqa: F811
    adapter = {"adapter_model.safetensors": b"lora"}
    hub.add_repository("acme/m", OLD)
    hub.add_repository("acme/lora", adapter)
    assert [pull("--overwrite", source=source) for source in order] == [0, 0]
    assert files() == OLD | adapter


def test_a_pull_with_nothing_to_write_only_warns(hub, capsys):  # noqa: F811
    model = {"config.json": b"{}", "pytorch_model.bin": b"pickle"}
    converted = {"model.safetensors": b"converted"}
    hub.add_repository("acme/m", model)
    assert pull() == 0
    Path("out/model.safetensors").write_bytes(b"converted")
    assert pull() == 0
    assert "warning: out has 'model.safetensors', which" in capsys.readouterr().err
    assert pull("--allow", "*.json") == 0
    assert "warning: out has 'pytorch_model.bin' from another" in capsys.readouterr().err
    assert files() == model | converted
    assert pull("--allow", "*.json", "--overwrite") == 0
    assert files() == {"config.json": b"{}"} | converted


@pytest.mark.usefixtures("repository")
def test_an_empty_folder_is_not_another_pulls_file(hub):  # noqa: F811
    Path("out/extra/chat.jinja").unlink()
    hub.add_repository("acme/other", {"config.json": b"{}", "model.safetensors": b"old", "a": b"a"})
    assert pull(source="acme/other") == 0


def test_a_leftover_that_another_pull_asks_for_goes_only_with_overwrite(repository):
    pinned = f"acme/m@{repository.commit(OLD)}"
    assert pull(source=pinned) == 0
    repository.commit(NEW)
    assert pull() == 2
    assert files() == OLD
    assert pull("--overwrite") == 0
    assert files() == NEW


def test_a_record_cannot_name_a_file_outside_its_folder(repository):
    Path("outside").write_bytes(b"hi")
    (record,) = records()
    record.write_text(record.read_text().replace("extra/chat.jinja", "../outside"))
    repository.commit({"config.json": b"{}"})
    assert pull("--overwrite") == 0
    assert Path("outside").exists()
