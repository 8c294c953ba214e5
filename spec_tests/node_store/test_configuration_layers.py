"""node-store#configuration-ownership: where a node's configuration comes from, and what is kept."""

from __future__ import annotations

from typing import Any, Final

import pytest

from spec_tests.scenario import World, Worlds
from spec_tests.targets import ProgramExited
from spec_tests.warming import PrefetchWorld

HALF_AN_HOUR: Final = 1800


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a worker and one registered node; the test sets its kubelet's configuration."""
    world = worlds(worker=True, plugins=False)
    PrefetchWorld(world).register("node-a")
    return world


def spec(world: World) -> dict[str, Any]:
    """Return the node's configuration, empty while it has none."""
    found: dict[str, Any] = world.node.store().get("spec", {})
    return found


def emulated_node(world: World) -> Any:
    """Return the emulated node, whose kubelet responses the test controls."""
    (found,) = world.backend.cluster.nodes
    return found


@pytest.mark.rule("NS-OWN-04", "OP-CAP-02")
def test_a_setting_reaches_the_node_within_a_minute(world: World) -> None:
    """Each node Setting appears in the NodeModelStore's spec within a minute."""
    before = world.node.store()["metadata"]["generation"]
    wanted = {
        "model-store-high-watermark": "90",
        "model-store-low-watermark": "60",
        "model-store-download-concurrency": "4",
        "model-store-download-bandwidth": "100Mi",
        "model-store-peer-sync": "false",
        "model-artifact-no-proxy": "internal.example",
        "model-artifact-https-proxy": "http://proxy.example:3128",
        "model-artifact-modelscope-endpoint": "https://mirror.example",
        "model-artifact-ca-bundle": "company-ca",
    }
    for name, value in wanted.items():
        world.set_setting(name, value)
    world.advance(60)
    found = spec(world)
    assert found["watermarks"] == {"highPercent": 90, "lowPercent": 60}
    assert found["download"] == {"concurrency": 4, "bytesPerSecond": 100 << 20}
    assert found["peerSyncEnabled"] is False
    assert found["hub"]["noProxy"] == "internal.example"
    assert found["hub"]["httpsProxy"] == "http://proxy.example:3128"
    assert found["hub"]["modelScopeEndpoint"] == "https://mirror.example"
    assert found["hub"]["caBundleConfigMap"] == "company-ca"
    assert world.node.store()["metadata"]["generation"] > before


@pytest.mark.rule("NS-OWN-04")
def test_a_store_overrides_a_setting(world: World) -> None:
    """The layers are merged field by field; the Setting counts again when the store is gone."""
    warming = PrefetchWorld(world)
    warming.store(download={"concurrency": 3})
    world.set_setting("model-store-download-concurrency", "4")
    world.set_setting("model-store-download-bandwidth", "1Mi")
    world.advance(60)
    assert spec(world)["download"] == {"concurrency": 3, "bytesPerSecond": 1 << 20}
    assert spec(world)["store"] == "pool"
    warming.delete("ModelStore", "pool")
    world.advance(60)
    assert spec(world)["download"] == {"concurrency": 4, "bytesPerSecond": 1 << 20}


@pytest.mark.rule("NS-OWN-05")
@pytest.mark.parametrize(
    ("name", "wrong"),
    [
        ("model-store-download-concurrency", "65"),
        ("model-store-download-concurrency", "many"),
        ("model-store-high-watermark", "96"),
        ("model-store-low-watermark", "80"),
        ("model-artifact-huggingface-endpoint", "ftp://hub.example"),
        ("model-artifact-https-proxy", "http://user:secret@proxy.example"),
        ("model-store-download-bandwidth", "-1"),
    ],
)
def test_an_invalid_setting_keeps_the_last_valid_value(world: World, name: str, wrong: str) -> None:
    """The last valid value stays, while other Settings still arrive."""
    world.set_setting("model-artifact-no-proxy", "before.example")
    world.advance(60)
    before = spec(world)
    world.set_setting(name, wrong)
    world.set_setting("model-artifact-no-proxy", "after.example")
    world.advance(60)
    before["hub"]["noProxy"] = "after.example"
    assert spec(world) == before


