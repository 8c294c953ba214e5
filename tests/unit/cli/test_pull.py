"""`gpustack-delivery pull` against an emulated hub."""

import errno
import json
import os
import stat
import sys
import unicodedata
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from emulator.hubs import Flip, HuggingFaceHub, Status
from gpustack_delivery.__main__ import main
from gpustack_delivery.host import kernel
from gpustack_delivery.host.linux import KernelDisk
from gpustack_delivery.store.layout import LAYOUT
from gpustack_delivery.store.media import plain_folders
from tests.unit.download.harness import pattern

FILES = {
    "config.json": b"{}",
    "empty.txt": b"",
    "a.safetensors": pattern(300_000),
    "deep/z é.safetensors": pattern(200_000, 1),
}


@pytest.fixture
def hub(monkeypatch, tmp_path):
    """A hub with the private repository acme/model, set as the endpoint in the environment."""
    hub = HuggingFaceHub().start()
    hub.add_token("hf_planted", "a")
    hub.add_repository("acme/model", FILES | {"README.md": b"#"}, private=True, readers=["a"])
    monkeypatch.setenv("HF_ENDPOINT", hub.url)
    monkeypatch.setenv("HF_TOKEN", "hf_planted")
    monkeypatch.chdir(tmp_path)
    yield hub
    hub.stop()


def pull(*flags):
    return main(["pull", "acme/model", "out", "--ignore", "*.md", *flags])


def interrupted_pull(hub, *flags):
    """Run a pull that fails after it has downloaded a.safetensors."""
    rule = hub.faults.add(Status(403), at="resolve", path="*z*.safetensors")
    assert pull("--concurrency", "1", *flags) == 1
    hub.faults.remove(rule)


def imitate(filesystem, monkeypatch):
    """Make rename and link calls fail as they do on this kind of filesystem.

    With "two disks", the subfolder `deep` behaves like another device.
    """

    def refuse(owner, name, code):
        original = getattr(owner, name)

        def call(source, target):
            crosses = target.parent.name == "deep" and source.parent != target.parent
            if code == errno.EXDEV and not crosses:
                return original(source, target)
            # Linux looks for the target before it asks the filesystem.
            if code != errno.EXDEV and target.exists():
                found = errno.EEXIST
            else:
                found = code
            raise OSError(found, os.strerror(found))

        monkeypatch.setattr(owner, name, call)

    if filesystem in {"with links only", "with neither"}:
        refuse(kernel, "rename_no_replace", errno.EINVAL)
    if filesystem == "with neither":
        refuse(os, "link", errno.EPERM)
    if filesystem == "two disks":
        refuse(kernel, "rename_no_replace", errno.EXDEV)
        refuse(Path, "replace", errno.EXDEV)


def files():
    """Return the folder's files, without the records of `pull`."""
    found = {path for path in Path("out").rglob("*") if path.is_file()}
    found -= set(Path("out").glob(".pull-*.json"))
    return {str(path.relative_to("out")): path.read_bytes() for path in found}


def asked(hub, name):
    return sum(
        entry.path.endswith(name) and "/resolve/" in entry.path for entry in hub.requests.entries()
    )


def test_the_folder_has_the_files_and_the_digest_of_the_hub(hub, capsys):
    """`pull` writes only the model's files and prints its digest; a rerun downloads nothing."""
    assert pull("-o", "json") == 0
    said = json.loads(capsys.readouterr().out)
    assert files() == FILES
    assert len(said["revision"]) == 40
    assert main(["manifest", "-q", "acme/model", "--ignore", "*.md"]) == 0
    assert capsys.readouterr().out == f"{said['manifestDigest']}\n"
    assert pull("--expected-digest", said["manifestDigest"]) == 0
    assert "nothing to download" in capsys.readouterr().out
    assert asked(hub, "a.safetensors") == 1


