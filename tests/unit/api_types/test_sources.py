"""How buckets and registries are named in a spec, in a Setting and in a Secret."""

import base64
import json
import re
from collections.abc import Mapping

import pytest

from gpustack_delivery.api_types.sources import RemoteSource, SourceKind
from gpustack_delivery.api_types.sources.credentials import secret_data
from gpustack_delivery.api_types.sources.purposes import SEND_TO, check_purpose
from gpustack_delivery.decisions.admission import default_revision, validate_artifact
from gpustack_delivery.decisions.setting_parsers import endpoints_parser
from gpustack_delivery.errors import RefusedError
from gpustack_delivery.redaction import Token, redact

DIGEST = "sha256:" + "0" * 64
BUCKET = {"endpoint": "lake", "bucket": "models"}


@pytest.mark.parametrize(
    ("kind", "member", "repository", "revision", "name"),
    [
        ("s3", BUCKET, "lake/models", "", "lake/models"),
        ("s3", BUCKET | {"prefix": "/acme/v 1/"}, "lake/models/acme/v 1", "", "acme/v 1"),
        ("oci", {"reference": "r.example:5000/a/b"}, "r.example:5000/a/b", "latest", "a/b"),
        ("oci", {"reference": "r.example/a/b:v1"}, "r.example/a/b", "v1", "a/b"),
        ("oci", {"reference": f"r.example/a/b:v1@{DIGEST}"}, "r.example/a/b", DIGEST, "a/b"),
    ],
)
def test_a_valid_source_is_admitted_unchanged(
    kind: str, member: dict[str, str], repository: str, revision: str, name: str
) -> None:
    spec = {"source": {kind: member}, "ignorePatterns": ["*.md"]}
    assert default_revision(spec) == []
    assert validate_artifact(spec, image_volumes=False) == ()
    source = RemoteSource.from_wire(SourceKind(kind), member)
    assert source.repository == repository
    assert source.revision == revision
    assert source.model_name == name


@pytest.mark.parametrize(
    ("kind", "field", "value"),
    [
        ("s3", "endpoint", "https://s3.example"),
        *(("s3", "bucket", name) for name in ("s3://models", "models/a", "_models", "ab", "a..b")),
        *(("s3", "checksums", url) for url in ("models/a", "s3://models", "s3://models/../a")),
        *(("s3", "prefix", path) for path in ("a/../b", "a//b", "a\n", "a" * 901)),
        *(("oci", "reference", text) for text in ("model", "oci://r/a", "r/A", "r/a:", "r/a@v:1")),
        ("oci", "reference", "r/a/../b"),
    ],
)
def test_an_invalid_source_is_denied_by_field(kind: str, field: str, value: str) -> None:
    spec = {"source": {kind: BUCKET | {field: value}}}
    (denial,) = validate_artifact(spec, image_volumes=False)
    assert denial.field == f"spec.source.{kind}.{field}"


def test_the_s3_endpoints_setting_is_normalized() -> None:
    """Entries may be on separate lines, and one without a name is named after its host."""
    text = "a=https://S3.example/  region=eu\n http://minio:9000,\n"
    normal = "a=https://s3.example region=eu, minio:9000=http://minio:9000"
    assert (
        endpoints_parser(SourceKind.S3)(text) == normal == endpoints_parser(SourceKind.S3)(normal)
    )


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("s3.example", "absolute http or https URL"),
        ("https://key:secret@s3.example", "credentials"),
        ("https://s3.example/bucket", "without a path"),
        ("a=https://a.example, a=https://b.example", "number 2 has the name of an earlier one"),
        ("https://a.example https://b.example", "only by region= and addressing="),
        ("https://a.example addressing=secret", "does not match path|virtual"),
    ],
)
def test_an_invalid_setting_is_explained_but_not_quoted(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=re.escape(why)) as caught:
        endpoints_parser(SourceKind.S3)(text)
    assert "secret" not in str(caught.value)


def docker(auths: object) -> dict[str, str]:
    return {".dockerconfigjson": json.dumps({"auths": auths})}


def user(name: str) -> dict[str, str]:
    return {"username": name, "password": "p"}


@pytest.mark.parametrize(
    ("kind", "repository", "secret", "parts"),
    [
        ("s3", "", {"accesskey": "id\n", "secretkey": " key"}, ["id", "key", ""]),
        ("s3", "", {"AWS_ACCESS_KEY_ID": "id", "secretkey": "key"}, None),
        ("s3", "", {"AccessKey": "i\nd", "SecretKey": "key"}, None),
        ("oci", "r/a", user("u"), ["u", "p"]),
        ("oci", "r/a", {"username": "\ufeffu\r\n", "password": "\ufeffp\r\n"}, ["u", "p"]),
        ("oci", "r/a", {".dockerconfigjson": '\ufeff{"auths":{"r":{"auth":"dTpw"}}}'}, ["u", "p"]),
        ("oci", "docker.io/a", docker({"https://index.docker.io/v1/": user("u")}), ["u", "p"]),
        (
            "oci",
            "r/a/b",
            docker({"r": user("all"), "r/a": user("a"), "r/b": user("b")}),
            ["a", "p"],
        ),
        ("oci", "eu.r.example/a", docker({"*.r.example": {"auth": "dTpwOnE="}}), ["u", "p:q"]),
        ("oci", "r/ab", docker({"r/a": user("u"), "other": user("u")}), None),
        ("oci", "r/a", docker({"r": {"auth": "?"}}), None),
        ("oci", "r/a", {".dockerconfigjson": "[]"}, None),
    ],
)
def test_a_secret_gives_only_the_credential_for_its_source(
    kind: str, repository: str, secret: Mapping[str, str], parts: list[str] | None
) -> None:
    data = {key: base64.b64encode(text.encode()).decode() for key, text in secret.items()}
    token = RemoteSource(SourceKind(kind), repository).credential(secret_data({"data": data}))
    assert (token and [part.reveal() for part in token.parts()]) == parts


def test_each_part_of_a_credential_and_its_signature_are_redacted() -> None:
    secret = {"AWS_ACCESS_KEY_ID": "canary-id", "AWS_SECRET_ACCESS_KEY": "canary-key"}
    token = RemoteSource(SourceKind.S3, "").credential(secret)
    assert "canary" not in redact(f"{token} canary-key, canary-id, Signature=canary1")


@pytest.mark.parametrize(
    "text", ["HF_TOKEN=hf_a\r\n", 'export HF_TOKEN="hf_a"\n', "Bearer hf_a", "hf_a\n"]
)
def test_a_token_is_stripped_of_a_pasted_prefix(text: str) -> None:
    """`HF_TOKEN=` or `Bearer`, as pasted from an env file or a header, is removed from a token."""
    token = RemoteSource(SourceKind.HUGGING_FACE, "a/b").credential({"token": text})
    assert token is not None
    assert token.reveal() == "hf_a"


@pytest.mark.parametrize("send_to", ["", "modelScope"])
def test_a_secret_whose_annotation_does_not_name_the_hub_is_refused(send_to: str) -> None:
    """A token is not sent to Hugging Face if its Secret's send-to annotation is empty or differs.

    Without that annotation, it is sent.
    """
    source = RemoteSource(SourceKind.HUGGING_FACE, "org/name")
    check_purpose({"metadata": {"name": "s"}}, source, Token("t"), lambda: "")
    secret = {"metadata": {"name": "s", "annotations": {SEND_TO: send_to}}}
    with pytest.raises(RefusedError, match="was not sent"):
        check_purpose(secret, source, Token("t"), lambda: "")
