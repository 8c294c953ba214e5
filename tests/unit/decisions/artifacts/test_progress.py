"""The `progress` subresource of an artifact."""

from typing import Any

import pytest

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.node_store import ModelEntry, ModelState
from gpustack_delivery.decisions.artifacts.progress import measure, no_progress_reason

DIGEST = "sha256:" + "12" * 32


def artifact(source: dict[str, Any], **resolved: Any) -> ModelArtifact:
    """Return an artifact, which is unresolved unless a resolution is given."""
    facts = None
    if resolved:
        facts = {"resolvedTime": "2026-01-01T00:00:00Z", **resolved}
    body = {
        "metadata": {"name": "m", "namespace": "n", "uid": "u"},
        "spec": {"source": source},
        "status": {"resolved": facts} if facts else {},
    }
    return ModelArtifact.from_wire(body)


HUB = {"huggingFace": {"repository": "a/b"}}


def entry(state: ModelState, size: int = 0, received: int = 0, reason: str = "") -> ModelEntry:
    """Return an entry of a node's `status.models`."""
    return ModelEntry(DIGEST, state, size, received, reason=reason)


@pytest.mark.parametrize(
    "found",
    [
        artifact({"persistentVolumeClaim": {"claimName": "c"}}, sizeBytes=1),
        artifact({"image": {"reference": "r"}}, sizeBytes=1),
        artifact(HUB),
    ],
)
def test_an_artifact_without_progress_gives_the_reason(found: ModelArtifact) -> None:
    wire = measure(found, {}, {}).to_wire("n", "m", 0.0)
    assert wire["reason"] == no_progress_reason(found)
    assert wire["ready"] == 0
    assert wire["downloadingBytes"] == 0
    assert wire["manifestDigest"] == ""
    assert "downloadingPercent" not in wire


def test_progress_counts_nodes_by_state_and_failure_reason() -> None:
    """The percentage is capped for each node and rounded down, and the reasons are sorted."""
    entries = {
        "a": entry(ModelState.READY),
        "b": entry(ModelState.DOWNLOADING, received=999),
        "c": entry(ModelState.DOWNLOADING, received=2000),
        "d": entry(ModelState.FAILED, reason="SourceUnavailable"),
        "e": entry(ModelState.FAILED, reason="AccessDenied"),
    }
    found = artifact(HUB, manifestDigest=DIGEST, sizeBytes=1000)
    wire = measure(found, entries, {"b": 500, "z": 1}).to_wire("n", "m", 0.0)
    assert wire["ready"] == 1
    assert wire["downloading"] == 2
    assert wire["failed"] == 2
    assert wire["live"] == 1
    assert wire["downloadingPercent"] == 99
    assert wire["downloadingBytes"] == 2999
    assert [each["reason"] for each in wire["failureReasons"]] == [
        "AccessDenied",
        "SourceUnavailable",
    ]
    assert "reason" not in wire


def test_a_size_may_come_from_the_nodes() -> None:
    """If the artifact's status has no size, progress is 0% until a node reports the size."""
    found = artifact(HUB, manifestDigest=DIGEST)
    unknown = measure(found, {"a": entry(ModelState.DOWNLOADING, received=5)}, {})
    assert unknown.size_bytes == 0
    assert unknown.percent == 0
    known = measure(found, {"a": entry(ModelState.DOWNLOADING, 10, 5)}, {})
    assert known.size_bytes == 10
    assert known.percent == 50