@pytest.mark.parametrize("other", ["CONFIG.json", "deep/z e\u0301.safetensors"])
def test_names_that_the_filesystem_confuses_are_refused(hub, capsys, monkeypatch, other):
    """Where case or Unicode form is ignored, as on APFS, one file must not overwrite another."""
    hub.add_repository("acme/twins", FILES | {other: b"another file"})
    assert main(["pull", "acme/twins", "distinct"]) == 0

    def lexists_like_apfs(path, **_):
        names = [one.name for one in path.parent.glob("*")]
        folded = [unicodedata.normalize("NFD", name).lower() for name in (path.name, *names)]
        return folded[0] in folded[1:]

    assert pull() == 0
    monkeypatch.setattr(plain_folders, "lexists", lexists_like_apfs)
    assert main(["pull", "acme/twins", "out", "--overwrite"]) == 2
    assert "for the same name" in capsys.readouterr().err
    assert files() == FILES


def test_a_failed_pull_shows_no_file_and_is_resumed(hub, capsys):
    rule = hub.faults.add(Status(403), at="resolve", path="*z*.safetensors")
    assert pull("--concurrency", "1") == 1
    assert "kept for the next run" in capsys.readouterr().err
    assert [path.name[:6] for path in Path("out").iterdir()] == [".pull-"]
    hub.faults.remove(rule)
    assert pull() == 0
    assert files() == FILES
    assert asked(hub, "a.safetensors") == 1


def test_a_wrong_byte_never_reaches_the_folder(hub, capsys):
    hub.faults.add(Flip(1000), at="cdn")
    assert pull("-q") == 1
    assert len(capsys.readouterr().err.splitlines()) == 1
    assert not Path("out/a.safetensors").exists()


def test_an_existing_file_is_replaced_only_with_overwrite(hub, capsys):
    Path("out").mkdir()
    mine = {"config.json": b"[]", "notes.txt": b"mine"}
    for name, content in mine.items():
        Path("out", name).write_bytes(content)
    assert pull() == 2
    assert "'config.json': name an empty folder, or add --overwrite" in capsys.readouterr().err
    assert files() == mine
    assert pull("--overwrite") == 0
    assert files() == mine | FILES


def test_import_accepts_an_export_that_pull_wrote(hub, capsys):
    Path("cache/published").mkdir(parents=True)
    Path("cache/layout").write_text("gpustack-model-store v1\n")
    assert pull("--medium", "-q") == 0
    digest = capsys.readouterr().out.strip()
    assert main(["import", "--cache-root", str(Path("cache").resolve()), "out"]) == 0
    assert capsys.readouterr().out == f"{digest}: imported\n"


def test_a_wrong_digest_or_a_full_disk_fails_before_the_download(hub, capsys, monkeypatch):
    assert pull("--expected-digest", "sha256:" + "0" * 64) == 1
    monkeypatch.setattr(KernelDisk, "usage", lambda *_: Mock(total_bytes=10, used_bytes=1))
    assert pull() == 1
    digest, full = capsys.readouterr().err.splitlines()
    assert "have an unexpected digest, sha256:" in digest
    assert full.endswith("has room for 9 bytes, and 500,002 are needed")
    assert asked(hub, "") == 0


@pytest.mark.parametrize(
    ("target", "present", "why"),
    [
        ("model.tar.gz", "", "names an archive"),
        ("s3://models/a", "", "pull into a local folder"),
        ("hub", "models--a--b/snapshots/c/config.json", "cache of Hugging Face's client"),
        ("node", "layout", "the plugin's cache"),
        ("usb", f"{'a' * 64}/tree/config.json", "add --medium"),
    ],
)
def test_an_unsuitable_target_is_refused_before_the_download(hub, capsys, target, present, why):
    if present:
        Path(target, present).parent.mkdir(parents=True)
        Path(target, present).write_bytes(LAYOUT)
    assert main(["pull", "acme/model", target]) == 2
    assert why in capsys.readouterr().err
    assert not hub.requests.entries()


def test_the_ca_variables_of_the_hubs_client_are_honoured(hub, capsys, monkeypatch):
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", "missing.pem")
    assert pull() == 2
    assert "$REQUESTS_CA_BUNDLE cannot be read" in capsys.readouterr().err


