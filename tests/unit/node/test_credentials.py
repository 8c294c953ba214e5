"""A node sends a source only the credential that the artifact uses, whatever a volume names."""

import json
from dataclasses import replace

import pytest

from gpustack_delivery.api_types.artifact import Resolved
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS
from gpustack_delivery.api_types.sources import RemoteSource, SourceKind
from gpustack_delivery.api_types.sources.purposes import credential_checksum
from gpustack_delivery.decisions.authorization import MountPermit
from gpustack_delivery.decisions.node.credentials import mount_credential
from gpustack_delivery.errors import NotReadyError
from gpustack_delivery.redaction import Token
from spec_tests.waiting import eventually
from tests.unit.node.harness import NodeHarness

OWN = {"secretRef": {"name": "own"}}
HUB = RemoteSource.from_wire(SourceKind.HUGGING_FACE, {"repository": "org/name", **OWN})
BUCKET = RemoteSource.from_wire(SourceKind("s3"), {"endpoint": "x", "bucket": "models", **OWN})
REGISTRY = RemoteSource.from_wire(SourceKind("oci"), {"reference": "x/model", **OWN})


def login(password: str) -> dict[str, str]:
    return {".dockercfg": json.dumps({"x": {"username": "u", "password": password}})}


@pytest.mark.parametrize(
    ("source", "own", "other"),
    [
        (HUB, {"token": "hf_own"}, {"token": "hf_withdrawn"}),
        (HUB, {"token": "ms-allowed-by-send-to"}, {"token": "ms-other"}),
        (BUCKET, {"accesskey": "a", "secretkey": "s"}, {"token": "of-a-database"}),
        (REGISTRY, login("own"), {"username": "app", "password": "of-a-database"}),
    ],
)
def test_only_the_artifacts_own_credential_is_sent(source, own, other):
    token = source.credential(own)
    checksum = credential_checksum("team", source, token)
    permit = MountPermit(
        "uid", source, Patterns(), Resolved(), "team", credential_checksum=checksum
    )
    assert mount_credential(permit, own) == token
    assert mount_credential(permit, {}) is None
    with pytest.raises(NotReadyError, match="must name the Secret of the artifact's secretRef"):
        mount_credential(permit, other)
    public = replace(permit, source=replace(source, secret_name=""), credential_checksum="")
    assert mount_credential(public, other) is None


def test_without_a_checksum_the_other_hubs_token_is_still_not_sent():
    permit = MountPermit("uid", HUB, Patterns(), Resolved(), "team")
    assert mount_credential(permit, {"token": "any"}) == Token("any")
    with pytest.raises(NotReadyError):
        mount_credential(permit, {"token": "ms-token"})


def test_an_artifact_without_a_secret_is_downloaded_without_the_volumes(node: NodeHarness):
    digest = node.add_artifact()
    node.start()
    node.mount(digest, token="of-a-database")
    assert [token for _, _, token in node.hub.listed] == [None]


def test_a_token_that_was_saved_with_a_byte_order_mark_is_sent_without_it(node: NodeHarness):
    digest = node.add_artifact(secret="own")
    node.start()
    node.mount(digest, token="\ufeffhf_own\r\n")
    assert [token for _, _, token in node.hub.listed] == [Token("hf_own")]


def test_a_rotated_secret_is_sent_once_the_worker_has_read_it(node: NodeHarness):
    def record(token: str) -> None:
        body = node.kube.stored(MODEL_ARTIFACTS, "qwen", "team-a")
        body["status"]["credentialChecksum"] = credential_checksum("team-a", HUB, Token(token))
        node.kube.put(MODEL_ARTIFACTS, body)

    digest = node.add_artifact(secret="own")
    record("first")
    node.start()
    eventually(lambda: "Secret was not sent" in node.publish(digest, token="second")[1])
    assert node.hub.listed == []
    record("second")
    node.mount(digest, token="second")
    assert [token for _, _, token in node.hub.listed] == [Token("second")]
