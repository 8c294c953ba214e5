"""The output and errors of `gpustack-delivery volume`."""

from typing import Any

import pytest
import yaml

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS
from gpustack_delivery.cli import cluster_flags
from gpustack_delivery.cli.volume import find_mountable
from gpustack_delivery.errors import ConfigurationError
from tests.unit.emulated_kube import EmulatedKube

DIGEST = "sha256:" + "12" * 32
RESOLVED = {"type": "Resolved", "status": "True", "reason": "Resolved", "message": ""}
REFUSED = {"type": "Resolved", "status": "False", "reason": "AccessDenied", "message": "no right"}


def cluster(condition: dict[str, str]) -> EmulatedKube:
    """Return an API server with the private artifact team-a/tiny, which has this condition."""
    kube = EmulatedKube()
    resolved = {"manifestDigest": DIGEST, "resolvedTime": "2026-01-01T00:00:00Z"}
    source = {"huggingFace": {"repository": "acme/tiny", "secretRef": {"name": "hub"}}}
    body: dict[str, Any] = {
        "metadata": {"name": "tiny", "namespace": "team-a", "uid": "u-1"},
        "spec": {"source": source},
        "status": {"resolved": resolved, "conditions": [condition]},
    }
    kube.put(MODEL_ARTIFACTS, body)
    return kube


def test_prints_the_volume(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The output is a YAML list with one CSI volume, ready to be pasted below a Pod's `volumes`."""
    kube = cluster(RESOLVED)
    monkeypatch.setattr(cluster_flags, "connect", lambda _kubeconfig, context: kube)
    assert main(["volume", "tiny", "--name", "weights"]) == 0  # in the context's namespace
    assert yaml.safe_load(capsys.readouterr().out) == [
        {
            "name": "weights",
            "csi": {
                "driver": "model.csi.gpustack.ai",
                "readOnly": True,
                "volumeAttributes": {
                    "artifact": "tiny",
                    "artifactUID": "u-1",
                    "manifestDigest": DIGEST,
                },
                "nodePublishSecretRef": {"name": "hub"},
            },
        }
    ]
    assert kube.closed


def test_a_missing_or_unresolved_artifact_is_an_error() -> None:
    kube = cluster(REFUSED)
    with pytest.raises(ConfigurationError, match=r"AccessDenied: no right$"):
        find_mountable(kube, "team-a", "tiny")
    with pytest.raises(ConfigurationError, match="no ModelArtifact other"):
        find_mountable(kube, "team-a", "other")


@pytest.mark.parametrize(
    ("flag", "pin"), [("--by-name", {}), ("--pin", {"manifestDigest": DIGEST})]
)
def test_prints_the_volume_without_the_uid(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    flag: str,
    pin: dict[str, str],
) -> None:
    """With --by-name or --pin, the volume omits the artifact's UID but still names its Secret."""
    monkeypatch.setattr(cluster_flags, "connect", lambda _kubeconfig, context: cluster(RESOLVED))
    assert main(["volume", "tiny", flag]) == 0
    (volume,) = yaml.safe_load(capsys.readouterr().out)
    assert volume["csi"]["volumeAttributes"] == {"artifactName": "tiny"} | pin
    assert volume["csi"]["nodePublishSecretRef"] == {"name": "hub"}
