"""Tests the warnings about local folders: a wrong level, stray files and wrong content."""

import gzip
import re
from collections.abc import Mapping
from pathlib import Path

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.sources.folder_checks import doubts
from gpustack_delivery.sources.folders import list_folder, read_folder

REPOSITORY = "huggingface/hub/models--org--name"
MODEL = {".gitattributes": b"*.bin filter=lfs\n", "config.json": b"{}", "onnx/model.bin": b"w"}


def write(folder: Path, files: Mapping[str, bytes]) -> None:
    """Write files by their paths."""
    for path, content in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(content)


def doubted(folder: Path) -> list[str]:
    """Return the warnings about a folder that was downloaded from Hugging Face."""
    return doubts(folder, list_folder(folder, SourceKind.HUGGING_FACE), SourceKind.HUGGING_FACE)


@pytest.mark.parametrize(
    "level",
    [
        *(".", "huggingface", "huggingface/hub", REPOSITORY),
        *(f"{REPOSITORY}/{part}" for part in ("snapshots", "blobs", "refs")),
    ],
)
def test_a_hub_cache_is_refused_with_the_path_of_its_snapshot(tmp_path: Path, level: str) -> None:
    files = {"refs/main": b"b", "blobs/1": b"{}", "snapshots/a/x": b"", "snapshots/b/x": b""}
    write(tmp_path / REPOSITORY, files)
    snapshot = tmp_path / REPOSITORY / "snapshots" / "b"
    with pytest.raises(ConfigurationError, match=re.escape(f"pass one of '{snapshot}'")):
        list(read_folder(tmp_path / level, Patterns()))
    assert [entry.path for entry in read_folder(snapshot, Patterns())] == ["x"]
    assert not doubted(snapshot)
    assert main(["checksums", str(tmp_path / level)]) == 2


def test_an_archive_in_place_of_a_model_is_reported(tmp_path: Path) -> None:
    write(tmp_path, {"model.tar.gz": gzip.compress(b"")})
    with pytest.raises(ConfigurationError, match="packed with gzip, so unpack it"):
        list(read_folder(tmp_path / "model.tar.gz", Patterns()))
    assert "unpack it first" in doubted(tmp_path)[0]


def test_a_folder_above_or_below_the_model_gets_a_warning(tmp_path: Path) -> None:
    model = tmp_path / "model"
    write(model, MODEL | {"lost+found/1": b""})
    assert not doubted(model)
    assert len(list(read_folder(model, Patterns()))) == len(MODEL)
    assert f"one level down, in '{model}'" in doubted(tmp_path)[0]
    assert f"one level up, in '{model}'" in doubted(model / "onnx")[0]


@pytest.mark.parametrize(
    ("path", "content", "expected"),
    [
        ("onnx/.DS_Store", b"", "'onnx/.DS_Store' is left by a file manager"),
        ("._config.json", b"", "'._config.json' is left by"),
        ("config.json:Zone.Identifier", b"", "is left by"),
        ("b.bin.aria2", b"", "'b.bin.aria2' is an unfinished download: finish the download first"),
        (".cache/huggingface/download/b.1.incomplete", b"", "files may be missing"),
        (".gitattributes", b"", "'.gitattributes' is empty"),
        (".msc", b"", "pass --hub modelscope"),
        ("onnx/model.bin", b"<!DOCTYPE html>", "'onnx/model.bin' is a web page"),
        (".gitattributes", b"*.bin filter=lfs\r\n", "core.autocrlf=false"),
        ("e\N{COMBINING ACUTE ACCENT}.txt", b"", "decomposed accents"),
    ],
)
def test_a_suspicious_file_gets_a_warning_but_is_still_hashed(
    tmp_path: Path, path: str, content: bytes, expected: str
) -> None:
    write(tmp_path, MODEL | {path: content})
    (doubt,) = doubted(tmp_path)
    assert expected in doubt


@pytest.mark.parametrize("remedy", ["delete it", "pass --ignore"])
def test_following_the_advice_on_a_stray_file_gives_the_hubs_digest(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], remedy: str
) -> None:
    write(tmp_path, MODEL)
    assert main(["manifest", "-q", str(tmp_path)]) == 0
    of_the_hub = capsys.readouterr().out
    write(tmp_path, {"onnx/.DS_Store": b"icons"})
    assert main(["manifest", "-q", str(tmp_path)]) == 0
    digest, advice = capsys.readouterr()
    assert digest != of_the_hub
    assert remedy in advice

    stray = advice.split("'")[1]
    flags = []
    if remedy == "delete it":
        (tmp_path / stray).unlink()
    else:
        flags = ["--ignore", stray]
    assert main(["manifest", "-q", str(tmp_path), *flags]) == 0
    digest, advice = capsys.readouterr()
    assert digest == of_the_hub
    assert remedy not in advice
