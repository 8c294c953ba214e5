"""The manual's admission policy against pickles and remote code, on a real API server."""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION, Json
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions.settings import S3_ENDPOINTS
from tests import servers
from tests.cluster.cluster import Cluster, resolved
from tests.cluster.config import ProgramFailed
from tests.cluster.manual import artifact, block, digests, mounted, secret
from tests.cluster.waiting import eventually

POLICY = block("safe-formats", "kind: ValidatingAdmissionPolicy")
PATTERNS = yaml.safe_load(block("safe-formats", "allowPatterns: ["))["spec"]["allowPatterns"]
DIGEST = f"sha256:{0:064}"
HUB = {"huggingFace": {"repository": "demo/model"}}
SOURCES = {
    "huggingFace": {"repository": "demo/model"},
    "modelScope": {"repository": "demo/model"},
    "s3": {"endpoint": "lake", "bucket": "models"},
    "azureBlob": {"account": "acme", "container": "models"},
    "oci": {"reference": "registry.example/acme/ranker:v3"},
}
REFUSED_PATTERNS = (
    *("*", "*.bin", "*.py", "*.pt", "*.pkl", "*.model", "pytorch_model.bin", "onnx/", "*json"),
    *("*.json*", "*.json/", "*.json?", "*.json.py", "*.jso[n]", "*[!.json]", "*.JSON", "*.json "),
    *("*.{bin,json}", "*.safetensors,*.bin", "*tokenizer?model"),
)
# These are admitted, and would select a pickle or code if patterns had another syntax.
ODD_PATTERNS = ["*.bin,*.json", "*.py|*.json", "*.bin *.json", "!*.json", "*[.json", "*.py#.json"]
SAFE = ("config.json", "model.safetensors", "tokenizer.model", "sub/chat_template.jinja")
UNSAFE = (
    *("pytorch_model.bin", "modeling_x.py", "sub/weights.pt", "word2vec.model"),
    *("model.safetensors.pkl", "config.json.py", "folder.json/code.py"),
)


def refusal(cluster: Cluster, body: Json) -> str:
    """Return why the API server would refuse to create an object, or ""."""
    try:
        cluster.kubectl("create", "--dry-run=server", "-f", "-", stdin=json.dumps(body))
    except ProgramFailed as error:
        return str(error)
    return ""


@pytest.fixture
def guarded(cluster: Cluster) -> Iterator[str]:
    """Provide a namespace under the policy. Its artifact `older` was created before the policy."""
    namespace = cluster.namespace("guarded")
    resolved(cluster, namespace, "older", "demo/model")
    text = POLICY.replace("production", namespace)
    cluster.kubectl("apply", "-f", "-", stdin=text)
    probe = artifact("probe", namespace, HUB)
    eventually(lambda: "safe-model-formats" in refusal(cluster, probe), "the policy is in force")
    yield namespace
    cluster.kubectl("delete", "-f", "-", stdin=text)


@pytest.mark.parametrize("version", [STORED_VERSION, "v1"])
def test_no_spec_that_could_select_other_files_is_admitted(
    cluster: Cluster, guarded: str, version: str
) -> None:
    """This holds for the public API too, where the worker makes the request that is checked."""

    def answer(source: Json, **fields: object) -> str:
        body = artifact("tried", guarded, source, **fields)
        return refusal(cluster, body | {"apiVersion": f"{GROUP}/{version}"})

    for pattern in REFUSED_PATTERNS:
        assert "end each pattern" in answer(HUB, allowPatterns=["*.json", pattern]), pattern
    for nothing in ([], None):
        assert "set allowPatterns" in answer(HUB, allowPatterns=nothing, ignorePatterns=["*.bin"])
    for kind in SourceKind:
        source = {kind.value: SOURCES[kind.value]}
        assert "set allowPatterns" in answer(source), kind
        assert answer(source, allowPatterns=PATTERNS) == "", kind
        assert answer(source, allowPatterns=PATTERNS, expectedDigest=DIGEST) == "", kind
    uploaded = {"uploaded": {"name": "local/model"}}
    assert "set allowPatterns" in answer(uploaded, expectedDigest=DIGEST)
    assert answer(uploaded, allowPatterns=PATTERNS, expectedDigest=DIGEST) == ""
    for whole in (
        {"persistentVolumeClaim": {"claimName": "weights"}},
        {"image": {"reference": f"registry.example/weights@{DIGEST}"}},
    ):
        assert "mounted whole" in answer(whole, allowPatterns=PATTERNS)
        assert "mounted whole" in answer(HUB | whole, allowPatterns=PATTERNS)


def test_the_policy_leaves_other_namespaces_and_older_artifacts_alone(
    cluster: Cluster, guarded: str
) -> None:
    assert refusal(cluster, artifact("elsewhere", "default", HUB)) == ""
    cluster.kubectl("delete", "mart", "older", "-n", guarded, "--timeout=10m")


@pytest.mark.needs("minio")
def test_an_admitted_artifact_mounts_no_pickle_and_no_code(
    cluster: Cluster, guarded: str, tmp_path: Path
) -> None:
    """That holds after its node has cached all the files, and its patterns cannot be widened."""
    files = {name: name.encode() for name in (*SAFE, *UNSAFE)}
    source = {"s3": {**SOURCES["s3"], "secretRef": {"name": "lake"}}}
    unguarded = cluster.namespace("unguarded")
    with ExitStack() as stack:
        running = servers.minio(tmp_path, cluster.config.server)
        minio = cluster.in_control_plane(lambda: stack.enter_context(running))
        cluster.in_control_plane(lambda: minio.publish("models", "", files))
        cluster.set_setting(S3_ENDPOINTS.name, minio.entry)
        stack.callback(cluster.set_setting, S3_ENDPOINTS.name, "")
        cluster.apply(
            *(secret("lake", namespace, servers.KEYS) for namespace in (guarded, unguarded)),
            artifact("all", unguarded, source),
            artifact("safe", guarded, source, allowPatterns=PATTERNS + ODD_PATTERNS),
        )
        assert mounted(cluster, "all", unguarded, "node-1", "lake") == digests(files)
        assert set(mounted(cluster, "safe", guarded, "node-1", "lake")) == set(SAFE)
        with pytest.raises(ProgramFailed, match=r"cannot change|immutable"):
            cluster.apply(artifact("safe", guarded, source, allowPatterns=["*"]))
