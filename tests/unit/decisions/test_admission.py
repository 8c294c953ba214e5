"""Admission of ModelArtifacts, and who may write the status of artifacts and NodeModelStores."""

from typing import Any

import pytest

from gpustack_delivery.decisions.admission import (
    BOUND_TOKEN,
    OWN_NODE,
    PLUGIN_ONLY,
    WORKER_ONLY,
    BoundPod,
    PodFacts,
    Requester,
    bound_pod_denials,
    default_revision,
    store_status_denials,
    validate_artifact,
    validate_artifact_status,
    validate_artifact_update,
)

PLUGIN = "system:serviceaccount:gpustack-system:model-manager"
POD = {
    "authentication.kubernetes.io/pod-name": ("plugin-x",),
    "authentication.kubernetes.io/pod-uid": ("uid-1",),
}
NODE_A = {"authentication.kubernetes.io/node-name": ("node-a",)}
DIGEST = "sha256:" + "0" * 64
HUB = {"repository": "Qwen/Qwen2.5-0.5B", "revision": "main"}


def fields(spec: dict[str, Any]) -> list[str]:
    """Return the fields for which a new artifact is denied, on a cluster with image volumes."""
    return [denial.field for denial in validate_artifact(spec, image_volumes=True)]


@pytest.mark.parametrize(
    "spec",
    [
        {"source": {"huggingFace": HUB}},
        {"source": {"modelScope": HUB | {"secretRef": {"name": "hf-token"}}}},
        {
            "source": {"huggingFace": HUB},
            "allowPatterns": ["*.json", "é" * 256],
            "ignorePatterns": ["original/"],
            "expectedDigest": DIGEST,
        },
        {"source": {"persistentVolumeClaim": {"claimName": "weights"}}},
        {"source": {"persistentVolumeClaim": {"claimName": "weights", "path": "a/..b"}}},
        {"source": {"image": {"reference": f"registry:5000/a/b@{DIGEST}"}}},
    ],
)
def test_a_valid_artifact_of_each_source_is_admitted(spec: dict[str, Any]) -> None:
    assert fields(spec) == []


@pytest.mark.parametrize(
    "source", [{}, {"huggingFace": HUB, "image": {"reference": "x"}}, {"ftp": {}}, None]
)
def test_a_spec_needs_exactly_one_known_source(source: Any) -> None:
    assert fields({"source": source}) == ["spec.source"]


@pytest.mark.parametrize(
    "repository",
    [
        "",
        "/",
        "a/",
        "a/b/c",
        "-a",
        "a-",
        ".a",
        "a.",
        "a--b",
        "a..b",
        "a b",
        "a\n",
        "é/b",
        "a" * 97,
        "https://huggingface.co/a/b",
    ],
)
def test_invalid_repository_names_are_denied(repository: str) -> None:
    spec = {"source": {"huggingFace": HUB | {"repository": repository}}}
    assert fields(spec) == ["spec.source.huggingFace.repository"]


@pytest.mark.parametrize(
    "revision",
    ["", "a b", "a\tb", "a\x7f", "a\u00a0b", "r" * 256, "https://hf.co/a/b/tree/main", "v1.*"],
)
def test_invalid_revisions_are_denied(revision: str) -> None:
    spec = {"source": {"modelScope": HUB | {"revision": revision}}}
    assert fields(spec) == ["spec.source.modelScope.revision"]


def test_a_revision_may_have_slashes_and_non_latin_letters() -> None:
    assert fields({"source": {"huggingFace": HUB | {"revision": "refs/pr/1-ünïcode"}}}) == []


def test_an_invalid_secret_name_is_denied() -> None:
    spec = {"source": {"huggingFace": HUB | {"secretRef": {"name": "My_Token"}}}}
    assert fields(spec) == ["spec.source.huggingFace.secretRef.name"]


@pytest.mark.parametrize(
    ("claim", "field"),
    [
        ({"claimName": ""}, "claimName"),
        ({"claimName": "w", "path": "/abs"}, "path"),
        ({"claimName": "w", "path": "a/../b"}, "path"),
        ({"claimName": "w", "path": "a" * 1025}, "path"),
    ],
)
def test_an_invalid_claim_name_or_path_is_denied(claim: dict[str, str], field: str) -> None:
    spec = {"source": {"persistentVolumeClaim": claim}}
    assert fields(spec) == [f"spec.source.persistentVolumeClaim.{field}"]


@pytest.mark.parametrize(
    "reference", ["a:latest", "a", f"a b@{DIGEST}", "a@sha256:" + "A" * 64, f"@{DIGEST}"]
)
def test_images_must_be_pinned(reference: str) -> None:
    spec = {"source": {"image": {"reference": reference}}}
    assert fields(spec) == ["spec.source.image.reference"]


def test_images_need_a_cluster_that_mounts_them() -> None:
    (denial,) = validate_artifact(
        {"source": {"image": {"reference": f"a@{DIGEST}"}}}, image_volumes=False
    )
    assert denial.field == "spec.source.image"
    assert "1.35" in denial.message