def test_after_a_branch_moves_only_changed_files_are_downloaded(hub):
    interrupted_pull(hub)
    changed = FILES | {"config.json": b"[]"}
    hub.find_repository("acme/model").commit(changed)
    assert pull() == 0
    assert files() == changed
    assert asked(hub, "a.safetensors") == 1


def test_after_a_branch_moves_an_export_downloads_only_changed_files(hub, capsys):
    interrupted_pull(hub, "--medium")
    changed = FILES | {"config.json": b"[]"}
    hub.find_repository("acme/model").commit(changed)
    assert pull("--medium", "-q") == 0
    name = capsys.readouterr().out.strip().rpartition("sha256:")[2]
    found = files()
    del found[f"{name}/manifest.json"]
    assert found == {f"{name}/tree/{path}": content for path, content in changed.items()}
    assert asked(hub, "a.safetensors") == 1


@pytest.mark.parametrize("flags", [(), ("--medium",)])
@pytest.mark.parametrize("other", [["acme/other"], ["acme/model", "--allow", "*.json"]])
def test_a_pull_of_other_files_leaves_an_unfinished_pull_alone(hub, other, flags):
    hub.add_repository("acme/other", {"other.json": b"[]"})
    interrupted_pull(hub, *flags)
    for _ in range(2):
        assert main(["pull", *flags, other[0], "out", *other[1:]]) == 0
    assert pull(*flags) == 0
    assert asked(hub, "a.safetensors") == 1
    assert {path.suffix for path in Path("out").rglob(".*")} <= {".json"}


def test_an_unfinished_pull_is_no_part_of_a_folders_digest(hub, capsys):
    interrupted_pull(hub)
    hub.add_repository("acme/other", {"other.json": b"[]"})
    capsys.readouterr()
    assert main(["pull", "-q", "acme/other", "out"]) == main(["manifest", "-q", "out"]) == 0
    pulled, listed = capsys.readouterr().out.splitlines()
    assert pulled == listed


def test_overwrite_reuses_and_removes_another_unfinished_pull(hub):
    interrupted_pull(hub)
    hub.add_repository("acme/next", FILES | {"config.json": b"[]"})
    assert main(["pull", "acme/next", "out", "--overwrite"]) == 0
    assert files() == FILES | {"config.json": b"[]"}
    assert asked(hub, "a.safetensors") == 1


def test_a_file_that_differs_is_hashed_once(hub, monkeypatch):
    """`pull --overwrite` hashes each existing file once, even a wrong one of the right size."""
    assert pull() == 0
    Path("out/a.safetensors").write_bytes(FILES["a.safetensors"][::-1])
    compare = Mock(wraps=plain_folders.compare)
    monkeypatch.setattr(plain_folders, "compare", compare)
    assert pull("--overwrite") == 0
    assert sorted(call.args[1].path for call in compare.call_args_list) == sorted(FILES)
    assert files() == FILES


def test_a_users_file_in_an_export_survives_a_moved_branch(hub):
    interrupted_pull(hub, "--medium")
    mine = next(Path("out").iterdir()) / "manifest.json"
    mine.write_text("mine")
    hub.find_repository("acme/model").commit(FILES | {"config.json": b"[]"})
    assert pull("--medium") == 0
    assert mine.read_text() == "mine"


@pytest.mark.parametrize("name", ["tree/config.json", "manifest.json"])
def test_a_changed_file_of_a_medium_is_replaced_only_when_asked(hub, capsys, name):
    assert pull("--medium") == 0
    before = files()
    changed = next(Path("out").iterdir()) / name
    changed.write_text("mine")
    assert pull("--medium") == 2
    assert "--overwrite" in capsys.readouterr().err
    assert changed.read_text() == "mine"
    assert pull("--medium", "--overwrite") == 0
    assert files() == before


