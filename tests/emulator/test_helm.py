"""The real Helm installs, upgrades and uninstalls our chart on an emulated cluster."""

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from emulator import Cluster
from tests.clients import helm
from tests.repository.tree import ROOT

CHART = ROOT / "chart"
RELEASE = "gpustack-delivery"
NAMESPACE = "gpustack-system"
CRD = "nodemodelstores.worker.gpustack.ai"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(kubernetes="1.32") as started:
        yield started


def _secure_port(cluster: Cluster) -> str:
    """Return the value of `--secure-port` in the plugin's DaemonSet."""
    (daemons,) = cluster.client.list("apps/v1", "DaemonSet", namespace=NAMESPACE)
    (flag,) = re.findall(r"--secure-port=(\d+)", json.dumps(daemons))
    return str(flag)


def _installed_objects(cluster: Cluster) -> list[str]:
    """Return the names of the DaemonSets, Deployments and Services in the release's namespace."""
    kinds = (("apps/v1", "DaemonSet"), ("apps/v1", "Deployment"), ("v1", "Service"))
    return [
        item["metadata"]["name"]
        for api_version, kind in kinds
        for item in cluster.client.list(api_version, kind, namespace=NAMESPACE)
    ]


@pytest.mark.parametrize(
    "major",
    [
        pytest.param("3", marks=pytest.mark.needs("helm-3")),
        pytest.param("4", marks=pytest.mark.needs("helm-4")),
    ],
)
def test_helm_installs_upgrades_rolls_back_and_uninstalls(
    cluster: Cluster, major: str, tmp_path: Path
) -> None:
    """Install, upgrade and rollback each create a revision, and uninstall leaves the CRDs."""
    common = ["--kubeconfig", str(cluster.kubeconfig()), "--namespace", NAMESPACE]

    def run(*arguments: str) -> str:
        done = subprocess.run(  # noqa: S603 - helm and our own chart
            [helm(major), *arguments, *common],
            capture_output=True,
            text=True,
            check=False,
            env={"HOME": str(tmp_path)},
            timeout=120,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    image = "--set=image.repository=registry.example/gpustack-delivery"
    run("install", RELEASE, str(CHART), image, "--create-namespace")
    before = _secure_port(cluster)
    run("upgrade", RELEASE, str(CHART), image, "--set", "modelManager.securePort=9444")
    assert _secure_port(cluster) == "9444"
    run("rollback", RELEASE, "1")
    assert _secure_port(cluster) == before
    history = json.loads(run("history", RELEASE, "-o", "json"))
    assert [(one["revision"], one["status"]) for one in history] == [
        (1, "superseded"),
        (2, "superseded"),
        (3, "deployed"),
    ]
    run("uninstall", RELEASE, "--no-hooks")  # the hook is a Job, and nothing runs its Pod here
    assert _installed_objects(cluster) == []
    assert cluster.client.get("apiextensions.k8s.io/v1", "CustomResourceDefinition", CRD)
