"""Mount authorization: any single violation is refused, and a valid request is granted."""

from dataclasses import replace
from pathlib import PurePosixPath

import pytest

from gpustack_delivery.api_types.artifact import (
    ArtifactSource,
    ArtifactSpec,
    ArtifactStatus,
    ClaimSource,
    DigestSource,
    ImageSource,
    ModelArtifact,
    Resolved,
)
from gpustack_delivery.api_types.conditions import Condition
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.api_types.sources import RemoteSource, SourceKind
from gpustack_delivery.decisions.authorization import (
    AccessType,
    KubeletDirectory,
    MountRequest,
    authorize,
    check_required_fields,
    is_about_artifact,
    is_under,
)
from gpustack_delivery.errors import MalformedError, RefusedError

DIGEST = "sha256:" + "ab" * 32
TARGET = "/var/lib/kubelet/pods/u1/volumes/kubernetes.io~csi/v/mount"
KUBELET = KubeletDirectory(PurePosixPath("/var/lib/kubelet"), PurePosixPath("/var/lib/kubelet"))
HUB = RemoteSource(SourceKind.HUGGING_FACE, "org/name", "main")

REQUEST = MountRequest(
    volume_id="csi-1",
    target=TARGET,
    resolved_target=TARGET,
    access=AccessType.MOUNT,
    ephemeral=True,
    pod_namespace="team-a",
    artifact="qwen",
    artifact_uid="uid-1",
    manifest_digest=DIGEST,
)


def artifact(
    *,
    uid: str = "uid-1",
    source: ArtifactSource | None = HUB,
    digest: str = DIGEST,
    status: str = "True",
    resolved: bool = True,
) -> ModelArtifact:
    """Return a resolved artifact, with the given changes."""
    facts = None
    if resolved:
        facts = Resolved(0.0, digest, DigestSource.HUB, "c" * 40)
    return ModelArtifact(
        Metadata("qwen", "team-a", uid),
        ArtifactSpec(source, Patterns(allow=("*.json",))),
        ArtifactStatus(resolved=facts, conditions=(Condition("Resolved", status, "x"),)),
    )


def test_a_request_that_keeps_every_rule_is_granted() -> None:
    """A valid mount request is granted with the artifact's digest, source, patterns and commit."""
    grant = authorize(REQUEST, KUBELET, artifact())
    assert grant.digest == DIGEST
    assert grant.artifact_uid == "uid-1"
    assert grant.source == HUB
    assert grant.patterns == Patterns(allow=("*.json",))
    assert grant.resolved.revision == "c" * 40


@pytest.mark.parametrize(
    ("change", "missing"),
    [
        ({"volume_id": ""}, "volume id"),
        ({"target": ""}, "target path"),
        ({"target": "/" + "é" * 128}, "longer than"),
        ({"target": "/a" * 2048}, "longer than"),
        ({"access": AccessType.NO_CAPABILITY}, "volume capability"),
    ],
)
def test_a_request_without_a_required_csi_field_is_malformed(
    change: dict[str, object], missing: str
) -> None:
    with pytest.raises(MalformedError, match=missing):
        check_required_fields(replace(REQUEST, **change))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("change", "rule"),
    [
        ({"ephemeral": False}, "inline ephemeral"),
        ({"access": AccessType.BLOCK}, "mount capability"),
        ({"access": AccessType.UNSET}, "mount capability"),
        ({"attribute_problem": "two names"}, "attributes are invalid: two names"),
        ({"layout": "Flat"}, "must be Files or HuggingFaceCache, or be left out: 'Flat'"),
        ({"target": "/etc"}, "kubelet directory"),
        (
            {"target": "/var/snap/kubelet/pods/1/volumes/kubernetes.io~csi/model/mount"},
            "kubelet uses '/var/snap/kubelet', so .* modelManager.kubeletDir",
        ),
        ({"target": "var/lib/kubelet/pods/x"}, "kubelet directory"),
        ({"target": "/var/lib/kubelet"}, "kubelet directory"),
        ({"target": "/var/lib/kubelet/../../../etc"}, "kubelet directory"),
        ({"target": "/var/lib/kubelet-evil/pods"}, "kubelet directory"),
        ({"resolved_target": "/etc/passwd"}, "kubelet directory"),
        ({"artifact_uid": "uid-0"}, "UID must equal .*: it was created again"),
        (
            {"artifact_uid": ""},
            "UID must equal .*: the volume has none; .* write artifactName",
        ),
        ({"manifest_digest": "sha256:" + "00" * 32}, "manifestDigest"),
        ({"manifest_digest": ""}, "manifestDigest attribute: the volume has none"),
    ],
)
def test_each_volume_rule_is_enforced(change: dict[str, object], rule: str) -> None:
    with pytest.raises(RefusedError, match=rule):
        authorize(replace(REQUEST, **change), KUBELET, artifact())  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("found", "rule"),
    [
        (None, "must exist in the Pod's namespace"),
        (artifact(uid="another"), "UID must equal"),
        (artifact(source=ClaimSource("claim")), "Hugging Face or ModelScope"),
        (artifact(source=ImageSource("image")), "Hugging Face or ModelScope"),
        (artifact(source=None), "Hugging Face or ModelScope"),
        (artifact(status="False"), "Resolved=True"),
        (artifact(status="Unknown"), "Resolved=True"),
        (artifact(resolved=False), "Resolved=True"),
        (artifact(digest=""), "manifestDigest"),
    ],
)
def test_each_artifact_rule_is_enforced(found: ModelArtifact | None, rule: str) -> None:
    with pytest.raises(RefusedError, match=rule):
        authorize(REQUEST, KUBELET, found)