@pytest.mark.parametrize("flags", [(), ("--medium",)])
@pytest.mark.parametrize("filesystem", ["local", "with links only", "with neither", "two disks"])
def test_a_file_that_the_user_saves_during_the_final_move_is_kept(
    hub, capsys, monkeypatch, filesystem, flags
):
    name = "deep/z é.safetensors"
    mine = []
    set_mode = plain_folders.set_mode

    def save_before_the_move(path, mode):
        set_mode(path, mode)
        if path.match(name) and not mine:
            mine.append(path.parents[3] / name)
            mine[0].write_text("mine")

    monkeypatch.setattr(plain_folders, "set_mode", save_before_the_move)
    imitate(filesystem, monkeypatch)
    assert pull(*flags) == 2
    assert f"has a different {name!r}" in capsys.readouterr().err
    assert mine[0].read_text() == "mine"
    assert pull("--overwrite", *flags) == 0
    assert mine[0].read_bytes() == FILES[name]
    assert asked(hub, ".safetensors") == 2


@pytest.mark.parametrize("flags", [(), ("--overwrite",)])
@pytest.mark.parametrize("mine", ["deep", "config.json/notes.txt"])
def test_a_conflict_between_file_and_folder_is_reported_before_the_download(
    hub, capsys, mine, flags
):
    Path("out", mine).parent.mkdir(parents=True)
    Path("out", mine).write_bytes(b"mine")
    assert pull(*flags) == 2
    assert f"'{Path(mine).parts[0]}'" in capsys.readouterr().err
    assert files() == {mine: b"mine"}
    assert asked(hub, "") == 0


def test_a_model_may_have_a_folder_that_looks_like_an_unfinished_pull(hub):
    odd = {f".pull-{'0' * 64}/state/left.json": b"{}"}
    hub.add_repository("acme/odd", odd)
    assert main(["pull", "acme/odd", "out"]) == 0
    assert files() == odd


@pytest.mark.parametrize("umask", [0o077, 0o002])
def test_files_and_folders_follow_the_umask(hub, umask):
    before = os.umask(umask)
    try:
        assert pull() == 0
    finally:
        os.umask(before)
    modes = {stat.S_IMODE(path.stat().st_mode) for path in (Path("out"), *Path("out").rglob("*"))}
    assert modes == {0o777 & ~umask, 0o666 & ~umask}


def test_a_pull_succeeds_where_chmod_fails(hub, monkeypatch):
    """A FAT or SMB mount that belongs to another user refuses every chmod."""
    for name in ("chmod", "fchmod"):
        monkeypatch.setattr(os, name, Mock(side_effect=PermissionError(errno.EPERM, "no modes")))
    assert pull() == 0
    assert files() == FILES


def test_the_cost_of_a_deep_path_is_proportional_to_its_depth(hub, monkeypatch):
    depth = 200
    hub.add_repository("acme/deep", {"d/" * depth + "file": b"x"})
    Path("elsewhere").mkdir()
    Path("out").symlink_to("elsewhere")
    lstat = Mock(wraps=os.lstat)
    monkeypatch.setattr(os, "lstat", lstat)
    assert main(["pull", "acme/deep", "out"]) == 0
    assert lstat.call_count < 20 * depth


def test_import_reports_an_unfinished_pull_as_unfinished_not_damaged(hub, capsys):
    Path("cache/published").mkdir(parents=True)
    Path("cache/layout").write_bytes(LAYOUT)
    hub.faults.add(Status(403), at="resolve", path="*z*.safetensors")
    assert pull("--medium") == 1
    assert main(["import", "--cache-root", str(Path("cache").resolve()), "out"]) == 1
    assert "finish the pull" in "".join(capsys.readouterr())


@pytest.mark.parametrize("flags", [(), ("--medium",)])
def test_concurrent_pulls_download_one_copy(hub, flags):
    with ThreadPoolExecutor() as pool:
        assert set(pool.map(lambda _: pull("-q", *flags), range(4))) == {0}
    assert len(files()) == len(FILES) + len(flags)
    assert asked(hub, "a.safetensors") == 1


