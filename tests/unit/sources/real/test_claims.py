"""A namespace cannot get a cached private model by publishing its hashes without its bytes."""

import hashlib
import json
from collections.abc import Iterator

import pytest

from emulator.contracts import Json
from gpustack_delivery.decisions.settings import OCI_REGISTRIES, S3_ENDPOINTS
from spec_tests.targets.loopback import free_port
from tests.servers import KEYS, S3Server, sums
from tests.unit.installed.installation import API
from tests.unit.origin import Origin, ReceivedRequest, ResponseWriter
from tests.unit.sources.real.tenants import WEIGHTS, Tenants, tenants_with

pytestmark = pytest.mark.needs("minio")

LOGIN = {".dockercfg": json.dumps({"*": {"username": "team-b", "password": "dummy"}})}
PRIVATE = {"model.safetensors": WEIGHTS}
# Only the last bit differs, so nearly every sampled range matches, as in a fine-tuned model.
NEARLY = {"model.safetensors": WEIGHTS[:-1] + bytes([WEIGHTS[-1] ^ 1])}


def s3(bucket: str, prefix: str) -> Json:
    return {"s3": {"endpoint": "lake", "bucket": bucket, "prefix": prefix}}


@pytest.fixture(scope="module")
def tenants(minio: S3Server) -> Iterator[Tenants]:
    """Yield tenants whose node-a has team-a's private model, from a hub and from a bucket."""
    minio.publish("shared", "team-a", PRIVATE)
    with tenants_with({S3_ENDPOINTS.name: minio.entry}) as made:
        hub = made.installation.hub
        hub.add_repository("acme/private", PRIVATE, private=True, readers=["a"])
        hub.add_token("hf_a", "a")
        at_hub = {"huggingFace": {"repository": "acme/private"}}
        made.create("hub", "team-a", at_hub, {"token": "hf_a"}, allowPatterns=["model.*"])
        made.create("bucket", "team-a", s3("shared", "team-a"), KEYS)
        for name in ("hub", "bucket"):
            made.installation.resolved(name, "team-a")
            assert made.installation.files(made.pod(name, "team-a", "node-a")) == PRIVATE
        yield made


def gets_nothing(tenants: Tenants, name: str) -> str:
    """Check that team-b's artifact gets IntegrityMismatch on both nodes; return the message."""
    digest = tenants.installation.resolved(name, "team-b")
    for node in ("node-a", "node-b"):
        tenants.pod(name, "team-b", node)
        entry = tenants.entry(node, digest, "Failed")
        assert entry["reason"] == "IntegrityMismatch"
    return str(entry["message"])


@pytest.mark.parametrize(("bucket", "prefix"), [("team-b", "team-a"), ("shared", "team-b")])
def test_a_copied_checksum_file_gives_no_access_to_cached_files(
    tenants: Tenants, minio: S3Server, bucket: str, prefix: str
) -> None:
    minio.upload(bucket, prefix, NEARLY | {"SHA256SUMS": sums(PRIVATE)})
    tenants.create(bucket, "team-b", s3(bucket, prefix), KEYS)
    assert "overwritten, or that file is wrong" in gets_nothing(tenants, bucket)


def test_a_checksum_file_outside_the_prefix_gives_no_access(
    tenants: Tenants, minio: S3Server
) -> None:
    minio.upload("shared", "team-b-sums", {"copy": sums(PRIVATE)})
    source = s3("shared", "team-a")
    source["s3"]["checksums"] = "s3://shared/team-b-sums/copy"
    tenants.create("elsewhere", "team-b", source, minio.session("shared", "team-b-sums/*"))
    assert "the object 'model.safetensors' does not" in tenants.unresolved("elsewhere", "team-b")


def test_a_key_that_can_list_but_not_read_does_not_resolve(
    tenants: Tenants, minio: S3Server
) -> None:
    lister = minio.session("shared", "team-a/SHA256SUMS")
    tenants.create("lister", "team-b", s3("shared", "team-a"), lister)
    said = tenants.unresolved("lister", "team-b")
    assert said.startswith("AccessDenied: asking ")
    assert "the object 'model.safetensors' does not exist or cannot be read" in said
    tenants.replace_secret("lister", "team-b", minio.session("shared", "team-a/*"))
    resolved = tenants.installation.resolved
    assert resolved("lister", "team-b") == resolved("bucket", "team-a")


def test_an_expected_digest_does_not_resolve_an_artifact_whose_server_is_down(
    tenants: Tenants,
) -> None:
    installation = tenants.installation
    known = installation.cluster.client.get(API, "NodeModelStore", "node-a")["spec"]["hub"]
    down = f"{known['s3Endpoints']}, down=http://127.0.0.1:{free_port()}"
    installation.set_settings({S3_ENDPOINTS.name: down})
    source = {"s3": {"endpoint": "down", "bucket": "any"}}
    digest = installation.resolved("bucket", "team-a")
    tenants.create("down", "team-b", source, KEYS, expectedDigest=digest)
    until = installation.clock.now() + 130
    installation.until(lambda: "refused" in tenants.unresolved("down", "team-b"), "no answer")
    while installation.clock.now() < until:
        installation.cluster.settle()
        assert tenants.unresolved("down", "team-b").startswith("SourceUnavailable: ")


def test_a_registry_gets_no_cached_file_by_claiming_its_hash(tenants: Tenants) -> None:
    title = {"org.opencontainers.image.title": "model.safetensors"}
    digest = f"sha256:{hashlib.sha256(WEIGHTS).hexdigest()}"
    layer = {"mediaType": "x", "size": len(WEIGHTS), "digest": digest, "annotations": title}

    def answer(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if "/manifests/" in seen.target:
            wire.respond(200, json.dumps({"layers": [layer]}).encode())
        elif "range" in seen.headers:
            wire.respond_range(seen, NEARLY["model.safetensors"])
        else:
            wire.respond(200)

    with Origin(answer) as registry:
        tenants.installation.set_settings({OCI_REGISTRIES.name: f"own={registry.url}"})
        tenants.create("own", "team-b", {"oci": {"reference": "own/b"}}, LOGIN)
        gets_nothing(tenants, "own")


def test_the_same_checksums_over_replaced_objects_are_another_tree(
    tenants: Tenants, minio: S3Server
) -> None:
    # This test uses its own prefix, since the other tests share the module's model.
    installation = tenants.installation
    place = s3("shared", "handed-over")
    minio.publish("shared", "handed-over", PRIVATE)
    tenants.create("owner", "team-a", place, KEYS)
    installation.resolved("owner", "team-a")
    assert installation.files(tenants.pod("owner", "team-a", "node-a")) == PRIVATE
    minio.upload("shared", "handed-over", NEARLY)
    tenants.create("heir", "team-b", place, KEYS)
    gets_nothing(tenants, "heir")
    tenants.replace_secret("owner", "team-a", {"note": "changed"})

    def status() -> str:
        client = installation.cluster.client
        return str(client.get(API, "ModelArtifact", "owner", namespace="team-a")["status"])

    installation.until(lambda: "SourceChanged" in status(), "the owner is told", 20)
    assert "create another ModelArtifact" in status()
    # node-b has no copy, and the bucket no longer has these bytes.
    assert installation.files(tenants.pod("owner", "team-a", "node-b")) == PRIVATE
