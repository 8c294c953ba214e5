"""How the processes target runs programs: the served clock and idle detection."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import requests.certs

from emulator.client import Client
from emulator.clock import ManualClock, SystemClock
from emulator.clock_service import ClockService
from emulator.contracts import Json
from emulator.errors import ApiError
from spec_tests.arguments import pytest_arguments
from spec_tests.stand_in import StandIn
from spec_tests.targets import ProgramExited, Unsupported
from spec_tests.targets.cluster import signals
from spec_tests.targets.cluster.access import NodeAccess
from spec_tests.targets.cluster.kubernetes_api import KubernetesClient
from spec_tests.targets.cluster.target import preference
from spec_tests.targets.cluster.world import ClusterWorld
from spec_tests.targets.manifest import load
from spec_tests.targets.preloaded import ForkServer
from spec_tests.targets.process_backend import ProcessBackend
from spec_tests.targets.programs import Program
from spec_tests.targets.real_time import RealTime
from spec_tests.waiting import eventually
from spec_tests.worlds import WorldOptions
from tests.repository.tree import ROOT

SPIN = (
    "import pathlib, sys\nwhile not pathlib.Path(sys.argv[1]).exists(): pass\nopen(sys.argv[2])\n"
)


def clocked(*argv: str) -> tuple[int, str]:
    """Run `conformance/clocked.py`, and return its exit status and the last line of its stderr."""
    command = [sys.executable, str(ROOT / "conformance" / "clocked.py"), *argv]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)  # noqa: S603 - ours
    return done.returncode, done.stderr.splitlines()[-1]


def test_without_a_clock_our_programs_do_not_start(tmp_path: Path) -> None:
    """The error names the clock's socket, and nothing falls back to the system clock."""
    status, message = clocked(str(tmp_path / "none"), "model-manager")
    assert status == 2
    assert str(tmp_path / "none") in message


def test_a_program_that_cannot_start_does_not_block_the_clock(tmp_path: Path) -> None:
    clock = ManualClock()
    service = ClockService(clock, tmp_path / "clock").start()
    try:
        status, message = clocked(str(tmp_path / "clock"), "model-manager", "--log-level", "loud")
        assert status == 2
        assert "--log-level" in message
        clock.advance(1)
        assert clock.monotonic() == 1
        eventually(lambda: not clock.followers, "the program is no guest of the clock any more")
    finally:
        service.stop()


def test_busy_and_idle_programs_are_distinguished(tmp_path: Path) -> None:
    """A spinning program is active, and a blocked one is not."""
    ready = tmp_path / "ready"
    read = tmp_path / "read"
    os.mkfifo(read)
    program = Program(
        "spin", [sys.executable, "-c", SPIN, str(ready), str(read)], tmp_path / "log", {}
    )
    try:
        eventually(program.was_active, "it works")
        ready.touch()
        eventually(lambda: not program.was_active(), "it waits")
        program.check()
    finally:
        program.kill()


def test_a_world_is_not_idle_while_the_emulator_has_yet_to_send_an_event(tmp_path: Path) -> None:
    """The plugin would refuse a mount of the new artifact, and fail a rule that it keeps."""
    cluster = Mock(folder=tmp_path, clock=SystemClock())
    manifest = load(ROOT / "conformance/go/plugin.toml")
    parts = {"fixed_paths": Mock(), "networks": Mock(), "exits": Mock(), "readiness": Mock()}
    backend = ProcessBackend(manifest, cluster, WorldOptions(), 10, None, **parts)
    with patch("spec_tests.targets.process_backend.others_are_runnable") as runnable:
        runnable.side_effect = [True, True, True, False]
        backend.advance(0)
    assert runnable.call_count == 4


def test_a_long_wait_on_real_time_is_unsupported() -> None:
    """The suite refuses to sleep for longer than --real-seconds."""
    with pytest.raises(Unsupported, match="has to wait longer than --real-seconds 10 allows"):
        RealTime(10).advance(3600)


