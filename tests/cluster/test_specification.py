"""A smoke test of the specification's `cluster` target, whose full run takes too long."""

import subprocess
import sys

from tests.cluster.config import CONTROL_PLANE
from tests.cluster.conftest import ROOT


def test_the_cluster_target_gives_verdicts(cluster, tmp_path):
    """The suite passes one rule that needs real Pods and one that needs fake nodes."""
    command = [sys.executable, "-m", "pytest", "spec_tests", f"--spec-report={tmp_path}"]
    command += ["--target=cluster", "--manifest", "conformance/gpustack-delivery.toml"]
    done = subprocess.run(  # noqa: S603 - our own suite
        cluster.config.inside(CONTROL_PLANE, *command, "--rule=NS-AUT-08", "--rule=NS-OWN-10"),
        cwd=ROOT,
        env=cluster.config.environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr
    passed = {line.split()[1] for line in done.stdout.splitlines() if line.startswith("passed")}
    assert passed >= {"NS-AUT-08", "NS-OWN-10"}
