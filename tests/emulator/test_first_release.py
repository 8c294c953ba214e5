"""The emulator's Python API still accepts the arguments of its first release."""

import pytest
import requests

from emulator import Cluster
from emulator.clock import ManualClock
from emulator.hubs import Habits
from emulator.node import NodeOptions


def test_node_options_set_the_status_the_disk_and_the_kubelet_configuration() -> None:
    options = NodeOptions({"nvidia.com/gpu": "8"}, 1 << 20, {"imageGCHighThresholdPercent": 70})
    with Cluster() as cluster:
        node = cluster.add_node("node-a", options=options)
        status = cluster.client.get("v1", "Node", "node-a")["status"]
        assert status["allocatable"]["nvidia.com/gpu"] == "8"
        assert node.disk.usage(node.cache_root).total_bytes == 1 << 20
        assert (node.configz() or {})["kubeletconfig"]["imageGCHighThresholdPercent"] == 70


def test_the_model_scope_listing_limit_is_configurable() -> None:
    with Cluster() as cluster:
        hub = cluster.add_model_scope(habits=Habits(listing_entries=1))
        hub.add_repository("org/model", {"a": b"1", "b": b"2"})
        listing = requests.get(f"{hub.url}/api/v1/models/org/model/repo/files", timeout=10)
        assert len(listing.json()["Data"]["Files"]) == 1


def test_patience_seconds_is_an_alias_of_the_idle_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    waits = []

    def wait(_: object, *, timeout_seconds: float, **__: object) -> None:
        waits.append(timeout_seconds)

    for module in ("clock", "cluster"):
        monkeypatch.setattr(f"emulator.{module}.wait_until_idle", wait)
    ManualClock(patience_seconds=1).wait_idle()
    ManualClock(idle_timeout_seconds=2).wait_idle()
    with Cluster() as cluster:
        cluster.settle(patience_seconds=3)
        cluster.settle(timeout_seconds=4)
        cluster.settle(5)
    assert waits == [1, 2, 3, 4, 5]
