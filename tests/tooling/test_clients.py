"""`make setup` finds Helm and kubectl by version, and skips those that are unavailable."""

from pathlib import Path

import pytest

from tests.clients import link


def program(path: Path, script: str) -> Path:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return path


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Set PATH to one empty folder and return it; also make creating a virtual environment fail."""
    for name in ("path", "bin"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.setattr("sys.executable", str(program(tmp_path / "python", "exit 1")))
    return tmp_path / "path"


def test_only_a_suitable_program_is_taken_from_path(path: Path, tmp_path: Path) -> None:
    """`make setup` links a Helm 4 on PATH as helm4 but not helm3, and ignores a kubectl wrapper."""
    helm = program(path / "helm", "echo v4.2.0+g0123456")
    program(path / "kubectl", "echo Client Version: v1.32.14-dispatcher")
    assert link(tmp_path / "bin")[:3] == [
        f"no suitable {name} on PATH, and micromamba is not on PATH"
        for name in ("helm3", "kubectl")
    ] + ["no suitable promtool on PATH, and apt-get is not on PATH"]
    assert {each.name: each.readlink() for each in (tmp_path / "bin").iterdir()} == {"helm4": helm}


def test_an_unreachable_conda_forge_is_not_an_error(path: Path, tmp_path: Path) -> None:
    """Each missing program is reported with micromamba's output, and stale copies are removed."""
    program(path / "micromamba", "echo could not resolve host >&2; exit 1")
    program(tmp_path / "bin" / "helm3", "echo stale")
    assert [line.partition(", and ")[2] for line in link(tmp_path / "bin")[:4]] == [
        "micromamba failed: could not resolve host"
    ] * 3 + ["apt-get is not on PATH"]
    assert not list((tmp_path / "bin").iterdir())
