"""Fields of gpustack-operator that we cannot honour are refused with advice, and never pruned."""

import pytest

from emulator.errors import ApiError
from tests.unit.cli.doctor.test_cluster import run_doctor
from tests.unit.installed.installation import API, PUBLIC, installed
from tests.unit.installed.test_public_api import Kubectl

BINDING = {"storeRefs": [{"name": "pool"}], "quota": {"bytes": "1Gi"}}
PREFETCH = {"artifactRef": {"name": "tiny"}, "bindingRef": {"name": "binding"}}
MEMORY = {"bytes": "1Ti", "registrations": 1, "sessions": 1}
LATER = {
    "accelerators": (
        "ModelPrefetch",
        PREFETCH | {"placement": {"acceleratorTypes": ["h100"]}},
        "write placement.instanceTypes",
    ),
    "source": ("ModelPrefetch", PREFETCH | {"source": {}}, "remove it, and the prefetch puts"),
    "memory": ("ModelStoreBinding", BINDING | {"sourceMemory": MEMORY}, "with quota.bytes"),
}


def body(kind, name, spec, version=API):
    metadata = {"name": name} if kind == "ModelStore" else {"name": name, "namespace": "team-a"}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}


def store_as_the_operator(cluster):
    """Create objects with unsupported fields, with our validating webhooks briefly removed."""
    kind = ("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration")
    webhooks = cluster.client.get(*kind, "gpustack-delivery")["webhooks"]
    cluster.client.patch(*kind, "gpustack-delivery", {"webhooks": []})
    for name, (of_kind, spec, _) in LATER.items():
        stored = body(of_kind, f"stored-{name}", spec)
        stored["metadata"]["finalizers"] = ["example.com/held"]
        cluster.client.create(stored)
    cluster.client.patch(*kind, "gpustack-delivery", {"webhooks": webhooks})


@pytest.fixture(scope="module")
def installation():
    with installed(kubernetes="1.33", before_start=store_as_the_operator) as installation:
        installation.artifact("tiny", "team-a")
        installation.cluster.client.create(body("ModelStore", "pool", {"nodeSelector": {}}))
        installation.cluster.client.create(body("ModelStoreBinding", "binding", BINDING))
        yield installation


@pytest.fixture(scope="module")
def kubectl(installation, tmp_path_factory):
    found = Kubectl(installation, tmp_path_factory.mktemp("home"))
    found("wait", "apiservice/v1.worker.gpustack.ai", "--for=condition=Available", "--timeout=60s")
    return found


@pytest.mark.parametrize("version", [API, PUBLIC])
@pytest.mark.parametrize(
    "how",
    [("create", "--validate=strict"), ("create", "--validate=false"), ("apply", "--server-side")],
    ids=" ".join,
)
@pytest.mark.parametrize("name", LATER)
def test_a_new_object_with_an_unsupported_field_is_refused(kubectl, name, how, version):
    kind, spec, advice = LATER[name]
    done = kubectl.run(*how, "-f", "-", sent=body(kind, name, spec, version))
    assert done.returncode == 1
    assert advice in done.stderr


@pytest.mark.parametrize("name", LATER)
def test_an_unsupported_field_cannot_be_added_later(installation, name):
    kind, spec, advice = LATER[name]
    client = installation.cluster.client
    plain_spec = PREFETCH if kind == "ModelPrefetch" else BINDING
    client.create(body(kind, f"plain-{name}", plain_spec))
    with pytest.raises(ApiError, match=advice):
        client.patch(API, kind, f"plain-{name}", {"spec": spec}, namespace="team-a")


@pytest.mark.parametrize(
    ("kind", "spec", "field"),
    [
        ("ModelPrefetch", PREFETCH | {"retention": {"ttlAfterLastUse": "-1h"}}, "ttlAfterLastUse"),
        (
            "ModelArtifact",
            {"source": {"huggingFace": {"repository": "acme/tiny", "secretRef": {}}}},
            "secretRef.name",
        ),
    ],
)
def test_mistakes_that_the_schema_lets_through_are_refused(installation, kind, spec, field):
    assert field in str(installation.refused(body(kind, "mistake", spec)))


def test_stored_objects_are_reported_and_can_be_corrected_or_deleted(installation, capsys):
    client = installation.cluster.client

    def reasons():
        found = client.get(API, "ModelPrefetch", "stored-accelerators", namespace="team-a")
        return {one["reason"] for one in found.get("status", {}).get("conditions", ())}

    installation.until(lambda: "PlacementInvalid" in reasons(), "the prefetch's status")
    found = run_doctor(installation.cluster, capsys)["prefetches"].splitlines()
    for name, (_, _, advice) in LATER.items():
        assert any(f"team-a/stored-{name}" in line and advice in line for line in found), name

    corrected = {"spec": {"placement": {"acceleratorTypes": None, "nodeSelector": {}}}}
    client.patch(API, "ModelPrefetch", "stored-accelerators", corrected, namespace="team-a")
    installation.until(lambda: "PlacementInvalid" not in reasons(), "the corrected prefetch")
    for name, (kind, _, _) in LATER.items():
        client.delete(API, kind, f"stored-{name}", namespace="team-a")
        released = {"metadata": {"finalizers": None}}
        client.patch(API, kind, f"stored-{name}", released, namespace="team-a")
        with pytest.raises(ApiError, match="not found"):
            client.get(API, kind, f"stored-{name}", namespace="team-a")
