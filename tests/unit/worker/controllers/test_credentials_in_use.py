"""A credential that running Pods depend on is known to be bad within ten minutes."""

from collections.abc import Iterator

import pytest

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.consumers import MODEL_DEPLOYMENTS
from gpustack_delivery.api_types.resources import DRIVER_NAME, MODEL_ARTIFACTS, PODS
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.worker.public_api.tables import LAYOUTS
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.controllers.artifact_harness import (
    DENIED,
    DEPLOYMENT,
    HEALTHY,
    ArtifactHarness,
)
from tests.unit.worker.controllers.test_bucket_checks import SOURCE, Bucket, put_secret
from tests.unit.worker.controllers.test_token_checks import COUNT, sharing_a_secret, store_token
from tests.unit.worker.fake_hub import FakeHub, HugeHub

REVOKED = "False/AccessDenied True/AccessDenied"


def run_pod(kube: EmulatedKube, artifact: str, named: str = "hub") -> None:
    csi = {"driver": DRIVER_NAME, "volumeAttributes": {"artifactName": artifact}}
    csi["nodePublishSecretRef"] = {"name": named}
    spec = {
        "volumes": [{"name": "m", "csi": csi}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "m", "mountPath": "/m"}]}],
    }
    metadata = {"name": artifact, "namespace": "team"}
    kube.put(PODS, {"metadata": metadata, "spec": spec, "status": {"phase": "Running"}})


def wait(run: ArtifactHarness, minutes: int) -> None:
    for _ in range(minutes):
        run.advance(60)


def revoked(run: ArtifactHarness) -> set[str]:
    found = map(ModelArtifact.from_wire, run.kube.all(MODEL_ARTIFACTS))
    return {one.metadata.name for one in found if not one.status.is_resolved}


class Mirror(FakeHub):
    """A hub without an identity endpoint, whose only private model is org/m7."""

    def accepts(self, token):
        raise SourceError(ResolutionReason.ACCESS_DENIED, "HTTP 404")

    def probe(self, repository, commit, token, patterns=None):
        self.calls.append("probe")
        if repository == "org/m7" and not (token and self.accepted):
            raise DENIED


@pytest.fixture
def run(request: pytest.FixtureRequest) -> Iterator[ArtifactHarness]:
    """Running Pods use twelve artifacts, which share a Secret."""
    kube = sharing_a_secret()
    for number in range(COUNT):
        run_pod(kube, f"m{number}")
    with ArtifactHarness(kube, getattr(request, "param", FakeHub)()) as harness:
        harness.hub.calls.clear()
        yield harness


def test_one_request_serves_all_artifacts_and_changes_no_status(run: ArtifactHarness) -> None:
    before = run.kube.all(MODEL_ARTIFACTS)
    wait(run, 17)
    assert run.hub.calls == ["accepts"] * 2
    assert run.kube.all(MODEL_ARTIFACTS) == before


def test_a_secret_that_no_pod_depends_on_is_not_tried() -> None:
    with ArtifactHarness(sharing_a_secret()) as run:
        run.hub.calls.clear()
        run.advance(3600)
        assert run.hub.calls == []
        run_pod(run.kube, "m3")
        run.until(lambda: run.hub.calls == ["accepts"])


def test_a_withdrawn_token_revokes_after_two_refusals(run: ArtifactHarness) -> None:
    run.hub.probe_error, run.hub.accepted = DENIED, False
    wait(run, 8)
    assert not revoked(run)
    cells = {LAYOUTS["modelartifacts"].cells(one)[-1] for one in run.kube.all(MODEL_ARTIFACTS)}
    assert cells == {"True,Degraded"}
    wait(run, 1)
    assert len(revoked(run)) == COUNT


def test_an_outage_is_no_refusal_and_does_not_postpone_one(run: ArtifactHarness) -> None:
    before = run.kube.all(MODEL_ARTIFACTS)
    run.hub.down()
    wait(run, 10)
    assert run.kube.all(MODEL_ARTIFACTS) == before
    run.hub.error, run.hub.probe_error, run.hub.accepted = None, DENIED, False
    wait(run, 2)
    assert len(revoked(run)) == COUNT


@pytest.mark.parametrize("run", [Mirror], indirect=True)
@pytest.mark.parametrize("rounds", [0, 5])
def test_at_a_mirror_public_models_do_not_hide_the_refusal(
    run: ArtifactHarness, rounds: int
) -> None:
    wait(run, 8 * rounds)
    # Two requests tell whether a model is public. Then one public and one private model are asked.
    assert len(run.hub.calls) <= 2 * COUNT + 2 * rounds
    run.hub.accepted = False
    wait(run, 9)
    assert revoked(run) == {"m7"}


@pytest.mark.parametrize("run", [HugeHub], indirect=True)
def test_long_listings_do_not_postpone_a_refusal(run: ArtifactHarness) -> None:
    """A check that reads more than a small query may is interrupted, which is no outage."""
    run.hub.probe_error, run.hub.accepted = DENIED, False
    wait(run, 9)
    assert len(revoked(run)) == COUNT


def test_the_engine_of_a_deployment_depends_on_the_secret_without_a_volume() -> None:
    with ArtifactHarness() as run:
        store_token(run.kube, "hf_first")
        run.kube.put(MODEL_DEPLOYMENTS, DEPLOYMENT)
        run.create({"huggingFace": {"repository": "org/m", "secretRef": {"name": "hub"}}})
        run.hub.probe_error, run.hub.accepted = DENIED, False
        wait(run, 9)
        assert run.condition_summary == REVOKED


def test_a_bucket_is_asked_once_and_its_refusal_revokes() -> None:
    bucket = Bucket()
    with ArtifactHarness(hub=bucket) as run:
        put_secret(run, token="t")
        run_pod(run.kube, "model", "lake")
        run.create(SOURCE)
        bucket.requests = 0
        wait(run, 8)
        assert (bucket.requests, run.condition_summary) == (1, HEALTHY)
        bucket.denied = {"", "model.sig", *bucket.objects}
        wait(run, 9)
        assert run.condition_summary == REVOKED


def test_a_credential_is_tried_as_soon_as_it_expires() -> None:
    bucket = Bucket()
    with ArtifactHarness(hub=bucket) as run:
        put_secret(run, token="t", expiry=str(int(run.clock.now()) + 120))
        run_pod(run.kube, "model", "lake")
        run.create(SOURCE)
        bucket.denied = {"", "model.sig", *bucket.objects}
        wait(run, 2)
        assert run.condition_summary == "True/Resolved True/AccessDenied True/Expired"
