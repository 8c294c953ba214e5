"""Defaults, zero values and unknown fields of the API types."""

import pytest

from gpustack_delivery.api_types import artifact, node_store, prefetch, stores
from gpustack_delivery.api_types.sources import RemoteSource, SourceKind

DIGEST = "sha256:" + "a" * 64


def resolved_wire(status: str = "True") -> dict[str, object]:
    """Return an artifact status with a resolution and its condition."""
    return {
        "resolved": {"manifestDigest": DIGEST, "resolvedTime": "2026-09-25T06:00:00Z"},
        "conditions": [{"type": "Resolved", "status": status, "reason": "Resolved"}],
    }


def test_only_a_true_signed_condition_names_signers() -> None:
    def signers(status: str, message: str) -> tuple[str, ...]:
        condition = {"type": "Signed", "status": status, "reason": "Any", "message": message}
        return artifact.read_signers({"conditions": [condition]})

    assert signers("True", "release (ab12)") == ("release (ab12)",)
    assert signers("False", "no signature") == ()


def test_is_resolved_needs_the_condition_and_status_resolved() -> None:
    assert artifact.ArtifactStatus.from_wire(resolved_wire()).is_resolved
    assert not artifact.ArtifactStatus.from_wire(resolved_wire("False")).is_resolved
    assert not artifact.ArtifactStatus.from_wire(resolved_wire() | {"resolved": None}).is_resolved


def test_a_digest_without_source_came_from_a_hub() -> None:
    """Statuses from before `digestSource` existed always came from a hub."""
    status = artifact.ArtifactStatus.from_wire(resolved_wire())
    assert status.resolved is not None
    assert status.resolved.digest_source is artifact.DigestSource.HUB
    claim = artifact.Resolved.from_wire({"resolvedTime": "2026-09-25T06:00:00Z"})
    assert claim.digest_source is None


def test_unknown_status_members_survive() -> None:
    """A newer schema's members stay where a status is written back, nested ones too."""
    stored = {**resolved_wire(), "newer": 1}
    stored["resolved"] = {**resolved_wire()["resolved"], "newer": {"x": 0}}  # type: ignore[dict-item]
    back = artifact.ArtifactStatus.from_wire(stored).to_wire(stored)
    assert back["newer"] == 1
    assert back["resolved"]["newer"] == {"x": 0}


def test_unknown_source_reads_as_none() -> None:
    assert artifact.ArtifactSpec.from_wire({"source": {"ftp": {}}}).source is None


def test_each_hub_has_its_own_default_revision() -> None:
    for hub, branch in (("huggingFace", "main"), ("modelScope", "master")):
        assert SourceKind(hub).default_revision == branch
        source = artifact.read_source({hub: {"repository": "org/model"}})
        assert isinstance(source, RemoteSource)
        assert source.revision == branch


def test_zero_percent_differs_from_no_download() -> None:
    assert artifact.NodeCounts(downloading=1, downloading_percent=0).to_wire() == {
        "ready": 0,
        "downloading": 1,
        "failed": 0,
        "downloadingPercent": 0,
    }
    assert "downloadingPercent" not in artifact.NodeCounts(ready=2).to_wire()


def test_explicit_zero_is_an_override() -> None:
    """An explicit 0 bytes per second differs from an unset field."""
    wire = {"nodeSelector": {}, "download": {"bytesPerSecond": 0}}
    assert stores.StoreSpec.from_wire(wire).bytes_per_second == 0
    assert stores.StoreSpec.from_wire({"nodeSelector": {}}).bytes_per_second is None


def test_zero_used_bytes_differs_from_unmeasured() -> None:
    assert stores.BindingStatus(used_bytes=0).to_wire() == {"usedBytes": "0"}
    assert stores.BindingStatus().to_wire() == {}


def test_unread_kubelet_thresholds_differ_from_empty_ones() -> None:
    base = node_store.NodeStoreSpec(
        node_store.Watermarks(80, 70), node_store.DownloadLimits(8), node_store.SourceAccess("h")
    )
    assert "kubelet" not in base.to_wire()
    read = node_store.NodeStoreSpec.from_wire(base.to_wire() | {"kubelet": {}})
    assert read.kubelet == node_store.KubeletThresholds()
    assert read.to_wire()["kubelet"] == {}


@pytest.mark.parametrize(
    "record",
    [
        artifact.ModelArtifact,
        node_store.NodeModelStore,
        stores.ModelStore,
        stores.ModelStoreBinding,
        prefetch.ModelPrefetch,
    ],
)
def test_every_kind_is_read_from_an_object_with_only_a_name(
    record: type[artifact.ModelArtifact],
) -> None:
    assert record.from_wire({"metadata": {"name": "x"}}).metadata.name == "x"
