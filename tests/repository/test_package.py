"""The built package is complete and works outside the repository."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from tests.repository.tree import ROOT

PACKAGES = ("gpustack_delivery", "emulator", "spec_tests", "conformance")
_BUILD = "import sys; from setuptools import build_meta; build_meta.build_{}(sys.argv[1])"


def run(*command: object, cwd: Path, path: Path | str = "") -> str:
    """Run this Python in a folder, with extra packages first on its path, and return its output."""
    done = subprocess.run(  # noqa: S603 - our own arguments
        [sys.executable, *map(str, command)],
        cwd=cwd,
        env={**os.environ, "PYTHONPATH": str(path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the source distribution, and then the wheel from it, as `pip install` does."""
    folder = tmp_path_factory.mktemp("package")
    source = folder / "source"
    source.mkdir()
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    (source / ".git").mkdir()
    (source / ".git" / "HEAD").write_text("c0ffee00" * 5)
    for name in (*PACKAGES, "chart"):
        shutil.copytree(
            ROOT / name, source / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__")
        )
    run("-c", _BUILD.format("sdist"), folder, cwd=source)
    (archive,) = folder.glob("*.tar.gz")
    run("-m", "tarfile", "-e", archive, folder / "unpacked", cwd=folder)
    (unpacked,) = (folder / "unpacked").iterdir()
    run("-c", _BUILD.format("wheel"), folder, cwd=unpacked)
    (built,) = folder.glob("*.whl")
    return built


def test_every_file_is_in_the_package(wheel: Path) -> None:
    """The wheel has each file of the packages and of the chart, but nothing for Go programs."""
    with zipfile.ZipFile(wheel) as archive:
        packed = set(archive.namelist())
    files = {
        path.relative_to(ROOT).as_posix()
        for name in PACKAGES
        for path in (ROOT / name).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts and "Dockerfile" not in path.name
    }
    files |= {f"spec_tests/crds/{path.name}" for path in (ROOT / "chart" / "crds").iterdir()}
    chart = {
        f"gpustack_delivery/{path.relative_to(ROOT).as_posix()}"
        for path in (ROOT / "chart").rglob("[!.]*")
        if path.is_file()
    }
    for_a_checkout = ("conformance/go/", "conformance/gpustack-operator/")
    left_out = {name for name in files if name.startswith(for_a_checkout)}
    assert sorted((files | chart) - left_out - packed) == []
    assert sorted(left_out & packed) == []


def test_the_installed_package_runs_the_demo(wheel: Path, tmp_path: Path) -> None:
    """The demo runs in an empty folder, so that it cannot import from the source tree."""
    site, model, empty = (tmp_path / name for name in ("site", "model", "empty"))
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
    (entries,) = site.glob("*.dist-info/entry_points.txt")
    assert "gpustack-delivery = gpustack_delivery.__main__:main" in entries.read_text("utf-8")
    assert "kubectl-gpustack = gpustack_delivery.__main__:kubectl_plugin" in entries.read_text(
        "utf-8"
    )
    assert "kubectl_complete-gpustack = " in entries.read_text("utf-8")
    model.mkdir()
    empty.mkdir()
    (model / "config.json").write_text("{}", encoding="utf-8")
    where = run("-c", "import gpustack_delivery as it; print(it.__file__)", cwd=empty, path=site)
    assert Path(where).is_relative_to(site)
    printed = run("-m", "gpustack_delivery", "--version", cwd=empty, path=site)
    assert printed.endswith("+gc0ffee0\n")
    demo = ("-m", "gpustack_delivery", "demo", "--json", "--model-dir", model)
    told = run(*demo, cwd=empty, path=site)
    assert json.loads(told.splitlines()[-1])["ok"] is True
    assert list(empty.iterdir()) == []


def test_a_build_without_git_can_be_told_its_commit(tmp_path, monkeypatch):
    """GPUSTACK_DELIVERY_BUILD supplies the commit, and must match the package's version."""
    for name in ("setup.py", "gpustack_delivery/__init__.py", "gpustack_delivery/version.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    project = '[project]\nname = "a"\nversion = "1.2.3"\n'
    (tmp_path / "pyproject.toml").write_text(project)
    build = ("setup.py", "build_py", "--build-lib", "build")
    monkeypatch.setenv("GPUSTACK_DELIVERY_BUILD", "1.2.3+gc0ffee0")
    run(*build, cwd=tmp_path)
    assert (tmp_path / "build/gpustack_delivery/commit.txt").read_text() == "+gc0ffee0"
    monkeypatch.setenv("GPUSTACK_DELIVERY_BUILD", "1.2.30")
    with pytest.raises(AssertionError, match=r"must be 1\.2\.3 or"):
        run(*build, cwd=tmp_path)


@pytest.mark.parametrize(
    ("package", "command"), [("conformance", "demo"), ("emulator", "conformance")]
)
def test_the_error_names_a_local_package_that_shadows_ours(
    package: str, command: str, tmp_path: Path
) -> None:
    """If a package in the working directory hides ours, such as `emulator`, its path is printed."""
    theirs = tmp_path / package / "__init__.py"
    theirs.parent.mkdir()
    theirs.touch()
    # -S: the import hook of an editable install finds our modules inside any package of that name.
    path = f"{ROOT}{os.pathsep}{sysconfig.get_path('purelib')}"
    with pytest.raises(AssertionError, match=f"{theirs} hides our package {package}"):
        run("-S", "-m", "gpustack_delivery", command, "--help", cwd=tmp_path, path=path)
