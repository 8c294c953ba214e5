"""The Dockerfile agrees with the lock files and the chart."""

import re
import tomllib

from tests.chart.charts import REPOSITORY, ours
from tests.repository.tree import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
_PIN = re.compile(r"^([A-Za-z0-9._-]+)==(\S+)", re.MULTILINE)
_NAME = re.compile(r"^[A-Za-z0-9._-]+")


def pins(lock: str) -> dict[str, str]:
    """Return the version of every package that a lock file holds."""
    return dict(_PIN.findall((ROOT / "requirements" / lock).read_text("utf-8")))


def test_image_holds_the_versions_that_are_tested() -> None:
    """The image's lock is a subset of the development lock, and has all runtime dependencies."""
    run = pins("run.lock")
    dev = pins("dev.lock")
    assert run.items() <= dev.items(), "run `make lock`"
    asked = {_NAME.findall(one)[0].lower() for one in PROJECT["dependencies"]}
    assert asked <= run.keys()
    assert not {"pytest", "mypy", "jsonschema"} & run.keys()


def test_the_image_takes_no_package_without_its_hash() -> None:
    text = (ROOT / "Dockerfile").read_text("utf-8")
    commands = re.findall(r"pip\b[^;&\n]* (?:install|wheel) [^;&\n]*", text)
    assert len(commands) == 4
    for command in commands:
        assert re.search("--require-hashes|--no-deps --no-(index|build-isolation)", command)
    assert pins("build.lock").items() <= pins("dev.lock").items(), "run `make lock`"


def test_the_demo_installs_the_versions_that_are_tested() -> None:
    """The demo's lock file extends the image's, matches the development lock, and has no tools."""
    demo = pins("demo.lock")
    assert pins("run.lock").items() < demo.items() <= pins("dev.lock").items(), "run `make lock`"
    assert not {"pytest", "mypy", "ruff"} & demo.keys()


def test_every_path_that_the_dockerfile_copies_is_in_the_build_context() -> None:
    lines = (ROOT / "Dockerfile").read_text("utf-8").splitlines()
    let_in = set((ROOT / ".dockerignore").read_text("utf-8").splitlines())
    copied = [
        path
        for line in lines
        if line.startswith("COPY ") and "--from" not in line
        for path in line.split()[1:-1]
    ]
    assert "." in copied
    for path in {*copied, "pyproject.toml", "setup.py", "gpustack_delivery"} - {"."}:
        assert (ROOT / path).exists(), path
        assert f"!{path}" in let_in, path
    version = next(re.findall(r"python:3\.(\d+)-", line) for line in lines if "PYTHON=" in line)
    assert int(version[0]) >= int(str(PROJECT["requires-python"]).rpartition(".")[2])


def test_the_chart_runs_only_commands_that_the_image_has() -> None:
    entry = 'ENTRYPOINT ["gpustack-delivery"]'
    assert entry in (ROOT / "Dockerfile").read_text("utf-8")
    assert "gpustack-delivery" in PROJECT["scripts"]
    version = PROJECT["version"]
    commands = set()
    for item in ours({}).values():
        if item["kind"] in {"DaemonSet", "Deployment"}:
            main = item["spec"]["template"]["spec"]["containers"][0]
            assert main["image"] == f"{REPOSITORY}:{version}"
            commands.add(main["args"][0])
    assert commands == {"model-manager", "worker"}
