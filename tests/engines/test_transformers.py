"""Real transformers loads the demo's model from the kernel's mounts; `make engines` runs this."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from conformance.demo import DEFAULT_ALLOW, DEFAULT_REPOSITORY
from conformance.demo.cluster import DemoCluster, new_object
from conformance.demo.model import RemoteHub, Selection, open_repository
from emulator.contracts import Json
from gpustack_delivery.api_types.patterns import Patterns
from tests.unit.installed.installation import API

pytestmark = [
    pytest.mark.needs("huggingface.co", "kernel-mounts"),
    pytest.mark.skipif(not find_spec("transformers"), reason="run `make engines`"),
]

# From the quickstart of sentence-transformers, for the sentences of `job`.
PUBLISHED = pytest.approx([0.6660, 0.1046, 0.1411], abs=1e-4)
# As in a restricted container: no network, and file modes count for root too.
CONFINED = ("unshare", "--net", "setpriv", "--bounding-set=-all", "--inh-caps=-all")


@dataclass
class Delivered:
    """A cluster with the artifacts `branch` and `pinned`, which have the same files."""

    demo: DemoCluster
    commit: str

    def mount(self, name: str, node: str, **attributes: str) -> Path:
        """Start a Pod with these volume attributes, and return its read-only mount point."""
        client = self.demo.cluster.client
        csi = {"driver": "model.csi.gpustack.ai", "readOnly": True, "volumeAttributes": attributes}
        mounts = [{"name": "model", "mountPath": "/models"}]
        spec = {
            "nodeName": node,
            "containers": [{"name": "main", "image": "x", "volumeMounts": mounts}],
            "volumes": [{"name": "model", "csi": csi}],
        }
        pod = client.create(new_object("v1", "Pod", name, "default") | {"spec": spec})

        def runs() -> bool:
            status: Json = client.get("v1", "Pod", name, namespace="default").get("status", {})
            return status.get("phase") == "Running"

        self.demo.until(runs, f"the Pod {name} runs", 600)
        folder = self.demo.nodes[node].pod_mount(pod).folder
        assert os.statvfs(folder).f_flag & os.ST_RDONLY
        return folder


@pytest.fixture(scope="module")
def delivered() -> Iterator[Delivered]:
    selection = Selection.parse(DEFAULT_REPOSITORY, Patterns(DEFAULT_ALLOW))
    hub = RemoteHub.of_environment({**os.environ, "HF_HUB_DISABLE_IMPLICIT_TOKEN": "1"})
    model = open_repository(selection, hub)
    # Not pytest's folder: a socket's path must stay short.
    with TemporaryDirectory(prefix="engines-") as parent, DemoCluster(Path(parent)) as demo:
        demo.install(model)
        client = demo.cluster.client

        def resolve(name: str, spec: Json) -> str:
            client.create(new_object(API, "ModelArtifact", name, "default") | {"spec": spec})

            def commit() -> str:
                found = client.get(API, "ModelArtifact", name, namespace="default")
                return str(found.get("status", {}).get("resolved", {}).get("revision", ""))

            return demo.until(commit, f"{name} is resolved", 300)

        commit = resolve("branch", selection.to_spec())
        pinned = Selection(DEFAULT_REPOSITORY, commit, selection.patterns).to_spec()
        resolve("pinned", pinned | {"expectedDigest": model.manifest.digest})
        yield Delivered(demo, commit)


def run_job(home: Path, *arguments: str | Path, **variables: str) -> Json:
    done = subprocess.run(  # noqa: S603 - our own program
        [*CONFINED, sys.executable, Path(__file__).with_name("job.py"), *arguments],
        cwd=home,
        env={"PATH": os.environ["PATH"], "HOME": str(home), "HF_HUB_OFFLINE": "1", **variables},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found: Json = json.loads(done.stdout)
    return found


def test_a_model_loads_by_its_repository_name(delivered: Delivered, tmp_path: Path) -> None:
    """The mounted model, and a copy saved from it, compute the published sentence similarities."""
    cache = delivered.mount("named", "node-a", artifactName="branch", layout="HuggingFaceCache")
    found = run_job(tmp_path, DEFAULT_REPOSITORY, HF_HUB_CACHE=str(cache))
    assert found == {"mounted": PUBLISHED, "saved": PUBLISHED}


def test_a_model_loads_by_its_pinned_commit(delivered: Delivered, tmp_path: Path) -> None:
    """The model computes the published similarities on a second node and through a `subPath`."""
    cache = delivered.mount("pinned", "node-b", artifactName="pinned", layout="HuggingFaceCache")
    (repository,) = cache.iterdir()
    target = tmp_path / "models" / repository.name
    target.mkdir(parents=True)
    mounts = delivered.demo.nodes["node-b"].mounts
    mounts.bind_read_only(repository, target)  # what kubelet does for a subPath
    try:
        arguments = DEFAULT_REPOSITORY, delivered.commit
        found = run_job(tmp_path, *arguments, HF_HUB_CACHE=str(target.parent))
    finally:
        mounts.unmount(target)
    assert found == {"mounted": PUBLISHED, "saved": PUBLISHED}


def test_a_model_loads_by_its_mount_path(delivered: Delivered, tmp_path: Path) -> None:
    """A model in the default volume layout computes the published sentence similarities."""
    found = run_job(tmp_path, delivered.mount("plain", "node-a", artifactName="branch"))
    assert found == {"mounted": PUBLISHED, "saved": PUBLISHED}