@pytest.mark.rule("NS-OWN-06", "OP-CAP-02")
def test_kubelets_thresholds_are_read_every_half_hour(world: World) -> None:
    """Thresholds are read from configz periodically."""
    assert spec(world)["kubelet"]["imageGCHighThresholdPercent"] == 85
    emulated_node(world).configuration["imageGCHighThresholdPercent"] = 70
    emulated_node(world).configuration["evictionHard"] = {"nodefs.available": "20%"}
    world.advance(HALF_AN_HOUR)
    world.advance(60)
    assert spec(world)["kubelet"]["imageGCHighThresholdPercent"] == 70
    assert spec(world)["kubelet"]["nodefsAvailable"] == "20%"


@pytest.mark.rule("NS-OWN-06")
def test_kubelets_thresholds_are_read_when_the_object_is_written(world: World) -> None:
    """A spec update rereads kubelet's thresholds without waiting half an hour."""
    kubelet = emulated_node(world).configuration
    assert spec(world)["kubelet"]["imageGCHighThresholdPercent"] == 85
    kubelet["imageGCHighThresholdPercent"] = 70
    world.set_setting("model-store-download-concurrency", "4")
    world.until(
        lambda: spec(world)["kubelet"]["imageGCHighThresholdPercent"] == 70,
        "a fresh reading",
        within_seconds=60,
    )
    assert spec(world)["download"]["concurrency"] == 4


@pytest.mark.rule("NS-OWN-07")
def test_a_failed_configz_read_keeps_the_last_thresholds(world: World) -> None:
    """A kubelet that does not answer for an hour changes nothing."""
    before = spec(world)["kubelet"]
    emulated_node(world).stop_kubelet()
    world.advance(2 * HALF_AN_HOUR)
    world.set_setting("model-store-download-concurrency", "4")
    world.advance(60)
    assert spec(world)["download"]["concurrency"] == 4
    assert spec(world)["kubelet"] == before


@pytest.mark.rule("NS-OWN-07")
def test_thresholds_are_absent_until_configz_is_read(worlds: Worlds) -> None:
    """The NodeModelStore is created without spec.kubelet."""
    world = worlds(worker=True, plugins=False)
    emulated_node(world).stop_kubelet()
    PrefetchWorld(world).register("node-a")
    assert spec(world)["watermarks"]["highPercent"] == 80
    assert "kubelet" not in spec(world)


@pytest.mark.rule("NS-OWN-08")
def test_the_plugin_has_no_access_to_nodes_proxy(world: World) -> None:
    """Its account holds no right on nodes/proxy, and the worker's holds the one it needs."""

    def allowed(user: str, verb: str) -> bool:
        review = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SubjectAccessReview",
            "spec": {
                "user": user,
                "groups": ["system:authenticated", "system:serviceaccounts"],
                "resourceAttributes": {
                    "verb": verb,
                    "resource": "nodes",
                    "subresource": "proxy",
                    "name": "node-a",
                },
            },
        }
        answer: dict[str, Any] = world.admin.create(
            "/apis/authorization.k8s.io/v1/subjectaccessreviews", review
        )
        return bool(answer["status"]["allowed"])

    verbs = ("get", "create", "update", "patch", "delete")
    assert not any(allowed(world.backend.plugin_user, verb) for verb in verbs)
    assert allowed(world.backend.worker_user, "get")


@pytest.mark.rule("NS-OWN-04")
def test_an_unchanged_node_store_is_not_rewritten(world: World) -> None:
    """The NodeModelStore is not written during an hour without changes."""
    world.advance(120)
    before = world.node.store()["metadata"]["resourceVersion"]
    world.advance(2 * HALF_AN_HOUR)
    assert world.node.store()["metadata"]["resourceVersion"] == before


@pytest.mark.rule("NS-OWN-19")
@pytest.mark.parametrize("unserved", [(), ("selfsubjectreviews",), ("tokenreviews",)])
def test_the_worker_discovers_its_username(worlds: Worlds, unserved: tuple[str, ...]) -> None:
    """With either kind of review, the worker's status writes pass its own webhook."""
    world = worlds(worker=True, plugins=False, unserved=unserved)
    assert world.resolved(world.artifact())


@pytest.mark.rule("NS-OWN-19")
def test_the_worker_exits_if_it_cannot_discover_its_username(worlds: Worlds) -> None:
    """The worker exits if neither SelfSubjectReview nor TokenReview works."""
    with pytest.raises(ProgramExited):
        worlds(worker=True, plugins=False, unserved=("selfsubjectreviews", "tokenreviews"))
