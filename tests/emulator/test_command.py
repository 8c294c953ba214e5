"""The commands `up` and `hub serve`."""

import json
import signal
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from emulator.__main__ import main
from emulator.gpu import GPU_LABELS
from tests.emulator.http_client import HttpClient
from tests.emulator.servers import MAPS
from tests.emulator.webhook_server import WebhookServer, webhook_server

HOOKS = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"


@contextmanager
def started(*arguments: str) -> Iterator[list[str]]:
    """Start a command, yield its first output lines, and stop it with SIGTERM."""
    command = [sys.executable, "-m", "emulator", *arguments]
    process = subprocess.Popen(  # noqa: S603 - our own program
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    with process:
        wanted = 2 + sum(argument == "--hub" for argument in arguments)
        try:
            yield [process.stdout.readline().strip() for _ in range(wanted)]
        finally:
            process.send_signal(signal.SIGTERM)
            _, errors = process.communicate(timeout=30)
    assert process.returncode == 0
    assert errors == ""


@pytest.fixture
def model(tmp_path: Path) -> Path:
    folder = tmp_path / "model"
    folder.mkdir()
    (folder / "config.json").write_text("{}", "utf-8")
    return folder


def test_up_prints_a_kubeconfig_and_stops_on_sigterm(model: Path) -> None:
    """The first output line is the kubeconfig's path, and the cluster's folder is removed."""
    with started("up", "--nodes", "2", "--gpu-labels", "--hub", f"{model}=org/name") as lines:
        kubeconfig = Path(lines[0])
        content = json.loads(kubeconfig.read_text("utf-8"))
        node = HttpClient(kubeconfig).send("GET", "/api/v1/nodes/node-2")[1]
        assert GPU_LABELS.items() <= node["metadata"]["labels"].items()
        assert node["status"]["allocatable"]["nvidia.com/gpu"] == "8"
        server = content["clusters"][0]["cluster"]["server"]
        assert lines[1] == f"kubernetes v1.30 at {server}"
        url = f"{lines[2].split()[1]}/org/name/resolve/main/config.json"
        with urllib.request.urlopen(url, timeout=30) as response:  # noqa: S310 - ours
            assert response.read() == b"{}"
    assert not kubeconfig.parent.exists()


def test_a_second_signal_changes_nothing(model: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A second stop signal causes no traceback."""
    here = threading.get_ident()
    numbers = (signal.SIGINT, signal.SIGTERM)
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    held = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        for number in numbers:
            signal.pthread_kill(here, number)
        assert main(["hub", "serve", str(model)]) == 0
        assert not signal.sigpending()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, held)
        signal.signal(signal.SIGTERM, before)
    assert "serves" in capsys.readouterr().out


def test_a_chart_is_applied_with_values(tmp_path: Path) -> None:
    """`--set` reaches the chart's templates before anything is applied, and no image is needed."""
    (tmp_path / "templates").mkdir()
    (tmp_path / "Chart.yaml").write_text("apiVersion: v2\nname: sample\nversion: 1.2.3\n", "utf-8")
    (tmp_path / "values.yaml").write_text("color: red\nimage: {repository: ''}\n", "utf-8")
    (tmp_path / "templates" / "map.yaml").write_text(
        "apiVersion: v1\nkind: ConfigMap\n"
        "metadata: {name: sample, namespace: {{ .Release.Namespace }}}\n"
        "data: {color: {{ .Values.color }}, image: {{ .Values.image.repository }}}\n",
        "utf-8",
    )
    arguments = ["--chart", str(tmp_path), "--set", "color=blue", "--namespace", "default"]
    with started("up", *arguments) as lines:
        status, response = HttpClient(Path(lines[0])).send("GET", f"{MAPS}/sample")
    assert status == 200
    assert response["data"] == {"color": "blue", "image": "registry.example/image"}


@pytest.fixture
def hook() -> Iterator[WebhookServer]:
    with webhook_server("hook.default.svc") as opened:
        yield opened


def test_a_route_reaches_an_external_program(hook: WebhookServer) -> None:
    """A webhook is called at the address that `--route` gives for its Service."""
    service = {"namespace": "default", "name": "hook", "path": "/deny-plain"}
    configuration = hook.configuration(clientConfig=hook.config({"service": service}))
    with started("up", "--route", f"default/hook={hook.address}") as lines:
        client = HttpClient(Path(lines[0]))
        assert client.send("POST", HOOKS, configuration)[0] == 201
        status, response = client.send("POST", MAPS, {"metadata": {"name": "m"}})
    assert status == 400
    assert "denied the request: plain denial message" in response["message"]


def test_hub_serve_prints_its_url_and_serves_the_folder(model: Path) -> None:
    with started("hub", "serve", str(model)) as lines:
        assert lines[1] == f"serves {model} as local/model"
        url = f"{lines[0]}/local/model/resolve/main/config.json"
        with urllib.request.urlopen(url, timeout=30) as response:  # noqa: S310 - ours
            assert response.read() == b"{}"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["up", "--hub", "nowhere"], "write it as DIR=ORG/NAME"),
        (["up", "--hub", "dir=name"], "write it as DIR=ORG/NAME"),
        (["up", "--hub", "{tmp}/none=org/name"], "there is no folder"),
        (["up", "--chart", "{tmp}"], "has no Chart.yaml"),
        (["up", "--kubernetes", "one"], "choose one from 1.29 to 1.38"),
        (["up", "--route", "team-a/hook"], "write it as NS/SERVICE=HOST:PORT"),
        (["up", "--route", "hook=127.0.0.1:1"], "write it as NS/SERVICE=HOST:PORT"),
        (["hub", "serve", "{tmp}/none"], "there is no folder"),
    ],
)
def test_invalid_input_gets_a_hint(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], message: str
) -> None:
    """The error says how to write a valid value."""
    assert main([argument.replace("{tmp}", str(tmp_path)) for argument in arguments]) == 2
    assert message in capsys.readouterr().err
