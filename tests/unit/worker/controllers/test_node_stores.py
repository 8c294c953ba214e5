"""The NodeModelStore controller: drift, invalid Settings and deleted Nodes."""

from copy import deepcopy
from dataclasses import replace

from gpustack_delivery.api_types.node_store import ZONE_LABEL
from gpustack_delivery.api_types.resources import EVENTS, NODE_MODEL_STORES, NODES
from gpustack_delivery.decisions import settings
from spec_tests.waiting import eventually
from tests.unit import emulated_kube
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.controllers.node_store_harness import cluster, running, spec
from tests.unit.worker.harness import add_node, set_setting


def owners(kube: EmulatedKube) -> list[str]:
    """Return the UIDs of the NodeModelStore's owners."""
    found = kube.stored(NODE_MODEL_STORES, "node-a")
    return [owner["uid"] for owner in found["metadata"]["ownerReferences"]]


def test_a_foreign_edit_is_reverted() -> None:
    """Changed fields and a removed owner are restored, and added fields are removed."""
    kube = cluster()
    with running(kube) as run:
        run.until(lambda: spec(kube))
        before = spec(kube)
        edit = {"store": "other", "download": {"concurrency": 64, "bytesPerSecond": 5}}
        kube.merge_patch(NODE_MODEL_STORES, "node-a", {"spec": edit})
        run.until(lambda: spec(kube) == before)
        kube.merge_patch(NODE_MODEL_STORES, "node-a", {"metadata": {"ownerReferences": []}})
        eventually(lambda: kube.all(NODE_MODEL_STORES)[0]["metadata"].get("ownerReferences"))


def test_a_store_follows_the_zone_of_its_node():
    kube = cluster()

    def labels():
        return kube.stored(NODE_MODEL_STORES, "node-a")["metadata"].get("labels") or {}

    def label(resource, zone):
        kube.merge_patch(resource, "node-a", {"metadata": {"labels": {ZONE_LABEL: zone}}})

    with running(kube) as run:
        run.until(lambda: spec(kube))
        label(NODES, "a")
        run.until(lambda: labels() == {ZONE_LABEL: "a"})
        label(NODE_MODEL_STORES, "edited")
        run.until(lambda: labels() == {ZONE_LABEL: "a"})
        label(NODES, None)
        run.until(lambda: not labels())
        assert spec(kube)


def test_a_bad_setting_is_reported_and_changes_nothing() -> None:
    """The last valid value stays, an Event names the check, and a correction applies at once."""
    kube = cluster()
    with running(kube) as run:
        run.until(lambda: spec(kube))
        set_setting(kube, settings.DOWNLOAD_CONCURRENCY, "many")
        run.until(lambda: kube.all(EVENTS))
        assert spec(kube)["download"]["concurrency"] == 8
        (event,) = kube.all(EVENTS)
        assert event["involvedObject"]["name"] == settings.SECRET_NAME
        assert "model-store-download-concurrency must be a whole number" in event["message"]
        set_setting(kube, settings.DOWNLOAD_CONCURRENCY, "5")
        eventually(lambda: spec(kube)["download"]["concurrency"] == 5)


def test_a_source_that_an_outdated_crd_lacks_holds_up_nothing_else(monkeypatch, caplog) -> None:
    outdated = deepcopy(emulated_kube.definitions())
    (crd,) = (one for one in outdated if one["spec"]["names"]["kind"] == NODE_MODEL_STORES.kind)
    schema = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    del schema["properties"]["spec"]["properties"]["hub"]["properties"]["azureAccounts"]
    monkeypatch.setattr(emulated_kube, "definitions", lambda: outdated)
    kube = cluster()
    set_setting(kube, settings.AZURE_ACCOUNTS, "https://acme.blob.core.windows.net")
    with running(kube) as run:
        run.until(lambda: spec(kube))
        set_setting(kube, settings.DOWNLOAD_CONCURRENCY, "5")
        eventually(lambda: spec(kube)["download"]["concurrency"] == 5)
    assert caplog.text.count("the CRD lacks spec.hub.azureAccounts") == 1


def test_a_misspelled_setting_is_reported() -> None:
    """An Event suggests the right name for a misspelled key, and unrelated keys are ignored."""
    kube = cluster()
    with running(kube) as run:
        run.until(lambda: spec(kube))
        set_setting(kube, replace(settings.DOWNLOAD_CONCURRENCY, name="license-key"), "x")
        set_setting(kube, replace(settings.HIGH_WATERMARK, name="model_store_high_watermarks"), "9")
        run.until(lambda: kube.all(EVENTS))
        (event,) = kube.all(EVENTS)
        assert "model_store_high_watermarks is not a Setting" in event["message"]
        assert event["message"].endswith("use model-store-high-watermark")


def test_last_valid_value_outlives_the_worker() -> None:
    """While a Setting is invalid, a new leader takes its last valid value from a NodeModelStore."""
    kube = cluster()
    set_setting(kube, settings.DOWNLOAD_CONCURRENCY, "5")
    with running(kube) as run:
        run.until(lambda: spec(kube)["download"]["concurrency"] == 5)
        set_setting(kube, settings.DOWNLOAD_CONCURRENCY, "many")
        run.settle()
    with running(kube) as run:
        set_setting(kube, settings.DOWNLOAD_CONCURRENCY, "more")
        run.settle()
        assert spec(kube)["download"]["concurrency"] == 5
        add_node(kube, "node-b")
        run.settle()
        assert spec(kube, "node-b") == spec(kube)
        set_setting(kube, settings.DOWNLOAD_CONCURRENCY, "6")
        run.until(lambda: spec(kube, "node-b"))
        assert spec(kube)["download"]["concurrency"] == 6


def test_only_unowned_stores_of_deleted_nodes_are_removed() -> None:
    kube = cluster()
    orphan = {"metadata": {"name": "ghost"}, "spec": {}}
    kube.put(NODE_MODEL_STORES, orphan)
    with running(kube) as run:
        run.until(lambda: spec(kube))
        eventually(lambda: kube.find(NODE_MODEL_STORES, "ghost") is None)
        kube.remove(NODES, "node-a")
        run.settle()
        assert spec(kube)
        kube.delete(NODE_MODEL_STORES, "node-a")
        run.settle()
        assert spec(kube) == {}


def test_a_recreated_node_owns_its_store() -> None:
    """The new Node becomes the NodeModelStore's owner, also after a late garbage collection."""
    kube = cluster()
    with running(kube) as run:
        run.until(lambda: spec(kube))
        kube.remove(NODES, "node-a")
        again = {"name": "node-a", "uid": "another", "labels": {"pool": "gpu"}}
        kube.put(NODES, {"metadata": again})
        run.settle()
        assert owners(kube) == ["another"]
        kube.delete(NODE_MODEL_STORES, "node-a")
        run.until(lambda: spec(kube))
        assert owners(kube) == ["another"]


def test_terminating_objects_are_skipped() -> None:
    kube = cluster()
    leaving = {"name": "node-b", "uid": "u", "deletionTimestamp": "2026-09-25T06:00:00Z"}
    add_node(kube, "node-b")
    kube.put(NODES, {"metadata": leaving})
    held = {"name": "node-a", "deletionTimestamp": "2026-09-25T06:00:00Z", "finalizers": ["x/y"]}
    kube.put(NODE_MODEL_STORES, {"metadata": held, "spec": {}})
    with running(kube) as run:
        run.settle()
    assert kube.count("apply") == 0
