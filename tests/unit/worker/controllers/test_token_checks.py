"""A token is checked once for each version of its Secret, however many artifacts use it."""

from gpustack_delivery.api_types.resources import EVENTS, MODEL_ARTIFACTS, SECRETS
from gpustack_delivery.kube.objects import list_all
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import secret_data
from tests.unit.worker.controllers.artifact_harness import DAY, DENIED, ArtifactHarness
from tests.unit.worker.fake_hub import FakeHub, HugeHub

COUNT = 12


def store_token(kube: EmulatedKube, token: str) -> None:
    metadata = {"name": "hub", "namespace": "team"}
    kube.put(SECRETS, {"metadata": metadata, "data": secret_data({"token": token})})


def sharing_a_secret() -> EmulatedKube:
    kube = EmulatedKube()
    store_token(kube, "hf_first")
    for number in range(COUNT):
        source = {"repository": f"org/m{number}", "revision": "main", "secretRef": {"name": "hub"}}
        metadata = {"name": f"m{number}", "namespace": "team"}
        kube.put(
            MODEL_ARTIFACTS, {"metadata": metadata, "spec": {"source": {"huggingFace": source}}}
        )
    return kube


def test_a_token_is_checked_once_for_each_version() -> None:
    kube, hub = sharing_a_secret(), FakeHub()
    with ArtifactHarness(kube, hub):
        assert hub.calls.count("accepts") == 1
    with ArtifactHarness(kube, hub) as harness:
        assert hub.calls.count("accepts") == 1
        store_token(kube, "hf_second")
        harness.settle()
        assert hub.calls.count("accepts") == 2


def test_a_token_that_expires_is_found_out_for_every_artifact() -> None:
    kube, hub = sharing_a_secret(), FakeHub()
    with ArtifactHarness(kube, hub) as harness:
        hub.probe_error, hub.accepted = DENIED, False
        harness.advance(DAY)
        for _ in range(10):
            harness.advance(60)
        # At the first resolution, at the first refusal, and at its confirmation.
        assert hub.calls.count("accepts") == 3
        events = [one for one in list_all(kube, EVENTS) if one["reason"] == "InvalidToken"]
        assert len({one["involvedObject"]["name"] for one in events}) == COUNT


def test_an_interrupted_query_does_not_use_up_the_check_of_a_new_token() -> None:
    kube, hub = sharing_a_secret(), HugeHub()
    with ArtifactHarness(kube, hub) as harness:
        hub.accepted = False
        store_token(kube, "hf_second")
        harness.settle()
        events = [one for one in list_all(kube, EVENTS) if one["reason"] == "InvalidToken"]
        assert len({one["involvedObject"]["name"] for one in events}) == COUNT