@pytest.mark.parametrize(
    ("reason", "in_outage"),
    [("SourceUnavailable", True), ("FailsAfterChange", True), ("AccessDenied", False)],
)
def test_a_grant_says_whether_the_worker_sees_an_outage(reason: str, *, in_outage: bool) -> None:
    found = artifact()
    conditions = (*found.status.conditions, Condition("Degraded", "True", reason))
    found = replace(found, status=replace(found.status, conditions=conditions))
    assert authorize(REQUEST, KUBELET, found).in_outage == in_outage


def test_an_empty_digest_never_matches_an_empty_digest() -> None:
    with pytest.raises(RefusedError, match="manifestDigest"):
        authorize(replace(REQUEST, manifest_digest=""), KUBELET, artifact(digest=""))


def test_a_symlinked_kubelet_directory_is_accepted() -> None:
    """The mount is granted if the resolved target is below kubelet's resolved folder."""
    linked = KubeletDirectory(PurePosixPath("/var/lib/kubelet"), PurePosixPath("/data/kubelet"))
    moved = TARGET.replace("/var/lib", "/data")
    assert authorize(replace(REQUEST, resolved_target=moved), linked, artifact()).digest == DIGEST


@pytest.mark.parametrize(
    ("path", "inside"),
    [
        ("/a/b/c", True),
        ("//a/b/c", True),
        ("/a/b/./c/../d", True),
        ("/a/b", False),
        ("/a/b/..", False),
        ("/a/b/c/../..", False),
        ("a/b/c", False),
        ("/a/b/c\0", False),
        ("", False),
    ],
)
def test_is_under_needs_an_absolute_path_that_stays_below_the_folder(
    path: str, *, inside: bool
) -> None:
    assert is_under(path, PurePosixPath("/a/b")) is inside


@pytest.mark.parametrize("by_name", [False, True])
def test_an_artifact_without_a_digest_is_refused_in_both_volume_forms(*, by_name: bool) -> None:
    request = replace(REQUEST, manifest_digest="", by_name=by_name)
    with pytest.raises(RefusedError, match="the volume has none"):
        authorize(request, KUBELET, artifact(digest=""))


@pytest.mark.parametrize(
    ("mount", "found"),
    [
        (REQUEST, None),
        (replace(REQUEST, by_name=True), None),
        (REQUEST, artifact(uid="other")),
        (REQUEST, artifact(source=ClaimSource("claim"))),
        (REQUEST, artifact(status="False")),
        (REQUEST, artifact(digest="sha256:" + "0" * 64)),
    ],
)
def test_every_refusal_of_an_artifact_is_recognized_by_its_message(
    mount: MountRequest, found: ModelArtifact | None
) -> None:
    with pytest.raises(RefusedError) as raised:
        authorize(mount, KUBELET, found)
    assert is_about_artifact(str(raised.value))


def test_a_refusal_of_the_volume_is_not_attributed_to_the_artifact() -> None:
    with pytest.raises(RefusedError) as raised:
        authorize(replace(REQUEST, ephemeral=False), KUBELET, artifact())
    assert not is_about_artifact(str(raised.value))