@pytest.mark.parametrize("client", [Client, KubernetesClient])
def test_reconfiguring_a_node_survives_a_conflict(client: type[Client]) -> None:
    """The suite retries its update of a NodeModelStore if the plugin wrote the status meanwhile."""
    api = Mock()
    api.modify = partial(client.modify, api)
    api.get.side_effect = [{"spec": {}}, {"spec": {}, "status": {}}]
    api.update.side_effect = [
        ApiError({"reason": "Conflict", "code": 409, "message": "modified"}),
        {"spec": {}},
    ]
    StandIn(api, "", ManualClock().now).reconfigure("node-a", lambda spec: spec.update(pinned=[]))
    api.update.assert_called_with({"spec": {"pinned": []}, "status": {}}, subresource="")


def test_a_program_gets_the_users_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`python` resolves to the user's interpreter, because the suite adds nothing to PATH."""
    (tmp_path / "python").write_text('#!/bin/sh\necho "theirs in $PATH"\n')
    (tmp_path / "python").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    program = Program("worker", ["python"], tmp_path / "log", {})
    said = eventually((tmp_path / "log").read_text)
    program.kill()
    assert said == f"theirs in {tmp_path}\n"


@pytest.mark.parametrize("forked", [False, True])
def test_a_program_gets_a_containers_umask(tmp_path: Path, *, forked: bool) -> None:
    """With its user's 077, a correct plugin would publish files that no Pod can read."""
    script = tmp_path / "plugin.py"
    script.write_text("import os; os.write(1, oct(os.umask(0)).encode())")
    with ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o077))
        server = stack.enter_context(closing(ForkServer([], {}, tmp_path))) if forked else None
        program = Program("x", [sys.executable, str(script)], tmp_path / "log", {}, server=server)
        stack.callback(program.kill)
        assert eventually((tmp_path / "log").read_text) == "0o22"


def test_a_module_that_cannot_be_preloaded_is_named(tmp_path: Path) -> None:
    """The error says which Python interpreter tried to import the module."""
    with pytest.raises(ProgramExited, match=r"the suite's Python .* 'no_such_module'"):
        ForkServer(["no_such_module"], {}, tmp_path)


def test_a_cluster_is_tested_on_its_gpu_nodes_first() -> None:
    """The suite prefers GPU nodes, then ordinary nodes, and the control plane last."""
    nodes: list[Json] = [
        {"metadata": {"name": "a", "labels": {"node-role.kubernetes.io/control-plane": ""}}},
        {"metadata": {"name": "b"}},
        {"metadata": {"name": "c"}, "status": {"capacity": {"amd.com/gpu": "8"}}},
        {"metadata": {"name": "d", "labels": {"feature.gpustack.ai/acceleratable": "true"}}},
    ]
    assert [key[-1] for key in sorted(map(preference, nodes))] == ["c", "d", "b", "a"]


def test_a_namespace_left_by_the_last_run_is_recreated() -> None:
    """The suite waits until the old namespace is gone, which here takes two polls."""
    client = Mock(namespaces=[])
    client.list.side_effect = [[{"metadata": {"name": "team-a"}}], [], [{"metadata": {}}]]

    def create(*_: object, **__: object) -> Json:
        assert client.list.call_count == 2
        client.namespaces.append("team-a")
        return {}

    client.create.side_effect = create
    world = ClusterWorld(Mock(cluster=Mock(client=client)), WorldOptions(nodes=(), plugins=False))
    assert world.namespace("team-a") == "team-a"


