"""Follows the tutorial word for word; `make tutorial` runs this."""

import os
import re
import socket
import subprocess
from pathlib import Path

import pytest

from tests.cluster.config import Config

ROOT = Path(__file__).parents[2]
_KUBECONFIG = "~/.cache/gpustack-delivery-cluster/clusters/delivery/kubeconfig"


@pytest.mark.needs("root", "kubectl", "huggingface.co")
def test_the_engine_answers_from_the_mounted_model():
    """The tutorial's commands succeed, and the served model answers its question.

    Only the cluster's name and the local port are changed, to leave the user's own alone.
    """
    (page,) = (ROOT / "docs").rglob("tutorial.md")
    *steps, cleanup = re.findall(r"```sh\n(.*?)```", page.read_text("utf-8"), re.DOTALL)
    config = Config.from_environment(name="tutorial")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    script = "".join(steps).replace(_KUBECONFIG, str(config.kubeconfig))
    script = script.replace("8000:8000", f"{port}:8000").replace(".1:8000", f".1:{port}")

    def run(text):
        command, env = ["bash", "-ec", text], {**os.environ, "CLUSTER_NAME": config.name}
        return subprocess.run(  # noqa: S603 - our own page
            command, cwd=ROOT, env=env, stdout=subprocess.PIPE, text=True, check=False
        )

    try:
        done = run(f"trap 'jobs -pr | xargs -r kill' EXIT\n{script}")
    finally:
        run(cleanup)
    assert done.returncode == 0, done.stdout
    assert '"content":"The capital of France is Paris."' in done.stdout, done.stdout
    assert "smollm was on the node already" in done.stdout, done.stdout
