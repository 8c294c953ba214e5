"""The namespaces that `gpustack-delivery free-artifacts` covers."""

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.artifact import FINALIZER
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS
from gpustack_delivery.cli import cluster_flags
from tests.unit.emulated_kube import EmulatedKube


@pytest.mark.parametrize(
    ("flags", "freed"), [((), {"team-a", "team-b"}), (("-n", "team-b"), {"team-b"})]
)
def test_finalizers_are_removed_in_the_given_namespace_or_in_all(
    flags: tuple[str, ...], freed: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without -n, `free-artifacts` covers all namespaces, not only the kubeconfig context's."""
    kube = EmulatedKube()
    for namespace in ("team-a", "team-b"):
        metadata = {"name": "qwen", "namespace": namespace, "finalizers": [FINALIZER]}
        claim = {"persistentVolumeClaim": {"claimName": "c"}}
        kube.put(MODEL_ARTIFACTS, {"metadata": metadata, "spec": {"source": claim}})
    monkeypatch.setattr(cluster_flags, "connect", lambda _kubeconfig, context: kube)
    assert main(["free-artifacts", *flags]) == 0
    left = [found["metadata"] for found in kube.all(MODEL_ARTIFACTS)]
    assert {one["namespace"] for one in left if not one.get("finalizers")} == freed
