"""`export` and `import` bring trees to a cluster without a hub, and refuse damaged exports."""

import io
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.store.markers import Marker, read_listing
from gpustack_delivery.store.media import importing
from gpustack_delivery.store.trees import Trees
from spec_tests.waiting import eventually
from tests.unit.node.harness import FILES, NodeHarness, read_files

# `.unfinished` is also the name of the temporary file of an export.
OTHER = {".unfinished": b"0", "a/b": b"1" * 3000, "ünï ćode": b"2" * 70_000}


@pytest.fixture
def offline() -> Iterator[NodeHarness]:
    """Yield a second node to import into, with a running plugin and an empty cache and hub."""
    harness = NodeHarness()
    harness.configure()
    harness.start()
    yield harness
    harness.close()


@pytest.fixture
def digests(node: NodeHarness) -> list[str]:
    """Publish two trees on the exporting node; return their digests."""
    first = node.start_with_mount()
    second = node.add_artifact("two", repository="org/two", files=OTHER)
    node.mount(second, "two", name="two")
    return [first, second]


def run(command: str, node: NodeHarness, *arguments: object) -> int:
    """Run a `gpustack-delivery` command on a node's cache; return its exit status."""
    return main([command, "--cache-root", str(node.cache), *map(str, arguments)])


@pytest.mark.parametrize("medium", ["folder", "models.tar"])
def test_trees_are_mounted_without_any_hub(
    node: NodeHarness, digests: list[str], offline: NodeHarness, tmp_path: Path, medium: str
) -> None:
    """A running plugin mounts imported trees at once for artifacts with an `expectedDigest`."""
    assert run("export", node, tmp_path / medium) == 0
    assert run("import", offline, tmp_path / medium) == 0
    for name, digest, files in zip(("one", "two"), digests, (FILES, OTHER), strict=True):
        assert offline.add_granted(name, files=files) == digest
        assert offline.publish(digest, name, name=name) == ("OK", "")
        tree = offline.tree(digest)
        assert read_files(tree) == files
        assert {(tree / path).stat().st_mode & 0o777 for path in files} == {0o644}
    assert offline.hub.listed == []
    assert run("verify", offline) == 0
    assert run("import", offline, tmp_path / medium) == 0


def test_shared_files_are_imported_once(
    node: NodeHarness, digests: list[str], offline: NodeHarness, tmp_path: Path
) -> None:
    """Files are shared between trees, but only if the export has their content."""
    files = {"a": OTHER["ünï ćode"], "b": b"3" * 5000, "c": b"3" * 5000}
    third = node.add_artifact("three", repository="org/three", files=files)
    node.mount(third, "three", name="three")
    assert run("export", node, tmp_path, digests[1], third) == 0
    trees = offline.plugin._cache.trees
    exported = tmp_path / third.removeprefix("sha256:") / "tree/a"
    for content, status in ((bytes(70_000), 1), (bytes(70_000), 1), (files["a"], 0)):
        exported.unlink()
        exported.write_bytes(content)
        assert run("import", offline, tmp_path) == status
        stored = sum(map(len, OTHER.values()))
        if status == 0:
            stored += 10_000
        assert trees.stored_bytes() == stored
    assert read_files(offline.tree(third)) == files


def test_an_import_reads_each_listing_of_the_cache_once(
    node: NodeHarness, digests: list[str], offline: NodeHarness, tmp_path: Path
) -> None:
    assert run("export", node, tmp_path) == 0
    offline.mount(offline.add_artifact(files={"a": b"1" * 5000}))
    with patch.object(importing, "read_listing", wraps=read_listing) as read:
        assert run("import", offline, tmp_path) == 0
    assert read.call_count == 1 < len(digests)


def test_an_import_that_cannot_be_moved_blocks_no_other_tree(
    node: NodeHarness, digests: list[str], offline: NodeHarness, tmp_path: Path
) -> None:
    """If one model cannot be moved into the cache, `import` fails after importing the others."""
    offline.plugin._reporter.stop()
    assert run("export", node, tmp_path) == 0
    move_in = Trees._move_in

    def refuse_one(self: Trees, workspace: Path, marker: Marker) -> None:
        if marker.digest == digests[0]:
            raise PermissionError
        move_in(self, workspace, marker)

    with patch.object(Trees, "_move_in", refuse_one):
        assert run("import", offline, tmp_path) == 1
    assert [offline.tree(digest).is_dir() for digest in digests] == [False, True]


