"""`gpustack-delivery demo` as a process, and its input errors."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import urlsplit

import pytest

from conformance.demo import DEFAULT_REPOSITORY
from emulator.certificates import Authority
from emulator.hubs import HuggingFaceHub, Proxy, Status
from emulator.hubs.hub import NAME
from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.resources import PODS, SECRETS
from gpustack_delivery.decisions.settings import SECRET_NAME, read_secret
from gpustack_delivery.kube.client import connect

FILES: Final = {"config.json": b"{}", "README.md": b"#", "model.safetensors": bytes(5 << 20)}
COMMAND: Final = (sys.executable, "-W", "error", "-m", "gpustack_delivery", "demo")


@pytest.fixture(autouse=True)
def _no_login_or_mirror(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")
    for name in ("HF_TOKEN", "HF_ENDPOINT"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[HuggingFaceHub]:
    """A hub on loopback that HF_ENDPOINT names."""
    with HuggingFaceHub() as hub:
        hub.add_repository("org/open", FILES)
        hub.add_repository("org/gated", FILES, gated=True)
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        yield hub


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


@pytest.mark.needs("huggingface.co")
def test_the_default_model_arrives_from_hugging_face() -> None:
    """This is the only test that leaves this machine: it downloads from the public hub."""
    status, output, stderr = demo("--json")
    assert (status, stderr) == (0, "")
    outcome = json.loads(output.splitlines()[-1])
    assert (outcome["repository"], outcome["emulatedHub"]) == (DEFAULT_REPOSITORY, False)
    assert outcome["hubBytes"] == outcome["peerBytes"] == outcome["modelBytes"] > 80 << 20
    assert "104 tensors, 22,713,728 parameters" in output


def test_a_private_repository_arrives_through_a_proxy(tmp_path: Path) -> None:
    """Token, endpoint, proxy and CA come from the environment; byte counts match the hub's log."""
    authority = Authority("hub")
    (tmp_path / "ca.pem").write_text(authority.certificate_pem)
    with HuggingFaceHub(authority=authority) as hub:
        hub.add_token("hf_planted", "me")
        hub.add_repository("org/private", FILES, private=True, readers=["me"])
        with Proxy(routes={f"{NAME}:443": ("127.0.0.1", urlsplit(hub.url).port or 0)}) as proxy:
            environment = {
                "HF_ENDPOINT": f"https://{NAME}",
                "HF_TOKEN": "hf_planted",
                "https_proxy": proxy.url,
                "no_proxy": "other.example",
                "REQUESTS_CA_BUNDLE": str(tmp_path / "ca.pem"),
            }
            arguments = ("org/private@main", "--ignore", "*.md", "--json")
            status, output, stderr = demo(*arguments, environment=environment)
        logged = hub.requests.entries("*/resolve/*", host="hub") + hub.requests.entries(host="cdn")
    assert (status, stderr) == (0, "")
    assert "hf_planted" not in output
    outcome = json.loads(output.splitlines()[-1])
    sizes = [entry.sent_bytes for entry in logged if entry.status in {200, 206}]
    sent_bytes = sum(size for size in sizes if size > 1)  # one byte is a check of access
    assert outcome["hubBytes"] == outcome["peerBytes"] == sent_bytes == (5 << 20) + 2


def test_without_a_hub_a_generated_model_replaces_the_default(hub: HuggingFaceHub) -> None:
    hub.stop()
    status, output, stderr = demo("--json", environment={"COLUMNS": "80"})
    assert (status, stderr) == (0, "")
    first, *lines, last = output.splitlines()
    assert "cannot be reached (a connection that was refused): going on with a generated" in first
    assert json.loads(last)["emulatedHub"] is True
    summary = lines[lines.index("7. Summary") :]
    assert len(summary) < 24
    assert max(map(len, summary)) <= 80


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ((), 1, "does not exist or is not accessible"),
        (("org/opne",), 1, "check the name, and set HF_TOKEN"),
        (("org/gated",), 1, "is gated"),
        (("org/open@v9",), 1, "no such revision"),
        (("org/open", "--allow", "*.gguf"), 2, "no file that the patterns keep"),
        (("https://huggingface.co/org/open/tree/v1",), 2, "write org/open@v1"),
    ],
)
@pytest.mark.usefixtures("hub")
def test_a_hubs_refusal_ends_the_demo_with_one_error_line(
    arguments: tuple[str, ...], status: int, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["demo", *arguments]) == status
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert message in err


def test_a_named_repository_is_never_replaced_by_a_generated_model(
    hub: HuggingFaceHub, capsys: pytest.CaptureFixture[str]
) -> None:
    hub.stop()
    assert main(["demo", "org/open"]) == 1
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert "cannot be reached" in err
    assert "--generated" in err


def test_a_failed_download_ends_in_one_line(hub: HuggingFaceHub) -> None:
    """The demo prints the node's error in one line and exits, without waiting for a retry."""
    hub.faults.add(Status(404), path="model.safetensors", method="GET")
    status, _, stderr = demo("org/open")
    assert (status, stderr.count("\n")) == (1, 1)
    assert "the download on node-a failed: " in stderr


def test_file_names_that_urls_must_escape_are_delivered(tmp_path: Path) -> None:
    for name in ("we ird#1.txt", "100%.txt", "sub dir/😀+é?.bin", "model.safetensors"):
        file = tmp_path / name
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(name.encode())
    ascii_only = {"PYTHONIOENCODING": "ascii"}
    status, output, stderr = demo("--model-dir", str(tmp_path), "--json", environment=ascii_only)
    assert (status, stderr) == (0, "")
    outcome = json.loads(output.splitlines()[-1])
    size = sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file())
    assert outcome["ok"] is True
    assert outcome["nodes"] == 2
    assert outcome["mounts"] == {"materialized": 2, "hit": 1, "denied": 1}
    assert outcome["modelBytes"] == outcome["hubBytes"] == outcome["peerBytes"] == size
    lines = [line.split() for line in output.splitlines()]
    stores = lines.index(["NAME", "READY", "USED", "MODELS", "DOWNLOADING"]) + 1
    assert [(row[0], row[3]) for row in lines[stores : stores + 2]] == [
        ("node-a", "1"),
        ("node-b", "1"),
    ]


def test_sigterm_leaves_nothing_behind() -> None:
    with (
        TemporaryDirectory(prefix="demo-") as temporary,  # a socket's path must stay short
        subprocess.Popen(  # noqa: S603 - the project's own command
            [*COMMAND, "--generated"],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={**os.environ, "TMPDIR": temporary},
        ) as process,
    ):
        assert process.stdout is not None
        assert any(line.startswith("3. ") for line in process.stdout)
        assert list(Path(temporary).iterdir())
        process.terminate()
        _, stderr = process.communicate(timeout=60)
        assert (process.returncode, stderr.count("\n")) == (130, 1), stderr
        assert "interrupted" in stderr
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
