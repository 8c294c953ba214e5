"""The EventRecorder: aggregation, expiry and failed writes."""

from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import EVENTS, MODEL_ARTIFACTS, NODE_MODEL_STORES
from gpustack_delivery.errors import ForbiddenError
from gpustack_delivery.kube.events import NORMAL, WARNING, EventRecorder
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import ManualClock

ARTIFACT = Metadata("model", "team", "uid-1")


def test_a_repeated_event_is_counted() -> None:
    """The same Event twice is one object with a count; another message is another object."""
    kube = EmulatedKube()
    clock = ManualClock()
    events = EventRecorder(kube, clock)
    events.record(MODEL_ARTIFACTS, ARTIFACT, WARNING, "AccessDenied", "HTTP 403")
    clock.advance(60)
    events.record(MODEL_ARTIFACTS, ARTIFACT, WARNING, "AccessDenied", "HTTP 403")
    events.record(MODEL_ARTIFACTS, ARTIFACT, NORMAL, "Resolved", "x" * 5000)
    denied, resolved = sorted(kube.all(EVENTS), key=lambda event: event["reason"])
    assert denied["count"] == 2
    assert denied["type"] == "Warning"
    assert denied["firstTimestamp"] < denied["lastTimestamp"]
    assert denied["metadata"]["namespace"] == "team"
    assert denied["involvedObject"] == {
        "apiVersion": "worker.gpustack.ai/v1alpha1",
        "kind": "ModelArtifact",
        "namespace": "team",
        "name": "model",
        "uid": "uid-1",
    }
    assert len(resolved["message"]) == 1024


def test_cluster_scoped_objects_have_their_events_in_default() -> None:
    kube = EmulatedKube()
    EventRecorder(kube, ManualClock()).record(
        NODE_MODEL_STORES, Metadata("n"), WARNING, "Bad", "why"
    )
    assert kube.all(EVENTS)[0]["metadata"]["namespace"] == "default"


def test_an_expired_event_is_recreated() -> None:
    """An Event that recurs after the API server has deleted it is created again with count 1."""
    kube = EmulatedKube()
    events = EventRecorder(kube, ManualClock())
    events.record(MODEL_ARTIFACTS, ARTIFACT, WARNING, "Bad", "why")
    kube.remove(EVENTS, kube.all(EVENTS)[0]["metadata"]["name"], "team")
    events.record(MODEL_ARTIFACTS, ARTIFACT, WARNING, "Bad", "why")
    assert [event["count"] for event in kube.all(EVENTS)] == [1]


def test_a_failed_write_is_ignored() -> None:
    """An Event that cannot be written is dropped, and written when it recurs."""
    kube = EmulatedKube()
    events = EventRecorder(kube, ManualClock())
    kube.next_errors = [ForbiddenError("no", code=403)]
    events.record(MODEL_ARTIFACTS, ARTIFACT, WARNING, "Bad", "why")
    assert kube.all(EVENTS) == []
    events.record(MODEL_ARTIFACTS, ARTIFACT, WARNING, "Bad", "why")
    assert len(kube.all(EVENTS)) == 1


def test_only_the_latest_events_are_remembered() -> None:
    kube = EmulatedKube()
    events = EventRecorder(kube, ManualClock())
    for number in range(600):
        events.record(MODEL_ARTIFACTS, ARTIFACT, WARNING, "Bad", str(number))
    events.record(MODEL_ARTIFACTS, ARTIFACT, WARNING, "Bad", "0")
    assert len(kube.all(EVENTS)) == 601
