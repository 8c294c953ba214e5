"""Delivery from MinIO on a real cluster: a signed model, and login with a ServiceAccount token."""

import hashlib
import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION, Json
from gpustack_delivery.decisions.settings import S3_ENDPOINTS, SIGNATURE_POLICY
from tests import servers
from tests.cluster.cluster import Cluster
from tests.cluster.pods import hashes, named_pod, pod
from tests.cluster.waiting import eventually
from tests.repository.tree import ROOT
from tests.signing import Key, policy

pytestmark = pytest.mark.needs("minio", "model-signing")

NODES = ("node-1", "node-2")
FILES = {"config.json": b"{}\n", "model.safetensors": hashlib.shake_128().digest(32 << 20)}
KEY = Key("release")


@pytest.fixture
def bucket(cluster: Cluster, tmp_path: Path) -> Iterator[dict[str, str]]:
    """Run MinIO with a model in the control plane's network; give that model's `source.s3`."""
    with ExitStack() as stack:

        def start() -> str:
            minio = stack.enter_context(servers.minio(tmp_path, cluster.config.server))
            minio.publish("models", "acme/ranker", FILES)
            signature = KEY.model_signing(tmp_path, FILES, None)
            minio.upload("models", "acme/ranker", {"model.sig": signature})
            return minio.entry

        cluster.set_setting(S3_ENDPOINTS.name, cluster.in_control_plane(start))
        stack.callback(cluster.set_setting, S3_ENDPOINTS.name, "")
        yield {"endpoint": "lake", "bucket": "models", "prefix": "acme/ranker"}


@pytest.fixture
def namespace(cluster: Cluster) -> Iterator[str]:
    """Provide a namespace that accepts only models signed with `KEY`."""
    name = cluster.namespace("bucket")
    cluster.set_setting(SIGNATURE_POLICY.name, policy(KEY.signer, namespaces=[name]))
    yield name
    cluster.set_setting(SIGNATURE_POLICY.name, "")


def test_the_bucket_sends_a_signed_model_once(
    cluster: Cluster, bucket: dict[str, str], namespace: str
) -> None:
    metadata = {"name": "ranker", "namespace": namespace}
    secret = {"apiVersion": "v1", "kind": "Secret", "stringData": servers.KEYS}
    spec = {"source": {"s3": {**bucket, "secretRef": {"name": "ranker"}}}}
    kind = {"apiVersion": f"{GROUP}/{STORED_VERSION}", "kind": "ModelArtifact"}
    cluster.apply({**secret, "metadata": metadata}, {**kind, "metadata": metadata, "spec": spec})

    def status() -> Json:
        return cluster.get(f"modelartifacts.{GROUP}", "ranker", namespace).get("status") or {}

    def is_signed() -> bool:
        holding = {one["type"] for one in status().get("conditions", ()) if one["status"] == "True"}
        return {"Resolved", "Signed"} <= holding

    eventually(is_signed, "it resolves as signed", instead=lambda: str(status()))
    assert "signed by release" in cluster.kubectl("get", "mart", "-n", namespace)
    artifact = cluster.get(f"modelartifacts.{GROUP}", "ranker", namespace)
    before = sum(cluster.received(node)["hub"] for node in NODES)
    pods = [pod(node, artifact, node, "sha256sum /model/model.safetensors") for node in NODES]
    for each in pods:
        each["spec"]["volumes"][0]["csi"]["nodePublishSecretRef"] = {"name": "ranker"}
    cluster.apply(*pods)
    for node in NODES:
        wanted = hashlib.sha256(FILES["model.safetensors"]).hexdigest()
        assert hashes(cluster, node, namespace) == [wanted]
    sent = sum(cluster.received(node)["hub"] for node in NODES) - before
    assert 1 <= sent / sum(map(len, FILES.values())) <= 1.05


def test_a_service_account_needs_no_stored_key(cluster: Cluster, tmp_path: Path) -> None:
    """The manual's ServiceAccount logs in to an S3 bucket with its token, and a Pod gets the model.

    Access fails for an account that the bucket does not trust, or without the manual's Role.
    """
    own, other, ungranted = (cluster.namespace(name) for name in ("own", "other", "ungranted"))
    jwks = cluster.kubectl("get", "--raw", "/openid/v1/jwks")
    page = (ROOT / "docs/short-lived-logins.md").read_text()
    (objects,) = re.findall(
        r"```yaml\n(apiVersion: v1\nkind: ServiceAccount.*?)```", page, re.DOTALL
    )
    source = {"endpoint": "lake", "bucket": "models", "secretRef": {"name": "lake-role"}}

    def says(namespace: str, words: str) -> None:
        def conditions() -> str:
            status = cluster.get(f"modelartifacts.{GROUP}", "model", namespace).get("status") or {}
            return " ".join(
                f"{one['reason']}: {one.get('message')}" for one in status.get("conditions", ())
            )

        eventually(lambda: words in conditions(), f"{namespace} says {words}", instead=conditions)

    with ExitStack() as stack:

        def start() -> tuple[servers.S3Server, str]:
            subject = f"system:serviceaccount:{own}:models"
            running = servers.minio_with_role(tmp_path, cluster.config.server, jwks, subject)
            minio, role = stack.enter_context(running)
            minio.publish("models", "", FILES)
            return minio, role

        minio, role = cluster.in_control_plane(start)
        cluster.set_setting(
            S3_ENDPOINTS.name, f"{minio.entry} sts={minio.url} audience={servers.AUDIENCE}"
        )
        stack.callback(cluster.set_setting, S3_ENDPOINTS.name, "")
        for namespace in (own, other, ungranted):
            text = re.sub(r"arn:aws:\S+", role, objects.replace("team-a", namespace))
            cluster.apply(*[*yaml.safe_load_all(text)][: 2 if namespace == ungranted else None])
            kind = {"apiVersion": f"{GROUP}/{STORED_VERSION}", "kind": "ModelArtifact"}
            metadata = {"name": "model", "namespace": namespace}
            cluster.apply({**kind, "metadata": metadata, "spec": {"source": {"s3": source}}})
        reader = named_pod("reader", own, "model", NODES[0], "sha256sum /model/model.safetensors")
        reader["spec"]["volumes"][0]["csi"]["nodePublishSecretRef"] = {"name": "lake-role"}
        says(own, "Healthy")
        cluster.apply(reader)
        wanted = hashlib.sha256(FILES["model.safetensors"]).hexdigest()
        assert hashes(cluster, "reader", own) == [wanted]
        says(other, "cannot be read with this key, HTTP 403")
        says(ungranted, "no Role in this namespace pairs it")
