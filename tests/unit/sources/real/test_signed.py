"""Verifies signatures made by the real model-signing and cosign, in a real bucket and registry."""

import hashlib
import json
from pathlib import Path

import pytest

from gpustack_delivery.api_types.patterns import FileSelection, Patterns
from gpustack_delivery.api_types.sources.registries import LOGIN
from gpustack_delivery.decisions.settings import S3_ENDPOINTS, SIGNATURE_POLICY
from gpustack_delivery.errors import SourceError
from gpustack_delivery.net.http import Http
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.redaction import Token
from gpustack_delivery.signatures.policy import parse_policy
from gpustack_delivery.sources.oci import Registries
from gpustack_delivery.worker.signatures import ListedRevision, SignatureCheck
from tests.servers import KEYS, Registry, S3Server
from tests.signing import Key, cosign, policy
from tests.unit.installed.installation import API
from tests.unit.origin import Origin, ReceivedRequest, ResponseWriter
from tests.unit.sources.real.tenants import FILES, tenants_with

KEY = Key("release")


def signer_of(
    hub: SourceClient, repository: str, revision: str, token: Token | None, text: str
) -> str:
    commit = hub.resolve(repository, revision, token)
    files = hub.list_tree(repository, commit, token, FileSelection())
    listed = ListedRevision(hub, repository, commit, token, files, Patterns())
    return SignatureCheck(parse_policy(text).signers, 0).signers_of(listed)[0].split()[0]


@pytest.mark.needs("minio", "model-signing")
def test_a_signed_model_mounts_until_its_key_is_withdrawn(minio: S3Server, tmp_path: Path) -> None:
    minio.publish("signed", "ranker", FILES)
    settings = {S3_ENDPOINTS.name: minio.entry, SIGNATURE_POLICY.name: policy(KEY.signer)}
    with tenants_with(settings) as tenants:
        installation = tenants.installation
        client = tenants.installation.cluster.client
        source = {"s3": {"endpoint": "lake", "bucket": "signed", "prefix": "ranker"}}
        tenants.create("ranker", "team-a", source, KEYS)
        assert "there is no model.sig" in tenants.unresolved("ranker", "team-a")
        signature = {"model.sig": KEY.model_signing(tmp_path, FILES, None)}
        minio.upload("signed", "ranker", signature)
        tenants.replace_secret("ranker", "team-a", {"retry": "now"})
        installation.resolved("ranker", "team-a")
        first = tenants.pod("ranker", "team-a", "node-a")
        assert installation.files(first) == FILES
        status = client.get(API, "ModelArtifact", "ranker", namespace="team-a")["status"]
        assert status["conditions"][2]["message"].startswith("release (")

        installation.set_settings({SIGNATURE_POLICY.name: policy()})
        assert tenants.unresolved("ranker", "team-a").startswith("NotSigned")
        tenants.pod("ranker", "team-a", "node-b")
        installation.until(lambda: "PermissionDenied" in tenants.everything_said(), "refusal", 20)
        assert installation.files(first) == FILES


@pytest.mark.needs("registry", "cosign")
def test_a_cosign_signature_counts_only_for_its_own_manifest(
    basic_registry: Registry, http: Http, tmp_path: Path
) -> None:
    files = {"config.json": b"{}\n"}
    reference = basic_registry.push("team-a/signed:v1", files | {"model.sig": KEY.sign(files)})
    basic_registry.push("team-a/signed:v2", files)
    text = policy(cosign(tmp_path, reference))
    repository = reference.removesuffix(":v1")
    hub = Registries(basic_registry.entry, http)
    token = LOGIN.read(basic_registry.secret("team-a"), repository)
    assert signer_of(hub, repository, "v1", token, text) == "cosign"
    assert signer_of(hub, repository, "v1", token, policy(KEY.signer)) == "release"
    with pytest.raises(SourceError, match="there is no"):
        signer_of(hub, repository, "v2", token, text)
    copied = list(hub.signatures(repository, hub.resolve(repository, "v1", token), token))
    basic_registry.push("team-a/signed:v3", files | {"model.sig": copied[0]})
    with pytest.raises(SourceError, match="of another artifact"):
        signer_of(hub, repository, "v3", token, text)


def test_the_referrers_api_is_read(http: Http) -> None:
    """Signatures are found through the OCI referrers API, skipping a deleted entry and an SBOM.

    The server is a fake, because Debian's registry lacks this API.
    """
    answers: dict[str, bytes] = {}

    def stored(kind: str, content: object, media_type: str = "") -> dict[str, str]:
        body = json.dumps(content).encode()
        digest = f"sha256:{hashlib.sha256(body).hexdigest()}"
        answers[f"/v2/acme/model/{kind}/{digest}"] = body
        return {"digest": digest, "mediaType": media_type}

    def answer(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        found = answers.get(seen.target)
        unknown = b'{"errors": [{"code": "MANIFEST_UNKNOWN"}]}'
        if found:
            wire.respond(200, found)
        else:
            wire.respond(404, unknown)

    commit = "sha256:" + "0" * 64
    sbom = stored("blobs", "sbom", "application/spdx+json")
    bundle = stored("blobs", "bundle", "application/vnd.dev.sigstore.bundle.v0.3+json")
    referrers = [stored("manifests", {"layers": [layer]}) for layer in (sbom, bundle)]
    index = {"manifests": [{"digest": commit}, *referrers]}
    answers[f"/v2/acme/model/referrers/{commit}"] = json.dumps(index).encode()
    with Origin(answer) as server:
        hub = Registries(f"registry.test={server.url}", http)
        assert list(hub.signatures("registry.test/acme/model", commit, None)) == [b'"bundle"']