@pytest.mark.parametrize(
    ("extra", "field"),
    [
        ({"allowPatterns": ["a\nb"]}, "spec.allowPatterns[0]"),
        ({"ignorePatterns": ["a", ""]}, "spec.ignorePatterns[1]"),
        ({"allowPatterns": ["a" * 257]}, "spec.allowPatterns[0]"),
        ({"allowPatterns": ["a"] * 33}, "spec.allowPatterns"),
        ({"expectedDigest": "sha256:" + "A" * 64}, "spec.expectedDigest"),
    ],
)
def test_invalid_patterns_and_expected_digests_are_denied_by_field(
    extra: dict[str, Any], field: str
) -> None:
    assert fields({"source": {"huggingFace": HUB}, **extra}) == [field]


def test_a_missing_revision_gets_the_hubs_default_branch() -> None:
    patch = default_revision({"source": {"modelScope": {"repository": "a"}}})
    assert patch == [{"op": "add", "path": "/spec/source/modelScope/revision", "value": "master"}]
    patch = default_revision({"source": {"huggingFace": {"repository": "a", "revision": ""}}})
    assert patch[0]["value"] == "main"
    assert default_revision({"source": {"huggingFace": HUB}}) == []
    assert default_revision({"source": {"image": {}}}) == []
    assert default_revision({}) == []


def test_the_spec_is_immutable() -> None:
    """A changed spec is denied; an unchanged one is not validated again."""
    bad: dict[str, Any] = {"source": {}}
    assert validate_artifact_update(bad, bad) == ()
    (denial,) = validate_artifact_update({"source": {"huggingFace": HUB}}, bad)
    assert denial.field == "spec"
    assert denial.message.startswith("a ModelArtifact is an identity")


def test_only_the_worker_writes_artifact_status() -> None:
    assert validate_artifact_status(Requester("worker"), "worker") == ()
    (denial,) = validate_artifact_status(Requester("admin\n" * 99), "worker")
    assert denial.message.startswith("only the worker writes a ModelArtifact's status")
    assert WORKER_ONLY in denial.message
    assert "\n" not in denial.message


def test_a_token_without_a_node_name_requires_a_pod_lookup() -> None:
    """If a plugin's token names no single node, admission must look up the node of its Pod.

    Tokens of Kubernetes 1.29 name no node.
    """
    assert store_status_denials(Requester(PLUGIN, POD), "node-a", PLUGIN) == BoundPod(
        "plugin-x", "uid-1"
    )
    twice = POD | {"authentication.kubernetes.io/node-name": ("node-a", "node-b")}
    assert isinstance(store_status_denials(Requester(PLUGIN, twice), "node-a", PLUGIN), BoundPod)


@pytest.mark.parametrize(
    ("requester", "begins"),
    [
        (Requester("system:admin", POD | NODE_A), PLUGIN_ONLY),
        (Requester(PLUGIN + "x", POD | NODE_A), PLUGIN_ONLY),
        (Requester(""), PLUGIN_ONLY),
        (Requester(PLUGIN), BOUND_TOKEN),
        (Requester(PLUGIN, NODE_A), BOUND_TOKEN),
        (Requester(PLUGIN, {"authentication.kubernetes.io/pod-name": ("p",)}), BOUND_TOKEN),
        (
            Requester(PLUGIN, POD | {"authentication.kubernetes.io/pod-uid": ("a", "b")}),
            BOUND_TOKEN,
        ),
    ],
)
def test_other_users_and_unbound_tokens_are_denied(requester: Requester, begins: str) -> None:
    """Only the plugin's account, with a Pod-bound token, may write a NodeModelStore's status."""
    verdict = store_status_denials(requester, "node-a", PLUGIN)
    assert isinstance(verdict, tuple)
    (denial,) = verdict
    assert denial.field == "status"
    assert denial.message.startswith(begins) is True


@pytest.mark.parametrize(
    ("found", "allowed"),
    [
        (PodFacts("uid-1", "node-a"), True),
        (None, False),
        (PodFacts("uid-2", "node-a"), False),
        (PodFacts("uid-1", "node-b"), False),
        (PodFacts("uid-1", ""), False),
    ],
)
def test_the_tokens_pod_must_exist_with_its_uid_on_the_same_node(
    found: PodFacts | None, *, allowed: bool
) -> None:
    denials = bound_pod_denials(BoundPod("plugin-x", "uid-1"), found, "node-a")
    assert (denials == ()) is allowed
    assert all(denial.message.startswith(OWN_NODE) for denial in denials)


def test_a_verdict_that_awaits_the_pod_lookup_is_truthy_like_a_denial() -> None:
    """`store_status_denials` returns a true value if the requester's Pod must still be checked.

    A caller that only tests `if denials:` must refuse the write, not skip the lookup.
    """
    assert store_status_denials(Requester(PLUGIN, POD), "node-a", PLUGIN)
