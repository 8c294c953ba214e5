"""`import` of exports that were repacked, compressed or nested, and of files that are no export."""

import io
import shutil
import sys
import tarfile
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.store.layout import LAYOUT, hex_of
from gpustack_delivery.store.media.reading import read_medium
from tests.unit.node.harness import NodeHarness, read_files

FILES = {"a": b"a", "sub/manifest.json": b"{}", "weights": bytes(range(256)) * 64}
Capture = pytest.CaptureFixture[str]


@pytest.fixture
def tree(node: NodeHarness, tmp_path: Path) -> Path:
    """Return the folder of one tree, exported to usb/models."""
    digest = node.start_with_mount(FILES)
    medium = tmp_path / "usb" / "models"
    assert main(["export", "--cache-root", str(node.cache), str(medium)]) == 0
    return medium / hex_of(digest)


def take(source: object, cache: Path) -> int:
    """Create an empty cache and import `source` into it; return the exit status."""
    cache.mkdir()
    (cache / "layout").write_bytes(LAYOUT)
    return main(["import", "--cache-root", str(cache), str(source)])


def pack(tree: Path, archive: Path, packing: str = "", *, listing_last: bool = False) -> Path:
    """Pack an exported tree into an archive, together with its two parent folders."""
    files = sorted((each for each in tree.rglob("*") if each.is_file()), reverse=listing_last)
    with tarfile.open(archive, f"w:{packing}") as packed:  # type: ignore[call-overload]
        for file in files:
            packed.add(file, f"./{file.relative_to(tree.parents[2])}")
    return archive


def test_a_nested_reordered_or_compressed_export_imports_the_same_tree(
    tree: Path, tmp_path: Path
) -> None:
    sources = [tree / "tree", tree, *tree.parents[:2]]
    for packing in ("", "gz", "bz2", "xz"):
        sources.append(pack(tree, tmp_path / f"first-{packing}.tar", packing))
        sources.append(pack(tree, tmp_path / f"last-{packing}.tar", packing, listing_last=True))
    for number, source in enumerate(sources):
        cache = tmp_path / f"cache-{number}"
        assert take(source, cache) == 0, source
        assert read_files(cache / "published" / tree.name / "tree") == FILES, source


def test_a_pipe_may_be_compressed_but_must_be_in_order(
    tree: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    for last, status in ((False, 0), (True, 2)):
        data = pack(tree, tmp_path / "m", "gz", listing_last=last).read_bytes()
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
        assert take("-", tmp_path / f"cache-{status}") == status
    assert "tar --sort=name" in capsys.readouterr().err


def test_a_file_that_is_not_an_export_is_refused_with_its_name_and_the_cause(
    tree: Path, tmp_path: Path, capsys: Capture
) -> None:
    (tmp_path / "holder").mkdir()
    packed = pack(tree, tmp_path / "holder" / "m.tar.gz", "gz").read_bytes()
    contents = {
        "ends too early": packed[: len(packed) // 2],
        "packed with zstd": b"\x28\xb5\x2f\xfd",
        "a web page": b"<!DOCTYPE html>",
    }
    sources = {
        "packed with ZIP": shutil.make_archive(str(tmp_path / "z"), "zip", tree.parent),
        "pack each tree with its folder": shutil.make_archive(str(tmp_path / "t"), "tar", tree),
        "not a model's own files": str(shutil.copytree(tree / "tree", tmp_path / "model")),
        "must keep its name": str(shutil.copytree(tree, tmp_path / "renamed")),
        "keep its name": str(shutil.copytree(tree, tmp_path / "up" / f"{tree.name} (1)").parent),
        "name the archive in it": str(tmp_path / "holder"),
    }
    sources["another archive"] = shutil.make_archive(
        str(tmp_path / "n"), "tar", tmp_path / "holder"
    )
    for number, (cause, content) in enumerate(contents.items()):
        (tmp_path / f"{number}.tar").write_bytes(content)
        sources[cause] = str(tmp_path / f"{number}.tar")
    for number, (cause, source) in enumerate(sources.items()):
        assert take(source, tmp_path / f"cache-{number}") == 2, cause
        message = capsys.readouterr().err
        assert cause in message
        assert source in message


@pytest.fixture
def _without_tarfile_offset(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the undocumented `TarFile.offset` from the callers of `tarfile.open`."""

    def open_archive(**options: object) -> MagicMock:
        archive = tarfile.TarFile.open(ignore_zeros=True, **options)
        public = MagicMock(extractfile=archive.extractfile)
        public.__enter__.return_value = public
        public.__iter__.return_value = archive
        del public.offset
        return public

    monkeypatch.setattr(tarfile, "open", open_archive)


@pytest.mark.usefixtures("_without_tarfile_offset")
@pytest.mark.parametrize("last", ["file", "sparse file", "link"])
def test_an_archive_needs_one_whole_block_after_its_last_member(tmp_path: Path, last: str) -> None:
    listing = tarfile.TarInfo(f"{'0' * 64}/manifest.json")
    member = tarfile.TarInfo("last")
    member.size = 1
    content = bytes(tarfile.BLOCKSIZE)
    if last == "sparse file":
        member.pax_headers = {"GNU.sparse.map": "99999,1", "GNU.sparse.size": "100000"}
    elif last == "link":
        member.type = tarfile.LNKTYPE
        content = b""
    whole = listing.tobuf() + member.tobuf() + content + bytes(tarfile.BLOCKSIZE)

    def names_in(archive: bytes) -> list[str]:
        (tmp_path / "m.tar").write_bytes(archive)
        with read_medium(str(tmp_path / "m.tar")) as members:
            return [name for name, _, _ in members]

    assert names_in(whole) == [listing.name]
    with pytest.raises(ConfigurationError, match="its end marker is missing"):
        names_in(whole[:-1])


def test_trees_at_several_depths_are_all_imported(
    node: NodeHarness, tree: Path, tmp_path: Path
) -> None:
    usb = tree.parents[1]
    names = {tree.name}
    for number, place in enumerate((usb, usb / "a" / "b", usb / ".Trashes" / "501")):
        name = f"m{number}"
        digest = node.add_artifact(name, repository=f"org/{name}", files={name: b"1"})
        node.mount(digest, name, name=name)
        assert main(["export", "--cache-root", str(node.cache), str(place), digest]) == 0
        names |= {hex_of(digest)} if number < 2 else set()
    assert take(usb, tmp_path / "cache") == 0
    assert {each.name for each in (tmp_path / "cache" / "published").iterdir()} == names


def test_a_link_in_place_of_a_file_is_reported(tree: Path, tmp_path: Path, capsys: Capture) -> None:
    """`import` fails and names the file if the archive stores a model's file as a hard link."""
    (tree / "0").hardlink_to(tree / "tree" / "weights")
    assert take(pack(tree, tmp_path / "m.tar"), tmp_path / "cache") == 1
    assert "such as 'weights'; links do not count" in capsys.readouterr().out


def test_an_export_is_not_accepted_as_a_models_folder(tree: Path, capsys: Capture) -> None:
    """The `manifest` command refuses an export's folder, and advises its `tree` subfolder."""
    for level in (tree, tree.parent):
        assert main(["manifest", str(level)]) == 2
        assert f"pass {str(tree / 'tree')!r}" in capsys.readouterr().err
