"""Our CRDs accept, and our dataclasses read, what gpustack-operator's Go types can write."""

import pytest

from gpustack_delivery.api_types import resources
from gpustack_delivery.api_types.artifact import ArtifactStatus, ModelArtifact, NodeCounts
from gpustack_delivery.api_types.consumers import MODEL_DEPLOYMENTS
from gpustack_delivery.api_types.node_store import NodeModelStore
from gpustack_delivery.api_types.prefetch import ModelPrefetch
from gpustack_delivery.api_types.stores import ModelStore, ModelStoreBinding
from gpustack_delivery.errors import KubeError
from tests.unit.emulated_kube import EmulatedKube

TIME = "2026-09-25T06:00:00Z"
# Go leaves out an empty reason and message.
CONDITIONS = [{"type": "Ready", "status": "Unknown", "lastTransitionTime": TIME}]
PREFETCH = {"artifactRef": {"name": "a"}, "bindingRef": {"name": "b"}, "minReady": 0}
OBJECTS = [
    (
        resources.MODEL_ARTIFACTS,
        ModelArtifact,
        {"source": {"huggingFace": {"repository": "a/b", "secretRef": {}}}},
        {"resolved": {"resolvedTime": TIME}, "nodes": {"ready": 0, "downloading": 0, "failed": 0}},
    ),
    (
        resources.NODE_MODEL_STORES,
        NodeModelStore,
        {
            "watermarks": {"highPercent": 80, "lowPercent": 70},
            "download": {"concurrency": 8},
            "hub": {"huggingFaceEndpoint": "https://hub.example"},
            "kubelet": {},
        },
        {"models": [{"digest": f"sha256:{'0' * 64}", "state": "Ready", "source": "Forge"}]},
    ),
    (resources.MODEL_STORES, ModelStore, {"nodeSelector": {}, "download": {}}, {}),
    (
        resources.MODEL_STORE_BINDINGS,
        ModelStoreBinding,
        {
            "storeRefs": [{"name": "pool"}],
            "quota": {"bytes": "1e12"},
            "sourceMemory": {"bytes": "1Ti", "registrations": 1, "sessions": 1},
        },
        {"phase": "Error", "usedBytes": "0"},
    ),
    (
        resources.MODEL_PREFETCHES,
        ModelPrefetch,
        PREFETCH | {"placement": {"acceleratorTypes": ["h100"]}, "retention": {}, "source": {}},
        {},
    ),
]


@pytest.fixture(scope="module")
def kube():
    return EmulatedKube()


def create(kube, resource, spec):
    body = {"metadata": {"generateName": "x-"}, "spec": spec}
    namespace = "team-a" if resource.namespaced else ""
    return kube.create(resource, body, namespace)


@pytest.mark.parametrize(
    ("resource", "record", "spec", "status"), OBJECTS, ids=[one[0].kind for one in OBJECTS]
)
def test_an_object_is_stored_whole_and_read(kube, resource, record, spec, status):
    status = status | {"conditions": CONDITIONS}
    body = create(kube, resource, spec) | {"status": status}
    stored = kube.update(resource, body, subresource="status")
    assert stored["spec"] == spec
    assert stored["status"] == status
    read = record.from_wire(stored).status
    assert [(one.type, one.reason, one.message) for one in read.conditions] == [("Ready", "", "")]
    rewritten = kube.update(resource, stored | {"status": read.to_wire()}, subresource="status")
    assert record.from_wire(rewritten).status == read


@pytest.mark.parametrize(
    ("duration", "seconds"),
    [("72h0m0s", 259_200), ("0", 0), ("1.5\N{MICRO SIGN}s", 1.5e-6), (".5h", 1800), ("-1s", -1)],
)
def test_every_duration_of_go_is_a_ttl(kube, duration, seconds):
    spec = PREFETCH | {"retention": {"ttlAfterLastUse": duration}}
    read = ModelPrefetch.from_wire(create(kube, resources.MODEL_PREFETCHES, spec))
    assert read.spec.retention.ttl_seconds == pytest.approx(seconds)


def test_node_counts_are_written_together():
    """gpustack-operator's CRD requires `ready`, `downloading` and `failed`, even if zero."""
    assert NodeCounts(ready=1).to_wire() == {"ready": 1, "downloading": 0, "failed": 0}
    assert ArtifactStatus(nodes=NodeCounts()).to_wire() == {}


def test_the_accelerator_type_of_a_role_is_refused_with_advice(kube):
    """A ModelDeployment with `acceleratorType` is rejected, with advice to use `instanceType`.

    If the field were silently dropped, a prefetch without a placement would find no nodes.
    """
    with pytest.raises(KubeError) as refusal:
        create(kube, MODEL_DEPLOYMENTS, {"roles": [{"name": "a", "acceleratorType": "h100"}]})
    assert "name an InstanceType in instanceType" in f"{refusal.value} {refusal.value.detail}"