def test_an_import_stays_when_the_download_ends(
    node: NodeHarness, digests: list[str], offline: NodeHarness, tmp_path: Path
) -> None:
    """The mounted import is kept, and the concurrent download is deleted."""
    digest = offline.add_artifact("one", files=FILES)
    offline.hub.gate.clear()
    assert offline.publish(digest, name="one")[0] == "ABORTED"
    assert run("export", node, tmp_path, digest) == 0
    assert run("import", offline, tmp_path) == 0
    offline.mount(digest, name="one")
    mounted = offline.tree(digest).stat()
    offline.hub.gate.set()
    eventually(lambda: not list((offline.cache / "partial").iterdir()), "the download's end")
    assert offline.tree(digest).stat().st_ino == mounted.st_ino


def test_an_archive_may_be_a_pipe(
    node: NodeHarness, digests: list[str], offline: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`-` means stdout and stdin, for `kubectl exec` from one Pod to another."""
    pipe = io.TextIOWrapper(io.BytesIO())
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", pipe)
        assert run("export", node, "-", digests[1]) == 0
    content = io.TextIOWrapper(io.BytesIO(pipe.buffer.getvalue()))
    monkeypatch.setattr(sys, "stdin", content)
    assert run("import", offline, "-") == 0
    assert read_files(offline.tree(digests[1])) == OTHER


def test_a_truncated_archive_imports_its_complete_trees(
    node: NodeHarness,
    digests: list[str],
    offline: NodeHarness,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The incomplete tree is not mounted; a second import completes it."""
    archive = tmp_path / "models.tar"
    assert run("export", node, archive, *digests) == 0
    content = archive.read_bytes()
    archive.write_bytes(content[: content.rindex(b"2" * 600)])
    capsys.readouterr()
    assert run("import", offline, archive) != 0
    first, second = capsys.readouterr().out.splitlines()
    assert first == f"{digests[0]}: imported"
    assert second.startswith(f"{digests[1]}: not imported, 1 of its files are missing")
    offline.add_granted("two", files=OTHER)
    assert offline.publish(digests[1], name="two")[0] == "ABORTED"
    archive.write_bytes(content)
    assert run("import", offline, archive) == 0


@pytest.mark.parametrize("damage", ["changed", "longer", "missing", "listing", "link"])
def test_a_damaged_tree_in_an_export_is_refused_and_the_other_is_imported(
    node: NodeHarness, digests: list[str], offline: NodeHarness, tmp_path: Path, damage: str
) -> None:
    assert run("export", node, tmp_path / "m") == 0
    damaged = tmp_path / "m" / digests[1].removeprefix("sha256:")
    file = damaged / "tree/a/b"
    if damage == "changed":
        file.write_bytes(b"0" + OTHER["a/b"][1:])
    elif damage == "longer":
        file.write_bytes(OTHER["a/b"] + b"1")
    elif damage == "missing":
        file.unlink()
    elif damage == "link":
        file.symlink_to(file.rename(tmp_path / "outside"))
    else:
        (damaged / "manifest.json").write_text('{"entries": []}')
    assert run("import", offline, tmp_path / "m") == 1
    for name, digest, files in zip(("one", "two"), digests, (FILES, OTHER), strict=True):
        offline.add_granted(name, files=files)
        expected = "OK" if name == "one" else "ABORTED"
        assert offline.publish(digest, name, name=name)[0] == expected


def test_a_damaged_tree_is_not_exported(
    node: NodeHarness, digests: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The error names the file, and no archive appears under the target's name."""
    file = node.tree(digests[1]) / "a/b"
    file.chmod(0o644)
    file.write_bytes(b"0" + OTHER["a/b"][1:])
    assert run("export", node, tmp_path / "m.tar") == 1
    assert "'a/b' is damaged" in capsys.readouterr().err
    assert not (tmp_path / "m.tar").exists()


def test_unlisted_archive_members_are_ignored(offline: NodeHarness, tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "x.tar", "w") as archive:
        for name in (
            "../../out",
            f"{offline.root}/out",
            f"{'0' * 64}/tree/out",
            "f" * 64 + "/manifest.json",
        ):
            member = tarfile.TarInfo(name)
            member.size = 3
            archive.addfile(member, io.BytesIO(b"bad"))
    assert run("import", offline, tmp_path / "x.tar") == 1
    assert not list(offline.root.rglob("out*"))
    assert run("import", offline, tmp_path / "nothing") == 2


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("models.tar.gz", "archives are not compressed"),
        ("file", "file is not a folder"),
        ("-", "standard output is a terminal"),
    ],
)
@pytest.mark.usefixtures("digests")
def test_an_unusable_export_target_is_refused(
    node: NodeHarness,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    target: str,
    expected: str,
) -> None:
    """The error is one line, and nothing is written."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True, raising=False)
    assert run("export", node, target) == 2
    output = capsys.readouterr()
    assert output.out == ""
    assert output.err.count("\n") == 1
    assert expected in output.err
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
