"""How the Pod webhook completes a model volume, or denies the Pod."""

from typing import Any

import pytest

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.decisions.admission import Denial
from gpustack_delivery.decisions.pods.completing import complete, incomplete_volumes, name_denial

DIGEST = "sha256:" + "12" * 32
NAME_ONLY = {"artifact": "tiny"}
COMPLETE = {"artifact": "tiny", "artifactUID": "u-1", "manifestDigest": DIGEST}
HUB = {"huggingFace": {"repository": "acme/tiny"}}
PRIVATE = {"huggingFace": {"repository": "acme/tiny", "secretRef": {"name": "hub"}}}


def pod(*attributes: Json, **source: Any) -> Json:
    """Return a Pod with an emptyDir, followed by one model volume for each set of attributes."""
    csi = {"driver": "model.csi.gpustack.ai", **source}
    volumes = [
        {"name": f"v{n}", "csi": csi | {"volumeAttributes": a}} for n, a in enumerate(attributes)
    ]
    return {"spec": {"volumes": [{"name": "own", "emptyDir": {}}, *volumes]}}


def artifact(source: Json = HUB, status: str = "True", reason: str = "Resolved") -> ModelArtifact:
    """Return an artifact with a digest, and a Resolved condition with this status and reason."""
    return ModelArtifact.from_wire(
        {
            "metadata": {"name": "tiny", "namespace": "team-a", "uid": "u-1"},
            "spec": {"source": source},
            "status": {
                "resolved": {"manifestDigest": DIGEST, "resolvedTime": "2026-01-01T00:00:00Z"},
                "conditions": [{"type": "Resolved", "status": status, "reason": reason}],
            },
        }
    )


def patched(body: Json, found: ModelArtifact | None = None) -> Any:
    """Return the JSON patch, or the denial, for a Pod's only incomplete model volume."""
    (volume,) = incomplete_volumes(body)
    return complete(volume, found or artifact(), "team-a")


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"spec": {}},
        {"spec": {"volumes": None}},
        pod(),
        pod(COMPLETE),
        pod(COMPLETE | {"artifactUID": "another", "manifestDigest": "another"}),
        pod(COMPLETE | {"artifactUID": "", "manifestDigest": ""}),
        pod({}),
        pod({"artifactName": "tiny"}),
        pod({"artifactUID": "u-1"}),
        pod(NAME_ONLY, driver="another.example.io"),
        {"spec": {"volumes": [{"name": "v", "csi": {"driver": "model.csi.gpustack.ai"}}]}},
    ],
)
def test_other_volumes_are_left_alone(body: Json) -> None:
    assert incomplete_volumes(body) == ()


def test_a_volume_that_names_its_artifact_is_completed() -> None:
    base = "/spec/volumes/1/csi"
    assert patched(pod(NAME_ONLY)) == [
        {"op": "remove", "path": f"{base}/volumeAttributes/artifact"},
        {"op": "add", "path": f"{base}/volumeAttributes/artifactName", "value": "tiny"},
    ]
    assert [volume.index for volume in incomplete_volumes(pod(COMPLETE, NAME_ONLY, NAME_ONLY))] == [
        2,
        3,
    ]


def test_a_given_digest_stays_and_a_given_uid_goes() -> None:
    """The plugin would refuse a UID beside `artifactName`."""
    plain = patched(pod(NAME_ONLY))
    assert patched(pod(NAME_ONLY | {"manifestDigest": DIGEST})) == plain
    removal = {"op": "remove", "path": "/spec/volumes/1/csi/volumeAttributes/artifactUID"}
    assert patched(pod(NAME_ONLY | {"artifactUID": "u-1"})) == [*plain, removal]


def test_an_unknown_attribute_is_denied() -> None:
    """The plugin would refuse it beside `artifactName`."""
    (volume,) = incomplete_volumes(pod(NAME_ONLY | {"layot": "Files"}))
    denial = name_denial(volume)
    assert denial is not None
    assert "did you mean layout?" in denial.message


@pytest.mark.parametrize("given", ["artifactUID", "manifestDigest"])
def test_a_wrong_attribute_is_denied(given: str) -> None:
    denial = patched(pod(NAME_ONLY | {given: "another"}))
    assert isinstance(denial, Denial)
    assert denial.field == f"spec.volumes[1].csi.volumeAttributes.{given}"


def test_the_artifacts_secret_is_added_unless_the_volume_names_one() -> None:
    secret = {
        "op": "add",
        "path": "/spec/volumes/1/csi/nodePublishSecretRef",
        "value": {"name": "hub"},
    }
    assert secret in patched(pod(NAME_ONLY), artifact(PRIVATE))
    named = pod(NAME_ONLY, nodePublishSecretRef={"name": "mine"})
    assert len(patched(named, artifact(PRIVATE))) == 2


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (artifact(status="False", reason="AccessDenied"), "not resolved yet (AccessDenied)"),
        (artifact(status="Unknown", reason=""), "not resolved yet (Resolving)"),
        (artifact({"persistentVolumeClaim": {"claimName": "c"}}), "volume tiny -n team-a"),
        (artifact({"image": {"reference": f"x@{DIGEST}"}}), "volume tiny -n team-a"),
    ],
)
def test_an_artifact_that_cannot_be_mounted_is_refused_in_one_line(
    found: ModelArtifact, expected: str
) -> None:
    denial = patched(pod(NAME_ONLY), found)
    assert isinstance(denial, Denial)
    assert expected in denial.message
    assert "\n" not in denial.message
    assert denial.field == "spec.volumes[1].csi.volumeAttributes.artifact"


def test_a_missing_artifact_is_refused_with_the_namespace_it_was_looked_for_in() -> None:
    (volume,) = incomplete_volumes(pod(NAME_ONLY))
    denial = complete(volume, None, "team-b")
    assert isinstance(denial, Denial)
    assert denial.message.startswith("there is no ModelArtifact tiny in the Pod's namespace team-b")


@pytest.mark.parametrize("name", ["", "team-a/tiny", "../secrets/hub", "Tiny", "tiny\n"])
def test_an_invalid_name_is_never_looked_up(name: str) -> None:
    (volume,) = incomplete_volumes(pod({"artifact": name}))
    denial = name_denial(volume)
    assert denial is not None
    assert "without the namespace" in denial.message
    assert name_denial(incomplete_volumes(pod(NAME_ONLY))[0]) is None


def test_a_name_in_both_forms_is_denied() -> None:
    """The plugin would refuse a volume that has both `artifact` and `artifactName`."""
    (volume,) = incomplete_volumes(pod(NAME_ONLY | {"artifactName": "tiny"}))
    denial = name_denial(volume)
    assert denial is not None
    assert "artifactName replaces artifact" in denial.message
