"""Which namespaces may mount a cached tree, and which are recorded for a new tree."""

import pytest

from gpustack_delivery.api_types.allowed_namespaces import (
    EVERYONE,
    NOBODY,
    UNRECORDED,
    AllowedNamespaces,
    Scope,
)
from gpustack_delivery.api_types.artifact import ModelArtifact, Resolved
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.api_types.sources import RemoteSource, SourceKind
from gpustack_delivery.decisions.authorization import MountGrant
from gpustack_delivery.decisions.node.access import allowed_namespaces_of, may_have

DIGEST = "sha256:" + "ab" * 32
COMMIT = "c" * 40


def only(*namespaces: str) -> AllowedNamespaces:
    """Return an `AllowedNamespaces` that lets only these namespaces mount a cached model."""
    return AllowedNamespaces(Scope.NAMESPACES, frozenset(namespaces))


def grant(namespace: str, commit: str = "", secret: str = "") -> MountGrant:
    """Return a mount grant. Without a commit, its digest is an unverified `expectedDigest`."""
    source = RemoteSource(SourceKind.HUGGING_FACE, "org/name", "main", secret)
    return MountGrant("uid", source, Patterns(), Resolved(0, DIGEST, revision=commit), namespace)


def artifact(
    namespace: str, secret: str, commit: str = COMMIT, resolved: str = "True", digest: str = DIGEST
) -> ModelArtifact:
    """Return an artifact in this namespace, which is public if `secret` is empty."""
    source = {"huggingFace": {"repository": "org/name", "secretRef": {"name": secret}}}
    status = {
        "resolved": {"manifestDigest": digest, "revision": commit},
        "conditions": [{"type": "Resolved", "status": resolved}],
    }
    metadata = {"name": "other", "namespace": namespace}
    return ModelArtifact.from_wire(
        {"metadata": metadata, "spec": {"source": source}, "status": status}
    )


@pytest.mark.parametrize(
    ("allowed_namespaces", "others", "allowed"),
    [
        (EVERYONE, [artifact("a", "hub")], True),
        (only("a", "b"), [], True),
        (only("a"), [], False),
        (only("a"), [artifact("b", "hub")], True),
        (only("a"), [artifact("c", "")], True),
        (only("a"), [artifact("c", "", resolved="False")], False),
        (only("a"), [artifact("c", "", digest="sha256:" + "cd" * 32)], False),
        (only("a"), [artifact("b", "", commit=""), artifact("b", "hub", commit="")], False),
        (UNRECORDED, [artifact("a", "hub", commit="")], True),
        (UNRECORDED, [artifact("a", "hub")], False),
        (UNRECORDED, [artifact("a", "hub", resolved="False")], False),
        (UNRECORDED, [artifact("a", "hub"), artifact("c", "")], True),
    ],
)
def test_an_expected_digest_alone_gives_no_access_to_a_tree(
    allowed_namespaces: AllowedNamespaces, others: list[ModelArtifact], *, allowed: bool
) -> None:
    """Knowing a digest is not enough: the namespace must be allowed the cached model.

    A namespace also gets access if the hub resolved that digest for a public artifact or for one of
    its own, or if expected digests are trusted. A model with none on record is open unless
    only private artifacts have resolved to it.
    """
    assert may_have(grant("b"), allowed_namespaces, others, trusts_digests=False) is allowed
    assert may_have(grant("b"), allowed_namespaces, others, trusts_digests=True)
    assert may_have(grant("b", COMMIT, "hub"), allowed_namespaces, others, trusts_digests=False)


@pytest.mark.parametrize(
    ("grants", "of_peers", "expected"),
    [
        ([grant("a", COMMIT, "hub"), grant("b")], [], only("a")),
        ([grant("a", COMMIT, "hub"), grant("b", COMMIT, "hub")], [UNRECORDED], only("a", "b")),
        ([grant("a", COMMIT, "hub"), grant("b", COMMIT)], [], EVERYONE),
        ([grant("a", COMMIT, "hub")], [EVERYONE], EVERYONE),
        ([grant("b")], [UNRECORDED, only("a")], only("a")),
        ([grant("b")], [UNRECORDED], UNRECORDED),
    ],
)
def test_only_proof_widens_the_allowed_namespaces(
    grants: list[MountGrant], of_peers: list[AllowedNamespaces], expected: AllowedNamespaces
) -> None:
    """A downloaded model is open to namespaces that resolved it at the hub, or that peers allow.

    It is open to everyone if the hub resolved it without a Secret.
    """
    assert allowed_namespaces_of(grants, of_peers) == expected
    assert AllowedNamespaces.from_wire(expected.to_wire()) == expected


@pytest.mark.parametrize(
    "wire", [{}, "Everyone", {"scope": "Later"}, {"scope": "Namespaces", "namespaces": [["a"]]}]
)
def test_unreadable_allowed_namespaces_admit_nobody(wire: object) -> None:
    assert AllowedNamespaces.from_wire(wire) == NOBODY
