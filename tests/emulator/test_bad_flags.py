"""Invalid values for the flags of the emulator."""

import json
import signal
import socket
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

import emulator.__main__ as command

HUGE: Final = "9" * 5000
UNUSUAL_TEXT: Final = "模\n\x1b[31m\N{RIGHT-TO-LEFT OVERRIDE}\udcff"
NUMBER: Final = ("", "x", "-3", "0", "1.5", "1e3", "٥", HUGE, UNUSUAL_TEXT)
FOLDER: Final = (
    "{tmp}/missing",
    "{tmp}/file",
    "{tmp}/empty",
    "{tmp}/loop",
    "/" + HUGE,
    UNUSUAL_TEXT,
)
NAME: Final = ("", "Big", "a b", "a/b", "x" * 300, UNUSUAL_TEXT)

ROWS: Final[dict[tuple[str, str], tuple[str, ...]]] = {
    ("up", "--nodes"): (*NUMBER, "255"),
    ("up", "--kubernetes"): (
        *("", "1.12", "1.28", "1.39", "2.0", "1.", "1.30.x", "1.30 ", "-1.30", "1.٣٠"),
        *(HUGE, UNUSUAL_TEXT, "v1", "1.30;rm"),
    ),
    ("up", "--chart"): FOLDER,
    ("up", "--values"): (*FOLDER, "", "{tmp}/list", "{tmp}/dead"),
    ("up", "--set"): (
        "",
        "x",
        "=1",
        "a..b=1",
        "a=[",
        "a=1",
        HUGE,
        UNUSUAL_TEXT,
        f"{UNUSUAL_TEXT}=1",
    ),
    ("up", "--namespace"): NAME,
    ("up", "--release"): NAME,
    ("up", "--hub"): (
        *(
            "",
            "x",
            "=a/b",
            "{tmp}/model=",
            "{tmp}/model=a",
            "{tmp}/model=a/b/c",
            HUGE,
            UNUSUAL_TEXT,
        ),
        *(f"{folder}=a/b" for folder in FOLDER),
        *(f"{{tmp}}/model=a/{name}" for name in ("..", "a b", UNUSUAL_TEXT)),
    ),
    ("up", "--route"): (
        *("", "x", "a/b", "a/b=", "a/b=h", "a/b=h:x", "a/b=h:0", "a/b=h:70000", "a/b=:1"),
        *("/b=h:1", "a/=h:1", "a/b/c=h:1", "a/b=h:-1", HUGE, UNUSUAL_TEXT),
    ),
    ("up", "--fault"): (
        *("", "nope", "api.refuse code=x", "api.refuse nope=1", "'", HUGE, UNUSUAL_TEXT),
        *("node.flicker", "node.flicker node=none", "hub.status status=500"),
    ),
    ("up", "--clock"): ("{tmp}", "{tmp}/file", "{tmp}/missing/s", "{tmp}/" + "x" * 200, "\udcff/s"),
    ("fault", "FILE"): (
        *FOLDER,
        "{tmp}",
        "{tmp}/dead",
        "{tmp}/list",
        "{tmp}/no-port",
        "{tmp}/token",
        "",
    ),
    ("hub serve", "DIR"): (*FOLDER, ""),
    ("hub serve", "--name"): ("a/b/c", "/", "a/..", "a/b c", "/a", "a/", HUGE, UNUSUAL_TEXT),
}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a folder of files for the invalid flags to name, and make a started server fail."""
    (tmp_path / "empty").mkdir()
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").write_text("{}")
    (tmp_path / "file").write_bytes(b"\xff\x00")
    (tmp_path / "loop").symlink_to("loop")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        dead = {"url": f"http://127.0.0.1:{unused.getsockname()[1]}", "token": "canary-4711"}
    (tmp_path / "dead").write_text(json.dumps(dead))
    (tmp_path / "list").write_text("[]")
    (tmp_path / "no-port").write_text(json.dumps({"url": "http://h:x", "token": "canary-4711"}))
    (tmp_path / "token").write_text(json.dumps(dead | {"token": "canary-4711\nX: y"}))
    (tmp_path / "scratch").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "scratch"))

    def stays(_signals: object) -> None:
        raise AssertionError("the value was accepted, and it stays")

    monkeypatch.setattr(signal, "sigwait", stays)
    return tmp_path


def exit_status(main: Callable[[list[str]], int], given: list[str]) -> int:
    """Run a command and return its exit status, whether it returns or raises SystemExit."""
    try:
        return main(given)
    except SystemExit as end:
        return int(end.code or 0)


@pytest.mark.parametrize(("words", "flag"), ROWS, ids=[" ".join(row) for row in ROWS])
def test_an_invalid_value_prints_a_one_line_error(
    folder: Path, capsys: pytest.CaptureFixture[str], words: str, flag: str
) -> None:
    """The command exits with 2, prints one line without secrets, and leaves no files."""
    before = sorted(folder.rglob("*"))
    for value in ROWS[words, flag]:
        text = value.replace("{tmp}", str(folder))
        given = [*words.split(), f"{flag}={text}"] if flag[0] == "-" else [*words.split(), text]
        given += [str(folder / "model")] if flag == "--name" else []
        assert exit_status(command.main, given) == 2, value
        out, err = capsys.readouterr()
        assert out == "", value
        line = err.removesuffix("\n")
        assert line.startswith(("emulator: ", "python -m emulator ")), value
        assert line.isprintable(), (value, err)
        assert "canary" not in err
        assert "Errno" not in err, value
        assert len(line) < 1200, value
        assert sorted(folder.rglob("*")) == before, value
