"""Which artifacts may have the nodes' copies of a model, and which models an upgrade grants."""

import pytest

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.grant import GrantSpec, ModelGrant
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.node_store import ByteSource
from gpustack_delivery.decisions.artifacts.earlier_imports import HeldCopy, was_imported
from gpustack_delivery.decisions.entitlement import Entitlement, entitlement

DIGEST = "sha256:" + "ab" * 32
OTHER = "sha256:" + "cd" * 32
HUB, PEER = ByteSource.HUB, ByteSource.PEER


def artifact(namespace, secret="", commit="c" * 40, resolved="True", digest=DIGEST):
    """Return an artifact. It is public without a Secret, and unconfirmed without a commit."""
    source = {"huggingFace": {"repository": "org/name", "secretRef": {"name": secret}}}
    status = {
        "resolved": {"manifestDigest": digest, "revision": commit},
        "conditions": [{"type": "Resolved", "status": resolved}],
    }
    metadata = {"name": "other", "namespace": namespace}
    return ModelArtifact.from_wire(
        {"metadata": metadata, "spec": {"source": source}, "status": status}
    )


def grant(namespace, digest=DIGEST, *, terminating=False):
    return ModelGrant(Metadata("any", terminating=terminating), GrantSpec(namespace, digest))


@pytest.mark.parametrize(
    ("others", "grants", "expected"),
    [
        ([], [], None),
        ([artifact("a")], [], Entitlement.PUBLIC),
        ([artifact("b", "hub")], [], Entitlement.CONFIRMED),
        ([artifact("a", "hub")], [], None),
        ([artifact("a", digest=OTHER)], [], None),
        ([artifact("a", commit="")], [], None),
        ([artifact("a", resolved="False"), artifact("b", "hub", resolved="False")], [], None),
        ([], [grant("b")], Entitlement.GRANTED),
        ([], [grant("a"), grant("b", OTHER), grant("b", terminating=True)], None),
    ],
)
def test_an_expected_digest_needs_a_confirmed_artifact_or_a_grant(others, grants, expected):
    asking = artifact("b", commit="")
    assert entitlement(asking, [asking, *others], grants, trusts_digests=False) is expected
    trusted = entitlement(asking, others, grants, trusts_digests=True)
    assert trusted is (expected or Entitlement.TRUSTED)


def test_a_confirmed_artifact_needs_nothing_else():
    assert entitlement(artifact("a"), (), (), trusts_digests=False) is Entitlement.PUBLIC
    private = artifact("a", "hub")
    assert entitlement(private, (), (), trusts_digests=False) is Entitlement.CONFIRMED


@pytest.mark.parametrize(
    ("copies", "listed", "expected"),
    [
        pytest.param([(None, True), (HUB, True)], [artifact("a")], True, id="an import"),
        pytest.param([(PEER, True)], [], True, id="its node is gone"),
        pytest.param([(HUB, True)], [artifact("a", "hub")], False, id="gated since its download"),
        pytest.param([(None, False)], [], False, id="imported since the upgrade"),
        pytest.param([(None, None)], [], None, id="not reported yet"),
        pytest.param([(PEER, False), (PEER, None)], [], None, id="a peer has not reported yet"),
        pytest.param([], [], None, id="its disk may be away"),
        pytest.param([(HUB, None), (PEER, None)], [], False, id="no report can matter"),
        pytest.param([(HUB, False), (PEER, False)], [artifact("a", "hub")], False, id="private"),
        pytest.param([(PEER, True), (HUB, None)], [], False, id="a public download"),
        pytest.param([(PEER, True)], [artifact("a", resolved="False")], False, id="once public"),
    ],
)
def test_only_an_import_of_an_earlier_release_turns_into_grants(copies, listed, expected):
    assert was_imported([HeldCopy(*copy) for copy in copies], listed) is expected
