"""`upload`, `warm` and `remove` on a real cluster, where they go through kubectl's exec."""

import json
import sys
from pathlib import Path

import pytest

from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION, Json
from tests.cluster.cluster import Cluster
from tests.cluster.config import ProgramFailed
from tests.cluster.waiting import eventually
from tests.unit.store.ingesting import noise

_NODES = ["node-1", "node-2"]


def test_a_folder_is_uploaded_warmed_and_removed(cluster: Cluster, tmp_path: Path) -> None:
    """The hub answers and lacks the model, so the second node can only have it from the first."""
    (tmp_path / "config.json").write_text('{"uploaded": true}')
    (tmp_path / "model.safetensors").write_bytes(noise(24 << 20))
    cluster.serve_models()
    namespace = cluster.namespace("commands")

    def command(*words: str | Path) -> list[Json]:
        flags = (f"--kubeconfig={cluster.config.kubeconfig}", f"-n={namespace}", "-o=json")
        said = cluster.config.run(sys.executable, "-m", "gpustack_delivery", *words, *flags)
        items: list[Json] = json.loads(said)["items"]
        return items

    def plan() -> dict[str, str]:
        return {one["node"]: one["result"] for one in command("remove", "uploaded", "--dry-run")}

    (first,) = command("upload", tmp_path, "--name=uploaded")
    (again,) = command("upload", tmp_path, "--name=uploaded")
    assert (first["sentBytes"], again["sentBytes"]) == (first["sizeBytes"], 0)
    cluster.apply(*first["artifacts"])

    created = command("warm", "uploaded", "--all", "--pin", "--timeout=3m")
    assert plan() == dict.fromkeys(_NODES, "Kept")
    with pytest.raises(ProgramFailed, match="pinned by"):
        command("remove", "uploaded")

    for one in reversed(created):
        kind = f"{one['kind']}.{STORED_VERSION}.{GROUP}"
        cluster.kubectl("delete", kind, one["metadata"]["name"], "-n", namespace)
    eventually(lambda: plan() == dict.fromkeys(_NODES, "Remove"), "the pins end", instead=plan)
    with pytest.raises(ProgramFailed, match="--yes"):
        command("remove", "uploaded")
    removed = command("remove", "uploaded", "--yes")
    assert {one["node"]: one["result"] for one in removed} == dict.fromkeys(_NODES, "Removed")
