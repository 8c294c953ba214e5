"""Signatures, patterns, imports, prefetches and peers work together for every kind of source."""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from conformance.demo.cluster import new_object
from emulator.contracts import Json
from emulator.hubs import Status
from gpustack_delivery.__main__ import main
from gpustack_delivery.decisions.settings import (
    MODEL_SCOPE_ENDPOINT,
    OCI_REGISTRIES,
    S3_ENDPOINTS,
    SIGNATURE_POLICY,
)
from tests.servers import KEYS
from tests.signing import Key, policy
from tests.unit.installed.installation import API
from tests.unit.sources.real.tenants import FILES, Tenants, tenants_with

KEY = Key("release")
BESIDE = {"onnx/model.onnx": b"another format"}
# These patterns exclude model.sig too.
ALLOW = ["*.json", "*.safetensors"]
FLAGS = [word for pattern in ALLOW for word in ("--allow", pattern)]


@dataclass
class Published:
    """One version of a model: its `spec.source`, Secret, arguments for `pull`, and cache folder."""

    source: Json
    secret: Mapping[str, str]
    arguments: list[str]
    name: str


Publish = Callable[[str, Mapping[str, bytes]], Published]


@pytest.fixture
def tenants() -> Iterator[Tenants]:
    with tenants_with({}) as tenants:
        yield tenants