@pytest.mark.parametrize("flags", [(), ("--medium",)])
@pytest.mark.parametrize("pin", ["commit", "digest"])
def test_a_pinned_pull_over_a_complete_folder_needs_no_hub(hub, capsys, pin, flags):
    """With a commit or digest given, a repeated pull sends no request unless a file differs."""
    assert pull("-o", "json", *flags) == 0
    said = json.loads(capsys.readouterr().out)
    words = ["pull", "acme/model", "out", "--ignore", "*.md", "-o", "json", "--overwrite", *flags]
    if pin == "commit":
        words[1] += f"@{said['revision']}"
    else:
        words += ["--expected-digest", said["manifestDigest"]]
    assert main(words) == 0
    Path("out/notes.txt").write_text("mine")
    hub.requests.clear()
    capsys.readouterr()
    assert main(words) == 0
    assert json.loads(capsys.readouterr().out) == said
    assert hub.requests.entries() == []
    hub.faults.add(Status(403), at="any")
    next(Path("out").rglob("config.json")).write_text("[]")
    assert main(words) == 1


def test_a_folder_that_has_the_digest_is_enough_while_the_hub_is_down(hub, capsys):
    assert pull("-q") == 0
    digest = capsys.readouterr().out.strip()
    rule = hub.faults.add(Status(503), at="any")
    assert pull("--expected-digest", digest) == 0
    hub.faults.remove(rule)
    assert pull("--expected-digest", digest) == 0
    capsys.readouterr()
    assert main(["manifest", "-q", "out"]) == 0
    assert capsys.readouterr().out == f"{digest}\n"


def test_a_mount_without_locks_or_a_size_is_written(hub, monkeypatch):
    """`pull` works where flock fails and the disk size is 0, as on Lustre or a mounted bucket."""
    monkeypatch.setattr("fcntl.flock", Mock(side_effect=OSError(errno.ENOSYS, "no locks")))
    monkeypatch.setattr(KernelDisk, "usage", lambda *_: Mock(total_bytes=0, used_bytes=0))
    assert pull() == 0
    assert files() == FILES


def test_a_subfolder_may_be_another_disk(hub, monkeypatch):
    """`pull` copies files into a subfolder on another disk, and overwrites no user's file there."""
    imitate("two disks", monkeypatch)
    Path("out/deep").mkdir(parents=True)
    Path("out/deep/.pull-copy").write_bytes(b"mine")
    assert pull() == 0
    assert files() == FILES | {"deep/.pull-copy": b"mine"}


def test_a_disk_failure_names_the_folder_and_not_a_node(hub, capsys, monkeypatch):
    monkeypatch.setattr(KernelDisk, "sync_file", Mock(side_effect=OSError(errno.EIO, "broken")))
    assert pull() == 1
    assert capsys.readouterr().err.endswith("out cannot be written: broken\n")


def test_a_refusal_says_whose_token_was_sent(hub, capsys, monkeypatch):
    monkeypatch.delenv("HF_TOKEN")
    monkeypatch.setenv("HF_HOME", "nowhere")
    assert pull() == 1
    assert "no token was sent" in capsys.readouterr().err
    monkeypatch.setenv("HUGGING_FACE_HUB_TOKEN", "hf_planted")
    hub.faults.add(Status(403), at="resolve")
    assert pull() == 1
    assert "the token of $HUGGING_FACE_HUB_TOKEN was sent" in capsys.readouterr().err


def test_an_expired_login_is_renewed_by_hf_or_not_sent(hub, capsys, monkeypatch):
    """`pull` has the `hf` command renew an expired token; without it, public models still work."""
    monkeypatch.delenv("HF_TOKEN")
    for name in ("HF_HOME", "PATH"):
        monkeypatch.setenv(name, str(Path.cwd()))
    Path("token").write_text("hf_ended")
    Path("stored_tokens").write_text("[browser]\nhf_token = hf_ended\nexpires_at = 1\n")
    hub.add_repository("acme/public", FILES)
    assert main(["pull", "acme/public", "public"]) == 0
    assert pull() == 1
    assert "has expired" in capsys.readouterr().err
    Path("hf").write_text(f"#!{sys.executable}\nprint('hf_planted')")
    Path("hf").chmod(0o755)
    assert pull() == 0
