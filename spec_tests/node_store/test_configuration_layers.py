"""node-store#configuration-ownership: where a node's configuration comes from, and what is kept."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import pytest

from emulator.errors import ApiError
from spec_tests import contract
from spec_tests.judging import ADDITION
from spec_tests.scenario import World, Worlds
from spec_tests.targets import Inapplicable, Missing, ProgramExited
from spec_tests.targets.manifest import MODEL_MANAGER, STAND_IN_ACCOUNT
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
def test_a_setting_reaches_the_node_within_a_minute(world: World, target: Any) -> None:
    """Each node Setting appears in the NodeModelStore's spec within a minute, and so leaves it."""
    before, defaults = world.node.store()["metadata"]["generation"], spec(world)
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
    if "peer-sync" in target.features:
        assert found["peerSyncEnabled"] is False
    assert found["hub"]["noProxy"] == "internal.example"
    assert found["hub"]["httpsProxy"] == "http://proxy.example:3128"
    if "modelscope" in target.features:
        assert found["hub"]["modelScopeEndpoint"] == "https://mirror.example"
    assert found["hub"]["caBundleConfigMap"] == "company-ca"
    assert world.node.store()["metadata"]["generation"] > before
    for name in wanted:
        world.set_setting(name, None)
    world.advance(60)
    for section in ("watermarks", "download", "hub"):
        now, then = ({k: v for k, v in of[section].items() if v} for of in (spec(world), defaults))
        assert now == then, f"{section} after the Settings were removed"


@pytest.mark.rule("NS-OWN-04")
def test_a_store_overrides_a_setting(world: World, target: Any) -> None:
    """The layers are merged field by field; the Setting counts again when the store is gone."""
    if "prefetch" not in target.levels:
        raise Inapplicable("ModelStores belong to the level prefetch, which is not claimed")
    warming = PrefetchWorld(world)
    warming.store(download={"concurrency": 3})
    world.set_setting("model-store-download-concurrency", "4")
    world.set_setting("model-store-download-bandwidth", "1Mi")
    world.advance(60)
    assert spec(world)["download"] == {"concurrency": 3, "bytesPerSecond": 1 << 20}
    warming.delete("ModelStore", "pool")
    world.advance(60)
    assert spec(world)["download"] == {"concurrency": 4, "bytesPerSecond": 1 << 20}


@pytest.mark.rule("NS-OWN-04")
def test_a_setting_that_changed_without_a_worker_arrives(world: World) -> None:
    """A worker that starts brings existing objects up to date."""
    with world.worker_stopped():
        world.set_setting("model-store-download-concurrency", "4")
    world.expect("download.concurrency", lambda: spec(world)["download"]["concurrency"], 4)


VALID: Final = {
    "model-store-download-concurrency": "64",
    "model-store-high-watermark": "95",
    "model-store-low-watermark": "1",
    "model-artifact-huggingface-endpoint": "https://hub.example",
    "model-artifact-https-proxy": "http://proxy.example",
    "model-store-download-bandwidth": "1",
}
"""Values at the limits, none of them a default."""
INVALID: Final = (
    ("model-store-download-concurrency", "65"),
    ("model-store-download-concurrency", "0"),
    ("model-store-download-concurrency", "many"),
    ("model-store-high-watermark", "96"),
    ("model-store-low-watermark", "95"),
    ("model-store-low-watermark", "0"),
    ("model-artifact-huggingface-endpoint", "ftp://hub.example"),
    ("model-artifact-https-proxy", "http://user:secret@proxy.example"),
    ("model-store-download-bandwidth", "-1"),
)


def configured(world: World) -> dict[str, Any]:
    """Store the valid Settings, and return the spec when the last of them has arrived."""
    for name, value in VALID.items():
        world.set_setting(name, value)
    world.expect("bytesPerSecond", lambda: spec(world)["download"].get("bytesPerSecond"), 1)
    return spec(world)


@pytest.mark.rule("NS-OWN-05")
def test_an_invalid_setting_keeps_the_last_valid_value(world: World) -> None:
    """The spec has neither the invalid value nor the default in place of the last valid one."""
    before = configured(world)
    for name, wrong in INVALID:
        world.set_setting(name, wrong)
        world.stay_idle(60)
        assert spec(world) == before, f"after {name}={wrong}"
        world.set_setting(name, VALID[name])


@pytest.mark.rule("NS-OWN-05")
def test_the_last_valid_value_outlasts_a_restart(world: World) -> None:
    """A worker that has never seen the valid value leaves it in the spec."""
    before = configured(world)
    with world.worker_stopped():
        world.set_setting("model-store-download-concurrency", "65")
    world.stay_idle(60)
    assert spec(world) == before


@pytest.mark.rule("NS-OWN-05")
def test_invalid_watermarks_of_a_store_reach_no_node(world: World) -> None:
    """Such a store is refused, or else it leaves the spec's watermarks as they are."""
    before = spec(world)["watermarks"]
    for high, low in ((70, 70), (96, 50), (60, 0)):
        with suppress(ApiError):
            warming = PrefetchWorld(world)
            warming.store(watermarks={"highPercent": high, "lowPercent": low})
            world.stay_idle(60)
            assert spec(world)["watermarks"] == before
            warming.delete("ModelStore", "pool")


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
@ADDITION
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
def test_a_new_worker_keeps_the_last_thresholds(world: World) -> None:
    """A worker that has never read a kubelet leaves the earlier reading in the spec."""
    node = emulated_node(world)
    before = spec(world)["kubelet"]
    with world.worker_stopped():
        node.stop_kubelet()
        world.set_setting("model-store-download-concurrency", "4")
    world.expect("download.concurrency", lambda: spec(world)["download"]["concurrency"], 4)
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
    """Its account holds no right on nodes/proxy, by name or through its groups."""
    if world.backend.plugin_user == contract.service_account_user(STAND_IN_ACCOUNT):
        raise Missing(MODEL_MANAGER, "the implementation has no model-manager")

    def allowed(user: str, verb: str) -> bool:
        review = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SubjectAccessReview",
            "spec": {
                "user": user,
                "groups": [
                    "system:authenticated",
                    "system:serviceaccounts",
                    f"system:serviceaccounts:{contract.OPERATOR_NAMESPACE}",
                ],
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
    granted = [verb for verb in verbs if allowed(world.backend.plugin_user, verb)]
    assert not granted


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
