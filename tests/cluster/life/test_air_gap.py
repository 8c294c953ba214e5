"""Follows "On a node" of docs/air-gap.md, and repairs a model in the same way."""

import hashlib
import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from emulator.hubs import HuggingFaceHub
from gpustack_delivery.api_types.grant import GrantSpec
from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION
from tests.cluster.cluster import NAMESPACE, Cluster, resolved
from tests.cluster.config import ProgramFailed
from tests.cluster.pods import hashes, pod, warnings
from tests.cluster.waiting import eventually
from tests.unit.store.ingesting import noise

_FILES = {"config.json": b'{"gap": 1}', "model.safetensors": noise(3 << 20)}
_GOOD = [hashlib.sha256(_FILES["config.json"]).hexdigest()]


@pytest.fixture
def isolated(cluster: Cluster) -> Iterator[Cluster]:
    """The shared cluster, with its Hugging Face endpoint set to a closed port."""
    cluster.set_setting("model-artifact-huggingface-endpoint", f"http://{cluster.config.server}:9")
    yield cluster
    cluster.serve_models()


def export_model(cluster: Cluster, folder: Path) -> str:
    with HuggingFaceHub() as hub:
        hub.add_repository("gap/model", _FILES)
        pull = (sys.executable, "-m", "gpustack_delivery", "pull", "gap/model", folder, "--medium")
        said = cluster.config.run("env", f"HF_ENDPOINT={hub.url}", *pull)
    return str(re.findall("sha256:[0-9a-f]{64}", said)[0])


def _pin(cluster: Cluster, namespace: str) -> None:
    node = {"nodeSelector": {"matchLabels": {"kubernetes.io/hostname": "node-1"}}}
    name = {"name": namespace}
    specs = {
        "ModelStore": node,
        "ModelStoreBinding": {"storeRefs": [name], "quota": {"bytes": "1Gi"}, "allowPinned": True},
        "ModelPrefetch": {
            "artifactRef": {"name": "model"},
            "bindingRef": name,
            "placement": node,
            "retention": {"pinned": True},
        },
    }
    for kind, spec in specs.items():
        metadata = name if kind == "ModelStore" else name | {"namespace": namespace}
        version = f"{GROUP}/{STORED_VERSION}"
        cluster.apply({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})


def _is_unpinned(cluster: Cluster, digest: str) -> bool:
    store = cluster.get(f"nodemodelstores.{GROUP}", "node-1")
    seen = store["status"]["observedGeneration"] == store["metadata"]["generation"]
    return seen and digest not in store["spec"]["pinned"]


def _model_warnings(cluster: Cluster, name: str, namespace: str) -> list[str]:
    """Return a Pod's warnings, except those about the volume of its service account token.

    On a busy node, kubelet's first attempt to mount that volume can time out.
    """
    token_failure = 'MountVolume.SetUp failed for volume "kube-api-access-'
    return [line for line in warnings(cluster, name, namespace) if token_failure not in line]


def test_a_model_is_imported_repaired_and_removed(isolated: Cluster, tmp_path: Path) -> None:
    """An imported model mounts at once, and the other node fetches it from the importing node."""
    cluster, digest = isolated, export_model(isolated, tmp_path)
    namespace = cluster.namespace("gap")
    where = ("-n", NAMESPACE, "--field-selector=spec.nodeName=node-1", "-o", "name")
    plugin = cluster.kubectl("get", "pods", "-lapp.kubernetes.io/component=model-manager", *where)
    inside = ("exec", "-i", "-n", NAMESPACE, plugin.strip(), "-c", "main", "--")

    def command(*words: str) -> str:
        return cluster.kubectl(*inside, "gpustack-delivery", *words)

    def import_model(result: str) -> None:
        kubectl = shlex.join(["kubectl", f"--kubeconfig={cluster.config.kubeconfig}", *inside])
        line = f"tar -c --sort=name -C {tmp_path} . | {kubectl} gpustack-delivery import -"
        assert cluster.config.run("sh", "-c", line) == f"{digest}: {result}\n"
        assert command("verify", digest) == "1 tree, 2 files, 3.0 MiB: 0 damaged\n"

    def start_pod(name: str, node: str) -> None:
        cluster.apply(pod(name, artifact, node, "sha256sum /model/config.json"))
        assert hashes(cluster, name, namespace) == _GOOD

    def is_reported() -> bool:
        return digest in str(cluster.get(f"nodemodelstores.{GROUP}", "node-1")["status"])

    import_model("imported")
    eventually(is_reported, "the node reports the model")
    cluster.apply(GrantSpec(namespace, digest).to_object())
    artifact = resolved(cluster, namespace, "model", "gap/model", expectedDigest=digest)
    start_pod("first", "node-1")
    assert not _model_warnings(cluster, "first", namespace)
    _pin(cluster, namespace)

    tree = f"/var/lib/gpustack/models/published/{digest[7:]}/tree"
    cluster.kubectl(*inside, "sh", "-c", f"printf X | dd of={tree}/config.json conv=notrunc")
    import_model("imported, replacing a damaged copy")
    start_pod("second", "node-1")
    assert not _model_warnings(cluster, "second", namespace)
    eventually(lambda: "ModelDamaged" in str(warnings(cluster, "first", namespace)), "the event")
    start_pod("elsewhere", "node-2")

    cluster.kubectl("delete", "pods", "--all", "-n", namespace)
    with pytest.raises(ProgramFailed):  # it is pinned
        command("gc", "--remove", digest[:19])
    for kind in ("modelprefetches", "modelstorebindings", "modelstores"):
        cluster.kubectl("delete", f"{kind}.{STORED_VERSION}.{GROUP}", namespace, "-n", namespace)
    eventually(lambda: _is_unpinned(cluster, digest), "the plugin has seen the end of the pin")
    assert command("gc", "--remove", digest[:19]).endswith("3.0 MiB freed\n")
    eventually(lambda: not is_reported(), "the node reports the removal")