@pytest.fixture
def publish(
    request: pytest.FixtureRequest,
    tenants: Tenants,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> Publish:
    installation = tenants.installation
    kind = request.param
    monkeypatch.setenv("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    for name in ("HF_TOKEN", "MODELSCOPE_API_TOKEN", "AWS_SESSION_TOKEN"):
        monkeypatch.delenv(name, raising=False)

    def to_hub(version: str, files: Mapping[str, bytes]) -> Published:
        name = f"acme/{version}"
        commit = hub.add_repository(name, files).commit(files, branch=hub.default_branch)
        arguments = [f"{name}@{commit}", "--hub", kind.lower(), "--endpoint", hub.url]
        source = {kind: {"repository": name, "revision": commit}}
        return Published(source, {"token": "planted"}, arguments, f"models--acme--{version}")

    def to_bucket(version: str, files: Mapping[str, bytes]) -> Published:
        server.publish("together", f"acme/{version}", files)
        source = {kind: {"endpoint": "lake", "bucket": "together", "prefix": f"acme/{version}"}}
        arguments = [f"s3://together/acme/{version}", "--endpoint", server.entry]
        return Published(source, KEYS, arguments, f"models--acme--{version}")

    def to_registry(version: str, files: Mapping[str, bytes]) -> Published:
        reference = server.push(f"team-a/together:{version}", files)
        arguments = [f"oci://{reference}", "--endpoint", server.entry]
        source = {kind: {"reference": reference}}
        return Published(source, server.secret("team-a"), arguments, "models--team-a--together")

    if kind == "s3":
        server = request.getfixturevalue("minio")
        installation.set_settings({S3_ENDPOINTS.name: server.entry})
        for name, value in KEYS.items():
            monkeypatch.setenv(name, value)
        return to_bucket
    if kind == "oci":
        server = request.getfixturevalue("basic_registry")
        installation.set_settings({OCI_REGISTRIES.name: server.entry})
        (tmp_path / "config.json").write_text(server.secret("team-a")[".dockerconfigjson"])
        return to_registry
    hub = installation.hub if kind == "huggingFace" else installation.cluster.add_model_scope()
    hub.add_token("planted", "me")
    installation.set_settings({MODEL_SCOPE_ENDPOINT.name: hub.url})
    return to_hub


def by_name(tenants: Tenants, artifact: str, node: str, name: str) -> tuple[str, dict[str, bytes]]:
    """Mount an artifact in the Hugging Face cache layout; return the commit and files of `name`."""
    pod = tenants.pod(artifact, "team-a", node, layout="HuggingFaceCache")
    files = tenants.installation.files(pod)
    commit = files[f"{name}/refs/main"].decode()
    snapshot = f"{name}/snapshots/{commit}/"
    return commit, {p.removeprefix(snapshot): files[p] for p in files if p.startswith(snapshot)}


def prefetch(tenants: Tenants, artifact: str) -> None:
    nodes = {"nodeSelector": {"matchLabels": {"kubernetes.io/os": "linux"}}}
    specs = {
        "ModelStore": nodes,
        "ModelStoreBinding": {"storeRefs": [{"name": "all"}], "quota": {"bytes": "1Gi"}},
        "ModelPrefetch": {
            "artifactRef": {"name": artifact},
            "bindingRef": {"name": "all"},
            "placement": nodes,
        },
    }
    for kind, spec in specs.items():
        body = new_object(API, kind, "all", "" if kind == "ModelStore" else "team-a")
        tenants.installation.cluster.client.create(body | {"spec": spec})


def read_files(top: Path) -> dict[Path, bytes]:
    return {one.relative_to(top): one.read_bytes() for one in top.rglob("*") if one.is_file()}


def pull(published: Published, medium: Path, capsys: pytest.CaptureFixture[str]) -> Json:
    source, *flags = published.arguments
    assert main(["pull", source, str(medium), "--medium", "-o", "json", *flags, *FLAGS]) == 0
    found: Json = json.loads(capsys.readouterr().out)
    return found


@pytest.mark.parametrize(
    "publish",
    [
        "huggingFace",
        "modelScope",
        pytest.param("s3", marks=pytest.mark.needs("minio")),
        pytest.param("oci", marks=pytest.mark.needs("registry")),
    ],
    indirect=True,
)
def test_a_signed_selection_is_the_same_from_an_import_a_peer_or_an_earlier_version(
    tenants: Tenants, publish: Publish, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    installation = tenants.installation
    newer = FILES | {"config.json": b"{ }\n"}
    installation.set_settings({SIGNATURE_POLICY.name: policy(KEY.signer)})
    first, second = (
        publish(version, files | BESIDE | {"model.sig": KEY.sign(files | BESIDE)})
        for version, files in (("v1", FILES), ("v2", newer))
    )
    digest = pull(first, tmp_path / "medium", capsys)["manifestDigest"]
    cache = str(installation.cluster.nodes[0].cache_root)
    assert main(["import", "--cache-root", cache, str(tmp_path / "medium")]) == 0
    spec = {"allowPatterns": ALLOW}
    tenants.create("first", "team-a", first.source, first.secret, expectedDigest=digest, **spec)
    tenants.create("second", "team-a", second.source, second.secret, **spec)
    assert by_name(tenants, "first", "node-a", first.name)[1] == FILES
    tenants.entry("node-a", digest, "Ready")
    prefetch(tenants, "first")
    assert tenants.entry("node-b", digest, "Ready")["source"] == "Peer"
    assert by_name(tenants, "second", "node-b", second.name)[1] == newer
    assert tenants.everything_said().count("'reason': 'Verified'") >= 2
    cache = str(installation.cluster.nodes[1].cache_root)
    assert main(["export", "--cache-root", cache, str(tmp_path / "exported"), digest]) == 0
    for record in (tmp_path / "medium").glob(".pull-*.json"):  # listings saved by `pull`
        record.unlink()
    assert read_files(tmp_path / "exported") == read_files(tmp_path / "medium")


@pytest.mark.parametrize("publish", ["huggingFace", "modelScope"], indirect=True)
def test_a_prefetch_spreads_an_imported_selection_behind_an_air_gap(
    tenants: Tenants, publish: Publish, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    installation = tenants.installation
    model = publish("v1", FILES | BESIDE)
    pulled = pull(model, tmp_path / "medium", capsys)
    for hub in installation.cluster.hubs:
        hub.faults.add(Status(503))
    cache = str(installation.cluster.nodes[0].cache_root)
    assert main(["import", "--cache-root", cache, str(tmp_path / "medium")]) == 0
    spec = {"allowPatterns": ALLOW, "expectedDigest": pulled["manifestDigest"]}
    tenants.create("pinned", "team-a", model.source, model.secret, **spec)
    installation.resolved("pinned", "team-a")
    assert by_name(tenants, "pinned", "node-a", model.name) == (pulled["revision"], FILES)
    tenants.entry("node-a", pulled["manifestDigest"], "Ready")
    prefetch(tenants, "pinned")
    assert tenants.entry("node-b", pulled["manifestDigest"], "Ready")["source"] == "Peer"
