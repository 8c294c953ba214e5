"""A cluster that cannot start says why, instead of waiting for its timeout.

The nodes are real, but their programs are scripts.
"""

import os
import shutil
import subprocess
import sys

import pytest

from tests.cluster import __main__ as command
from tests.cluster import control_plane, nodes, programs, waiting
from tests.cluster.cluster import Cluster
from tests.cluster.config import Config, ProgramFailed
from tests.repository.tree import ROOT

_WORKING = {
    "containerd": "exec sleep infinity",
    "ctr": "true",
    "etcd": "exec sleep infinity",
    "kube-apiserver": "exec sleep infinity",
    "kube-proxy": "exec sleep infinity",
    "kubeadm": "true",
    "kubectl": "false",
    "kubelet": "exec sleep infinity",
}
_FAILING = "echo this is the cause >&2; exit 7"


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setattr(waiting, "TIMEOUT_SECONDS", 60)
    path = os.pathsep.join([str(tmp_path), os.environ["PATH"], "/usr/sbin"])
    if not shutil.which("ip", path=path):
        pytest.skip("needs iproute2")
    config = Config(f"failures-{os.getpid()}", "1.34", tmp_path, path)
    for program, script in _WORKING.items():
        put(config, program, script)
    config.certificates.mkdir(parents=True)
    (config.certificates / "super-admin.conf").touch()
    (config.disk(1) / "lib" / "containerd").mkdir(parents=True)
    control_plane.connect(config)
    yield config
    Cluster(config).stop()


def put(config, program, script):
    file = config.downloads / program
    version = '[ "$1" != --version ] || exec echo Kubernetes v1.34.0'
    file.write_text(f"#!/bin/sh\n{version}\n{script}\n")
    file.chmod(0o755)


@pytest.mark.needs("kernel-mounts")
@pytest.mark.parametrize("program", ["containerd", "kube-proxy", "kubelet"])
def test_a_program_that_keeps_exiting_is_reported_with_its_last_output(config, program):
    put(config, program, _FAILING)
    expected = rf"(?s){program} on node-1 keeps exiting.*this is the cause.*status 7"
    with pytest.raises(ProgramFailed, match=expected):
        nodes.start(config, 1, [])


@pytest.mark.needs("kernel-mounts")
@pytest.mark.parametrize("step", ["unshare", "mount"])
def test_a_failed_node_reports_the_cause_and_starts_after_a_fix(config, step):
    """A failed `unshare` or `mount` is reported even if `ctr` answers, as on a host with Docker."""
    put(config, step, _FAILING)
    with pytest.raises(ProgramFailed, match=r"(?s)node-1 has ended.*this is the cause"):
        nodes.start(config, 1, [])
    (config.downloads / step).unlink()
    put(config, "kubectl", "true")
    nodes.start(config, 1, [])
    assert config.pid("node-1", "node-1")


@pytest.mark.needs("kernel-mounts")
@pytest.mark.parametrize("program", ["etcd", "kube-apiserver"])
def test_a_control_plane_that_exits_reports_the_cause(config, program):
    put(config, program, _FAILING)
    with pytest.raises(ProgramFailed, match=r"(?s)has ended.*this is the cause"):
        control_plane.start(config)


def test_a_node_that_stays_unready_shows_the_last_error_of_its_kubelet(tmp_path):
    log = tmp_path / "kubelet.log"
    log.write_text(
        'E0101 15:00:00.000000      41 kubelet.go:3011] "Container runtime network not ready"\n'
        'I0101 15:00:01.000000      41 setters.go:543] "Node became not ready"\n'
    )
    assert nodes._last_error(log) == '"Container runtime network not ready"'


def test_setup_says_why_it_could_not_install(monkeypatch, capsys):
    def install(*_):
        raise ProgramFailed("apt-get failed: no space left")

    monkeypatch.setattr(programs, "install", install)
    assert command._setup(Config.from_environment()) == 0
    assert "no space left" in capsys.readouterr().err


@pytest.mark.parametrize("outdated", [False, True])
def test_make_cluster_names_all_that_is_missing_before_it_sets_up_anything(tmp_path, outdated):
    if outdated:
        (tmp_path / "venv").mkdir()
        (tmp_path / "venv/.ready").touch()
        os.utime(tmp_path / "venv/.ready", (1, 1))
    for program in "make", "sh", "unshare", "true":
        (tmp_path / program).symlink_to(shutil.which(program))
    command = ["make", "cluster", f"VENV={tmp_path}/venv", f"PYTHON={sys.executable}"]
    environment = {"PATH": str(tmp_path), "CLUSTER_FOLDER": str(tmp_path)}
    done = subprocess.run(  # noqa: S603 - our own target
        command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert "apt-get install buildah" in done.stderr
    assert "micromamba is not on PATH" in done.stderr
    assert not (tmp_path / "venv/bin").exists()
