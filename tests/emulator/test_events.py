"""Events are counted, combined and rate-limited as by Kubernetes' own components."""

import pytest

from emulator import Cluster
from emulator.clock import ManualClock
from emulator.contracts import Json
from emulator.events import Recorder

POD: Json = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "p", "namespace": "default", "uid": "u", "resourceVersion": "7"},
}


@pytest.fixture
def recorder(cluster: Cluster) -> Recorder:
    return Recorder(cluster.client, cluster.clock, "kubelet", "node-a")


def written(cluster: Cluster) -> list[tuple[str, int]]:
    """Return the message and count of each Event in the default namespace, oldest first."""
    events = cluster.client.list("v1", "Event", namespace="default")
    events.sort(key=lambda event: event["metadata"]["name"])
    return [(event["message"], event["count"]) for event in events]


def test_similar_events_are_combined(
    cluster: Cluster, clock: ManualClock, recorder: Recorder
) -> None:
    """From the tenth similar message on, one event holds the latest text. A pause resets that."""
    for number in range(12):
        recorder.warning(POD, "FailedMount", f"{number:02} GiB")
    combined = ("(combined from similar events): 11 GiB", 3)
    assert written(cluster) == [(f"{number:02} GiB", 1) for number in range(9)] + [combined]
    clock.advance(601)
    recorder.warning(POD, "FailedMount", "12 GiB")
    assert ("12 GiB", 1) in written(cluster)


def test_events_are_rate_limited_per_object(
    cluster: Cluster, clock: ManualClock, recorder: Recorder
) -> None:
    """Each object may have a burst of 25 events, and then one every five minutes."""
    for _ in range(40):
        recorder.warning(POD, "FailedMount", "no")
    assert written(cluster) == [("no", 25)]
    clock.advance(601)
    for _ in range(5):
        recorder.warning(POD, "FailedMount", "no")
    assert written(cluster) == [("no", 27)]
    other = {**POD, "metadata": {**POD["metadata"], "name": "q", "uid": "v"}}
    recorder.warning(other, "FailedMount", "no")
    assert written(cluster) == [("no", 27), ("no", 1)]


def test_deleted_event_is_recreated(cluster: Cluster, recorder: Recorder) -> None:
    recorder.warning(POD, "FailedMount", "no")
    (event,) = cluster.client.list("v1", "Event", namespace="default")
    cluster.client.delete("v1", "Event", event["metadata"]["name"], namespace="default")
    recorder.warning(POD, "FailedMount", "no")
    assert written(cluster) == [("no", 1)]


def test_event_in_a_missing_namespace_is_dropped(cluster: Cluster, recorder: Recorder) -> None:
    """An event that cannot be written is dropped, and the next one is written."""
    lost = {**POD, "metadata": {**POD["metadata"], "namespace": "nowhere"}}
    recorder.warning(lost, "FailedMount", "no")
    recorder.warning(POD, "FailedMount", "no")
    assert written(cluster) == [("no", 1)]
