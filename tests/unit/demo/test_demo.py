"""`gpustack-delivery demo` as a process, and its input errors."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import numpy as np
import pytest
from safetensors.numpy import save_file

from conformance.demo.model import read_tensors
from gpustack_delivery.__main__ import main
from gpustack_delivery.adapters.kube import connect
from gpustack_delivery.vocabulary.resources import PODS, SECRETS
from gpustack_delivery.vocabulary.settings import SECRET_NAME, read_secret

COMMAND: Final = (sys.executable, "-W", "error", "-m", "gpustack_delivery", "demo")


def demo(*arguments: str, environment: dict[str, str] | None = None) -> tuple[int, str, str]:
    """Run the demo in a subprocess; return its exit status, stdout and stderr."""
    done = subprocess.run(  # noqa: S603 - the project's own command
        [*COMMAND, *arguments],
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
        env={**os.environ, **(environment or {})},
    )
    return done.returncode, done.stdout, done.stderr


def test_odd_names_are_delivered_like_any_other(tmp_path: Path) -> None:
    """Names that URLs must escape are delivered; the last line tells the outcome."""
    for name in ("we ird#1.txt", "100%.txt", "sub dir/😀+é?.bin", "model.safetensors"):
        file = tmp_path / name
        file.parent.mkdir(exist_ok=True)
        if name.endswith(".safetensors"):
            save_file({"weights": np.arange(1000, dtype=np.float32)}, file)
        else:
            file.write_bytes(name.encode())
    status, output, stderr = demo("--model-dir", str(tmp_path), "--json")
    assert stderr == ""
    outcome = json.loads(output.splitlines()[-1])
    size = sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file())
    assert status == 0
    assert outcome["ok"] is True
    assert outcome["nodes"] == 2
    assert outcome["mounts"] == {"materialized": 2, "hit": 1, "denied": 1}
    assert outcome["modelBytes"] == size
    assert outcome["hubBytes"] == 2 * size
    lines = [line.split() for line in output.splitlines()]
    stores = lines.index(["$", "kubectl", "get", "nms"]) + 1
    assert lines[stores] == ["NAME", "READY", "USED", "MODELS", "DOWNLOADING"]
    assert [(row[0], row[3]) for row in lines[stores + 1 : stores + 3]] == [
        ("node-a", "1"),
        ("node-b", "1"),
    ]
    artifacts = lines.index(["$", "kubectl", "get", "mart", "-n", "team-a"]) + 1
    assert lines[artifacts][:4] == ["NAME", "SOURCE", "REVISION", "SIZE"]
    assert lines[artifacts + 1][:2] == ["minilm", "huggingFace:demo/model"]
    assert lines[artifacts + 1][-1] == "True"
    (progress,) = (line for line in output.splitlines() if '"ModelArtifactProgress"' in line)
    assert json.loads(progress)["ready"] == 2
    assert json.loads(progress)["downloading"] == 0


def test_sigterm_leaves_nothing_behind() -> None:
    """The demo removes its temporary folders when it is stopped halfway."""
    with (
        TemporaryDirectory(prefix="demo-") as temporary,  # a socket's path must stay short
        subprocess.Popen(  # noqa: S603 - the project's own command
            COMMAND,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={**os.environ, "TMPDIR": temporary},
        ) as process,
    ):
        assert process.stdout is not None
        assert any(line.startswith("2. ") for line in process.stdout)
        assert list(Path(temporary).iterdir())
        process.terminate()
        _, stderr = process.communicate(timeout=60)
        assert process.returncode == 130, stderr
        assert not list(Path(temporary).iterdir())


def test_stay_keeps_the_cluster_running(tmp_path: Path) -> None:
    """The printed kubeconfig works after the demo, and SIGTERM exits with 0."""
    model = tmp_path / "model"
    model.mkdir()
    (model / "config.json").write_text("{}")
    with subprocess.Popen(  # noqa: S603 - the project's own command
        [*COMMAND, "--model-dir", str(model), "--json", "--stay"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        lines = []
        for line in process.stdout:  # the outcome is the last line, and the pipe stays open
            lines.append(line)
            if line.startswith("{"):
                break
        assert json.loads(lines[-1])["ok"] is True
        (export,) = (line.strip() for line in lines if "export KUBECONFIG=" in line)
        kubeconfig = Path(export.removeprefix("export KUBECONFIG="))
        kube = connect(str(kubeconfig))
        assert kube.get(PODS, "first", "team-a")["status"]["phase"] == "Running"
        settings = kube.get(SECRETS, SECRET_NAME, "gpustack-system")
        endpoints = [
            value for name, value in read_secret(settings).items() if name.endswith("-endpoint")
        ]
        assert len(endpoints) == 2
        assert all(value.startswith("http://127.0.0.1:") for value in endpoints)
        process.terminate()
        _, stderr = process.communicate(timeout=60)
        assert (process.returncode, stderr) == (0, "")
        assert not kubeconfig.exists()


@pytest.mark.parametrize(
    ("name", "message"),
    [("two\nlines", "control character"), (os.fsdecode(b"\xff"), "not valid UTF-8")],
)
def test_invalid_file_names_are_rejected_first(
    name: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A name that no repository can have causes one error line, before the demo starts."""
    (tmp_path / name).write_bytes(b"x")
    status = main(["demo", "--model-dir", str(tmp_path)])
    captured = capsys.readouterr()
    assert status in {1, 2}
    assert captured.out == ""
    assert captured.err.startswith("gpustack-delivery demo: ")
    assert captured.err.count("\n") == 1
    assert message in captured.err


def test_socket_paths_that_are_too_long_are_refused(tmp_path: Path) -> None:
    """A temporary folder deeper than a socket's path may be gets one line, and nothing is left."""
    model = tmp_path / "model"
    model.mkdir()
    (model / "config.json").write_text("{}")
    deep = tmp_path / ("d" * 60) / ("e" * 60)
    deep.mkdir(parents=True)
    status, _, stderr = demo("--model-dir", str(model), environment={"TMPDIR": str(deep)})
    assert status == 2
    assert stderr.count("\n") == 1
    assert "107" in stderr
    assert list(deep.iterdir()) == []


def test_tensors_without_a_numpy_type_are_counted(tmp_path: Path) -> None:
    """A file of bfloat16 tensors is described without a mean."""
    header = json.dumps({"w": {"dtype": "BF16", "shape": [2, 3], "data_offsets": [0, 12]}}).encode()
    file = tmp_path / "model.safetensors"
    file.write_bytes(len(header).to_bytes(8, "little") + header + bytes(12))
    found = read_tensors(file)
    assert found is not None
    assert (found.count, found.parameters, found.mean) == (1, 6, None)


def test_invalid_safetensors_are_compared_as_bytes(tmp_path: Path) -> None:
    """A pointer in place of weights is delivered all the same, on an ASCII terminal too."""
    (tmp_path / "model.safetensors").write_text("version https://git-lfs.github.com/spec/v1\n")
    ascii_only = {"LC_ALL": "C", "LANG": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    status, output, stderr = demo("--model-dir", str(tmp_path), environment=ascii_only)
    assert (status, stderr) == (0, "")
    assert "every byte read through the mount" in output