@pytest.mark.parametrize("error", [TimeoutError(), OSError(101, "Network is unreachable")])
def test_an_unreachable_pod_does_not_count_as_a_failure(
    monkeypatch: pytest.MonkeyPatch, error: OSError
) -> None:
    """A test is unsupported if the suite has no route to a Pod, but not if the Pod refuses."""
    world = ClusterWorld(Mock(access=lambda _: None), WorldOptions(nodes=(), plugins=False))
    pod = {"spec": {"nodeName": "a"}, "status": {"podIP": "127.0.0.1"}}
    monkeypatch.setattr(
        "socket.create_connection", Mock(side_effect=[error, ConnectionRefusedError])
    )
    with pytest.raises(Unsupported, match="no route to Pods"):
        world.route(pod, 1)
    world.route(pod, 1)


def test_the_privileged_pod_cleans_up_when_the_suite_is_gone(tmp_path: Path) -> None:
    """The suite's node agent removes its files and exits when its connection closes."""
    started = []

    def create(pod: Json, **_: object) -> None:
        (container,) = pod["spec"]["containers"]
        variables = {each["name"]: each["value"] for each in container["env"]}
        command = [sys.executable, *container["command"][1:]]
        started.append(subprocess.Popen(command, env=variables))  # noqa: S603 - our own agent

    access = NodeAccess(Mock(create=create), "node", "127.0.0.1", str(tmp_path))
    access.call("own", str(tmp_path / "ours"))
    access.call("path", str(tmp_path / "ours/file"), "write_bytes", [b"\0\n"], {})
    assert (tmp_path / "ours/file").read_bytes() == b"\0\n"
    with pytest.raises(FileNotFoundError):
        access.call("usage", str(tmp_path / "none"))
    access.close()
    assert started[0].wait() == 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.needs("kernel-mounts")
@pytest.mark.parametrize(
    ("flags", "variables", "outcome", "core"),
    [
        ("", "", "passed", "incomplete"),
        ('"--break=redirect",', "", "failed", "not met"),
        ("", f'REQUESTS_CA_BUNDLE = "{requests.certs.where()}"', "unsupported", "incomplete"),
    ],
    ids=["correct", "keeps the token", "trusts other authorities"],
)
def test_https_rules_are_tested_without_a_ca_bundle(tmp_path, flags, variables, outcome, core):
    """An HTTPS rule is judged for a plugin that ignores the CA bundle Setting.

    It is unsupported only if the plugin is configured to trust other CAs.
    """
    folder = ROOT / "conformance/minimal"
    text = (folder / "clocked.toml").read_text("utf-8").replace('"../.."', f'"{ROOT}"')
    text = text.replace('"objects.yaml"', f'"{folder}/objects.yaml"')
    (tmp_path / "plugin.toml").write_text(
        text.replace('"--clock"', f'{flags}"--clock"') + variables
    )
    manifest = pytest_arguments("processes", tmp_path / "plugin.toml")
    selection = ["-k", "redirect_to_http_drops", "--no-trial", f"--spec-report={tmp_path}"]
    done = subprocess.run(  # noqa: S603 - our own suite
        [sys.executable, "-m", "pytest", *manifest, *selection],
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    report = json.loads((tmp_path / "report.json").read_text("utf-8"))
    test = next(rule for rule in report["rules"] if rule["id"] == "NS-DL-23")["tests"][0]
    assert test["outcome"] == outcome, done.stdout
    assert "does not apply" not in test.get("reason", "")
    assert report["levels"]["core"] == core
    assert report["levels"]["prefetch"] == "not claimed"


def test_only_a_second_signal_interrupts_the_cleanup(monkeypatch):
    """A signal that make repeats at once counts as one signal, and lets the cleanup finish."""
    monkeypatch.setattr(signals, "signal", handlers := Mock())
    monkeypatch.setattr(signals, "time", Mock(monotonic=Mock(side_effect=[0, 0.01, 5])))
    stop = signals.StopSignals()
    cleaned = []

    def clean(count):
        with stop.deferred():
            for _ in range(count):
                handlers.signal.call_args.args[1]()
            cleaned.append(count)

    for count in (2, 1):
        with pytest.raises(KeyboardInterrupt):
            clean(count)
    assert cleaned == [2]
