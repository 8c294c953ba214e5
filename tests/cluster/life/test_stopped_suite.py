"""A privileged conformance run restores the cluster after SIGTERM, or later with `--restore`."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from spec_tests.contract import SUITE_FINALIZER
from tests.cluster.cluster import NAMESPACE
from tests.cluster.config import CONTROL_PLANE
from tests.cluster.conftest import ROOT
from tests.cluster.waiting import eventually

KINDS = "nodes,namespaces,validatingwebhookconfigurations,clusterrolebindings,serviceaccounts"


def state(cluster):
    specs = cluster.get("deployments,daemonsets,nodemodelstores", namespace=NAMESPACE)["items"]
    names = cluster.kubectl("get", KINDS, "-n", NAMESPACE, "--output=name").split()
    return {each["metadata"]["name"]: each["spec"] for each in specs}, set(names)


@pytest.fixture
def start(cluster, tmp_path):
    """Yield a function that starts the suite, then check that the cluster is unchanged."""

    def start(*options):
        command = [sys.executable, "-m", "spec_tests.targets.cluster.run", f"--report={tmp_path}"]
        command += ["conformance/gpustack-delivery.toml", "--privileged", *options]
        inside = cluster.config.inside(CONTROL_PLANE, *command)
        return subprocess.Popen(inside, cwd=ROOT, env=cluster.config.environment())  # noqa: S603 - our own suite

    specs, names = state(cluster)
    yield start
    specs_now, names_now = state(cluster)
    assert (specs_now, names_now - names) == (specs, set())
    assert "conformance" not in cluster.kubectl("get", "pods,secrets", "-n", NAMESPACE)


def test_a_run_stopped_by_sigterm_restores_the_worker_and_the_plugin(cluster, start):
    with start("--part=plugin", "--rule=NS-RES-19", "--workers=1") as suite:
        eventually(
            lambda: "conformance-plugin-" in cluster.kubectl("get", "pods", "-n", NAMESPACE),
            "a test has its plugin",
        )
        suite.terminate()
    assert suite.returncode == 130


def test_a_killed_run_is_undone_by_the_next(cluster, start):
    """`--restore` reverts the changed Settings and the finalizer that a SIGKILLed run has left."""
    with start("--part=worker", "-k", "unchanged_spec_skips_validation") as suite:
        eventually(
            lambda: SUITE_FINALIZER in cluster.kubectl("get", "modelartifacts", "-A", "-o=json"),
            "a test holds an artifact",
        )
        children = Path(f"/proc/{suite.pid}/task/{suite.pid}/children").read_text().split()
        for pid in (suite.pid, *map(int, children)):
            os.kill(pid, signal.SIGKILL)
    assert start("--restore").wait() == 0
