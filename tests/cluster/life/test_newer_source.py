"""Azure Blob Storage, which 0.5.0 does not know, through a slow upgrade and a rollback."""

import hashlib
import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION
from gpustack_delivery.api_types.sources.purposes import SEND_TO
from gpustack_delivery.decisions.settings import AZURE_ACCOUNTS, DOWNLOAD_CONCURRENCY
from tests.azurite import ACCOUNT, azurite
from tests.cluster.cluster import NAMESPACE, RELEASE, Cluster, install, resolved
from tests.cluster.config import ProgramFailed
from tests.cluster.conftest import ROOT, images
from tests.cluster.images import build
from tests.cluster.pods import hashes, named_pod, wait_for_more_reads, warnings
from tests.cluster.releases import released
from tests.cluster.waiting import eventually

pytestmark = pytest.mark.needs("azurite")

WITHOUT_AZURE = "2659271"
WEIGHTS = hashlib.shake_128().digest(32 << 20)
FILES = {"config.json": b"{}\n", "model.safetensors": WEIGHTS}
PLUGINS = "daemonset/gpustack-delivery-model-manager"
METADATA = {"name": "blob", "namespace": "team"}
SOURCE = {"account": ACCOUNT, "container": "models", "prefix": "v1", "secretRef": {"name": "blob"}}
ARTIFACT = {
    "apiVersion": f"{GROUP}/{STORED_VERSION}",
    "kind": "ModelArtifact",
    "metadata": METADATA,
    "spec": {"source": {"azureBlob": SOURCE}},
}


@pytest.fixture
def account(empty_cluster: Cluster, tmp_path: Path) -> Iterator[str]:
    """Run Azurite with a model, and store its SAS in the namespace `team`; give its entry."""
    with ExitStack() as stack:

        def start() -> tuple[str, dict[str, str]]:
            server = stack.enter_context(azurite(tmp_path / "blobs", empty_cluster.config.server))
            server.publish("models", "v1", FILES)
            return server.entry, server.secret("models")

        entry, sas = empty_cluster.in_control_plane(start)
        empty_cluster.kubectl("create", "namespace", "team")
        marked = {**METADATA, "annotations": {SEND_TO: ACCOUNT}}
        empty_cluster.apply(
            {"apiVersion": "v1", "kind": "Secret", "metadata": marked, "stringData": sas}
        )
        yield entry


def start_reader(cluster: Cluster, name: str, node: str) -> None:
    read = "while sha256sum /model/model.safetensors; do sleep 1; done"
    reader = named_pod(name, "team", "blob", node, read)
    reader["spec"]["volumes"][0]["csi"]["nodePublishSecretRef"] = {"name": "blob"}
    cluster.apply(reader)


def wait_for_refusal(cluster: Cluster, name: str) -> None:
    def said() -> str:
        return " ".join(warnings(cluster, name, "team"))

    eventually(lambda: "source must be" in said(), f"Pod {name} is refused", instead=said)


def wait_for_reason(cluster: Cluster, reason: str) -> None:
    def conditions() -> str:
        return str(cluster.get(f"modelartifacts.{GROUP}", "blob", "team").get("status"))

    eventually(lambda: reason in conditions(), f"the artifact says {reason}", instead=conditions)


def check_other_sources(cluster: Cluster, name: str, concurrency: int) -> None:
    """Check that a Setting still reaches a node, and that a Pod there gets a hub's model."""
    cluster.set_setting(DOWNLOAD_CONCURRENCY.name, str(concurrency))

    def download() -> dict[str, int]:
        return dict(cluster.get(f"nodemodelstores.{GROUP}", "node-1")["spec"]["download"])

    eventually(lambda: download()["concurrency"] == concurrency, "the node is configured")
    resolved(cluster, "team", name, "demo/model")
    cluster.apply(named_pod(name, "team", name, "node-1", "sha256sum /model/config.json"))
    assert hashes(cluster, name, "team")


def swap_plugins(cluster: Cluster) -> None:
    cluster.kubectl("rollout", "undo", "-n", NAMESPACE, PLUGINS)
    cluster.kubectl("rollout", "status", "-n", NAMESPACE, PLUGINS, "--timeout=10m")


def test_only_the_azure_artifact_waits_for_the_upgrade(
    empty_cluster: Cluster, account: str, tmp_path: Path
) -> None:
    cluster = empty_cluster
    old = released(ROOT, tmp_path / "old", WITHOUT_AZURE)
    old_images = build(cluster.config, old)
    cluster.load(old_images)
    install(cluster, old, old_images)
    cluster.serve_models()

    # A new worker, with the old CRDs and the old plugins.
    install(cluster, ROOT, images(cluster.config))
    apply_crds = ("apply", "--server-side", "--force-conflicts", "-f")
    cluster.kubectl(*apply_crds, str(old / "chart/crds"))
    swap_plugins(cluster)
    cluster.set_setting(AZURE_ACCOUNTS.name, account)
    with pytest.raises(ProgramFailed, match=r"unknown field|the CRDs are outdated"):
        cluster.apply(ARTIFACT)
    with pytest.raises(ProgramFailed, match="the CRDs are outdated"):
        cluster.kubectl("create", "--validate=false", "-f", "-", stdin=json.dumps(ARTIFACT))
    check_other_sources(cluster, "old-crds", 3)

    cluster.kubectl(*apply_crds, str(ROOT / "chart/crds"))
    eventually(
        lambda: "azureAccounts" in cluster.get(f"nodemodelstores.{GROUP}", "node-1")["spec"]["hub"],
        "the accounts reach the node",
    )
    cluster.apply(ARTIFACT)
    wait_for_reason(cluster, "Healthy")
    start_reader(cluster, "first", "node-1")
    wait_for_refusal(cluster, "first")
    check_other_sources(cluster, "old-plugins", 4)

    swap_plugins(cluster)
    wanted = hashlib.sha256(WEIGHTS).hexdigest()
    assert hashes(cluster, "first", "team")[0] == wanted
    start_reader(cluster, "second", "node-2")
    assert hashes(cluster, "second", "team")[0] == wanted
    assert cluster.received("node-2")["hub"] == 0

    # `swap_plugins` has made kubectl the manager of the DaemonSet's fields, which Helm 4 respects.
    force = ["--force-conflicts"] if cluster.helm("version", "--short").startswith("v4") else []
    cluster.helm("rollback", RELEASE, "-n", NAMESPACE, *force, "--wait", "--timeout=10m")
    wait_for_reason(cluster, "UnsupportedSource")
    wait_for_more_reads(cluster, "first", "team")
    start_reader(cluster, "third", "node-1")
    wait_for_refusal(cluster, "third")
    check_other_sources(cluster, "rolled-back", 5)

    install(cluster, ROOT, images(cluster.config))
    assert hashes(cluster, "third", "team")[0] == wanted
    assert cluster.received("node-1").total() == 0
