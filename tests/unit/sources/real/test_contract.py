"""What every kind of source must do, from a private model to Pods on two nodes."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import pytest

from emulator.contracts import Json
from emulator.hubs import HuggingFaceHub, ModelScopeHub
from gpustack_delivery.api_types.sources import SourceKind
from gpustack_delivery.decisions.settings import ENDPOINTS
from tests.azurite import ACCOUNT
from tests.servers import KEYS, PASSWORD
from tests.unit.installed.installation import API
from tests.unit.sources.real.tenants import FILES, WEIGHTS, tenants_with


@dataclass
class Server:
    """A running hub, bucket or registry, with its Setting's value and a right and a wrong Secret.

    `publish` uploads a private model, and returns its member of `spec.source`. `shares_files` is
    whether the server shows that two uploads have the same content, so that a node keeps one copy.
    """

    kind: SourceKind
    setting: str
    publish: Callable[[str, Mapping[str, bytes]], Json]
    secret: Mapping[str, str]
    wrong_secret: Mapping[str, str]
    send_to: str = ""
    shares_files: bool = True


def model_hub(kind: SourceKind, request: pytest.FixtureRequest) -> Server:
    hub = HuggingFaceHub() if kind is SourceKind.HUGGING_FACE else ModelScopeHub()
    request.addfinalizer(hub.start().stop)
    hub.add_token(PASSWORD, "a")

    def publish(name: str, files: Mapping[str, bytes]) -> Json:
        hub.add_repository(f"team-a/{name}", dict(files), private=True, readers=["a"])
        return {"repository": f"team-a/{name}"}

    return Server(kind, hub.url, publish, {"token": PASSWORD}, {"token": "wrong"})


def bucket(name: str, request: pytest.FixtureRequest) -> Server:
    server = request.getfixturevalue(name)

    def publish(prefix: str, files: Mapping[str, bytes]) -> Json:
        server.publish("contract", prefix, files)
        return {"endpoint": "lake", "bucket": "contract", "prefix": prefix}

    return Server(
        SourceKind.S3, server.entry, publish, KEYS, KEYS | {"AWS_SECRET_ACCESS_KEY": "no"}
    )


def container(name: str, request: pytest.FixtureRequest) -> Server:
    server = request.getfixturevalue(name)

    def publish(prefix: str, files: Mapping[str, bytes]) -> Json:
        server.publish("contract", prefix, files)
        return {"account": ACCOUNT, "container": "contract", "prefix": prefix}

    secrets = server.secret("contract"), server.secret("another")
    return Server(
        SourceKind.AZURE_BLOB, server.entry, publish, *secrets, ACCOUNT, shares_files=False
    )


def registry(name: str, request: pytest.FixtureRequest) -> Server:
    server = request.getfixturevalue(name)

    def publish(tag: str, files: Mapping[str, bytes]) -> Json:
        return {"reference": server.push(f"team-a/contract-{tag}:{tag}", files)}

    secrets = server.secret("team-a"), server.secret("team-a", "wrong")
    return Server(SourceKind.OCI, server.entry, publish, *secrets)


SERVERS = {
    SourceKind.HUGGING_FACE: [pytest.param(model_hub, SourceKind.HUGGING_FACE, id="huggingface")],
    SourceKind.MODEL_SCOPE: [pytest.param(model_hub, SourceKind.MODEL_SCOPE, id="modelscope")],
    SourceKind.S3: [
        pytest.param(bucket, name, id=name, marks=pytest.mark.needs(name))
        for name in ("minio", "rclone")
    ],
    SourceKind.OCI: [
        pytest.param(
            registry, "registry", id="bearer", marks=pytest.mark.needs("registry", "minio")
        ),
        pytest.param(registry, "basic_registry", id="basic", marks=pytest.mark.needs("registry")),
    ],
    SourceKind.AZURE_BLOB: [
        pytest.param(container, "azurite", id="azurite", marks=pytest.mark.needs("azurite"))
    ],
}


@pytest.mark.parametrize(("start", "name"), [one for kind in SourceKind for one in SERVERS[kind]])
def test_a_private_model_reaches_its_namespace_alone(
    start: Callable[[str, pytest.FixtureRequest], Server],
    name: str,
    request: pytest.FixtureRequest,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The model resolves, mounts, comes from a peer, shares files, and is then revoked."""
    caplog.set_level(logging.INFO)
    server = start(name, request)
    first = {server.kind.value: server.publish("v1", FILES | {"notes.md": b"left out"})}
    changed = FILES | {"config.json": b"{ }\n"}
    second = {server.kind.value: server.publish("v2", changed)}
    with tenants_with({ENDPOINTS[server.kind].name: server.setting}) as tenants:
        installation = tenants.installation
        create = partial(tenants.create, send_to=server.send_to)
        create("v1", "team-a", first, server.secret, ignorePatterns=["*.md", ".git*"])
        create("v2", "team-a", second, server.secret, ignorePatterns=[".git*"])
        create("v1", "team-b", first, server.wrong_secret)
        digest = installation.resolved("v1", "team-a")
        assert tenants.unresolved("v1", "team-b").startswith("AccessDenied: ")

        for node, source in (("node-a", "Hub"), ("node-b", "Peer")):
            assert installation.files(tenants.pod("v1", "team-a", node)) == FILES
            assert tenants.entry(node, digest, "Ready")["source"] == source

        installation.resolved("v2", "team-a")
        assert installation.files(tenants.pod("v2", "team-a", "node-a")) == changed
        entry = tenants.entry("node-a", installation.resolved("v2", "team-a"), "Ready")
        store = installation.cluster.client.get(API, "NodeModelStore", "node-a")
        assert entry["sizeBytes"] > len(WEIGHTS)
        is_shared = store["status"]["capacity"]["storedBytes"] < 2 * len(WEIGHTS)
        assert is_shared == server.shares_files

        tenants.replace_secret("v1", "team-a", server.wrong_secret)
        assert tenants.unresolved("v1", "team-a").startswith("AccessDenied: ")
        said = tenants.everything_said() + caplog.text
        assert not [word for word in (PASSWORD, "Signature=", "sig=", "eyJ") if word in said]
