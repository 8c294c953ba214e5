"""node-store#configuration-ownership: the object's lifecycle and the status webhooks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from itertools import permutations
from typing import Any, Final

import pytest

from spec_tests import contract
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import only
from spec_tests.targets import Unsupported
from spec_tests.warming import PrefetchWorld

EXTRA: Final = "authentication.kubernetes.io"
PLUGIN_ONLY: Final = "only the model-manager plugin writes a NodeModelStore's status"
BOUND: Final = "the plugin's token must be bound to its Pod"
OWN_NODE: Final = "the plugin writes only the status of the node its Pod runs on"
WORKER_ONLY: Final = "only the worker writes a ModelArtifact's status"
OTHER_DIGEST: Final = "sha256:" + "ab" * 32


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a world with a worker, two nodes and no plugin: the CSINodes are the test's to write."""
    # One name begins with the other, which a careless comparison takes for the same.
    return worlds(nodes=("node-a", "node-a2"), worker=True, plugins=False)


def set_driver(world: World, node: str, *, listed: bool) -> None:
    """Let a node's CSINode list the driver, or no longer; another vendor's is always there."""
    found = world.api.get("storage.k8s.io/v1", "CSINode", node)
    drivers = ["other.csi.example", contract.DRIVER] if listed else ["other.csi.example"]
    found["spec"] = {"drivers": [{"name": name, "nodeID": node} for name in drivers]}
    world.api.update(found)


def stored(world: World, node: str = "node-a") -> dict[str, Any]:
    """Let the worker create a node's object, and return it."""
    set_driver(world, node, listed=True)
    return world.until(
        lambda: world.nodes[node].store() or None, f"{node}'s object", within_seconds=60
    )


def plugin_pod(world: World, node: str, name: str = "plugin") -> dict[str, str]:
    """Create a Pod of the plugin's account on a node; return the extras of a token bound to it."""
    pod = world.api.create(
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": contract.OPERATOR_NAMESPACE},
            "spec": {
                "nodeName": node,
                "serviceAccountName": world.backend.plugin_user.rpartition(":")[2],
                "containers": [{"name": "main", "image": "plugin"}],
            },
        }
    )
    return {f"{EXTRA}/pod-name": name, f"{EXTRA}/pod-uid": pod["metadata"]["uid"]}


def write_status(
    world: World, store: Mapping[str, Any], user: str, extra: Mapping[str, str]
) -> tuple[int, str]:
    """Write a node's status as a given user, and return the response."""
    now = world.api.get(contract.API, "NodeModelStore", store["metadata"]["name"])
    now["status"] = {
        "observedGeneration": 1,
        "capacity": {"totalBytes": 1, "storedBytes": 0, "usedPercent": 0},
    }
    path = f"/apis/{contract.API}/nodemodelstores/{store['metadata']['name']}/status"
    return world.as_user(user, extra).put(path, now)


@pytest.mark.rule("NS-OWN-01", "NS-RES-01")
def test_the_node_store_is_created_when_the_driver_registers(world: World) -> None:
    """No object before CSINode lists the driver, and one of the Node's name soon after."""
    set_driver(world, "node-a", listed=False)
    set_driver(world, "node-a2", listed=False)
    world.advance(60)
    assert world.nodes["node-a"].store() == {}
    stored(world)
    assert world.nodes["node-a"].store()["metadata"]["name"] == "node-a"
    assert world.nodes["node-a2"].store() == {}, "a node without the driver has a store"


@pytest.mark.rule("NS-RES-02")
def test_the_node_store_is_owned_by_its_node(world: World) -> None:
    """The owner reference names the Node and carries its UID."""
    owner = only(stored(world)["metadata"]["ownerReferences"], "owner")
    node = world.api.get("v1", "Node", "node-a")
    assert (owner["apiVersion"], owner["kind"], owner["name"]) == ("v1", "Node", "node-a")
    assert owner["uid"] == node["metadata"]["uid"]


@pytest.mark.rule("NS-RES-03")
def test_the_spec_is_the_effective_configuration(world: World) -> None:
    """Watermarks, limits and the hub's endpoint are the Settings'."""
    spec = stored(world)["spec"]
    assert spec["watermarks"] == {"highPercent": 80, "lowPercent": 70}
    assert spec["download"]["concurrency"] == 8
    assert spec["download"].get("bytesPerSecond", 0) == 0
    assert spec["hub"]["huggingFaceEndpoint"] == world.hub.url


@pytest.mark.rule("NS-RES-03")
def test_the_spec_has_kubelets_thresholds(world: World) -> None:
    """spec.kubelet has the thresholds of a kubelet with default settings."""
    assert not any(node.configuration for node in world.backend.cluster.nodes)
    stored(world)
    thresholds = world.until(
        lambda: world.nodes["node-a"].store()["spec"].get("kubelet"),
        "kubelet's thresholds",
        within_seconds=60,
    )
    assert thresholds == {
        "nodefsAvailable": "10%",
        "imagefsAvailable": "15%",
        "imageGCHighThresholdPercent": 85,
    }


@pytest.mark.rule("NS-OWN-02")
def test_the_node_store_is_deleted_with_its_node(world: World) -> None:
    """Deleting the Node removes its object."""
    stored(world)
    world.api.delete("v1", "Node", "node-a")
    world.until(lambda: not world.nodes["node-a"].store(), "the object is gone", within_seconds=120)


def node_stores(world: World) -> list[str]:
    """Return the names of the world's nodes that have an object."""
    return [name for name, node in world.nodes.items() if node.store()]


@pytest.mark.rule("NS-OWN-03", "OP-UNI-01")
def test_deleting_the_csi_driver_removes_every_store(world: World) -> None:
    """Deleting the CSIDriver removes every object, and none is created while it is away."""
    for node in world.nodes:
        stored(world, node)
    PrefetchWorld(world).report("node-a", {"digest": OTHER_DIGEST, "state": "Ready"})
    world.api.delete("storage.k8s.io/v1", "CSIDriver", contract.DRIVER)
    world.expect("nodes with an object", lambda: node_stores(world), [], within_seconds=120)
    set_driver(world, "node-a2", listed=False)
    world.advance(1)
    set_driver(world, "node-a2", listed=True)
    world.stay_idle(60)
    assert node_stores(world) == []


@pytest.mark.rule("NS-OWN-03")
def test_a_new_worker_removes_the_stores_of_a_deleted_driver(world: World) -> None:
    """The objects go also if the CSIDriver was deleted while no worker ran."""
    stored(world)
    with world.worker_stopped():
        world.api.delete("storage.k8s.io/v1", "CSIDriver", contract.DRIVER)
    world.expect("nodes with an object", lambda: node_stores(world), [], within_seconds=120)


@pytest.mark.rule("NS-OWN-10")
def test_a_deleted_node_store_is_recreated(world: World) -> None:
    """The worker creates it again while the node runs the plugin."""
    uid = stored(world)["metadata"]["uid"]
    world.api.delete(contract.API, "NodeModelStore", "node-a")
    world.until(
        lambda: world.nodes["node-a"].store().get("metadata", {}).get("uid", uid) != uid,
        "a new object",
        within_seconds=60,
    )


@pytest.mark.rule("NS-OWN-11")
def test_the_node_store_survives_driver_deregistration(world: World) -> None:
    """A driver that leaves CSINode, as at every plugin restart, does not remove the object."""
    ready = {"type": "Ready", "status": "True", "reason": "Serving", "message": ""}
    ready["lastTransitionTime"] = "2026-01-01T00:00:00Z"
    store = stored(world)
    world.write_node_status(store, conditions=[ready])
    set_driver(world, "node-a", listed=False)
    world.advance(600)
    assert node_stores(world) == ["node-a"]
    assert world.nodes["node-a"].store()["metadata"]["uid"] == store["metadata"]["uid"]
    assert world.nodes["node-a"].condition("Ready") == ready


@pytest.mark.rule("NS-OWN-12")
def test_the_status_webhook_fails_closed(world: World) -> None:
    """A validating webhook with failurePolicy Fail judges updates of nodemodelstores/status."""
    kind = "ValidatingWebhookConfiguration"
    guards = [
        webhook
        for found in world.api.list("admissionregistration.k8s.io/v1", kind)
        for webhook in found["webhooks"]
        for rule in webhook["rules"]
        if {"nodemodelstores/status", "nodemodelstores/*", "*/status", "*/*"} & {*rule["resources"]}
        and {"UPDATE", "*"} & {*rule["operations"]}
    ]
    assert "Fail" in [guard["failurePolicy"] for guard in guards], "no guard has failurePolicy Fail"
    assert any(
        guard["failurePolicy"] == "Fail"
        and not any((guard.get("objectSelector") or {}).values())
        and not guard.get("matchConditions")
        for guard in guards
    ), "an objectSelector or matchConditions leave some updates unjudged"


def strangers(world: World, user: str) -> list[str]:
    """Return the admin, the other program, and users whose names are close to an account's."""
    account = user.rpartition(":")[2]
    programs = {world.backend.plugin_user, world.backend.worker_user} - {user, "admin"}
    return [
        "",
        *programs,
        f"system:serviceaccount:team-a:{account}",
        f"system:serviceaccount:{contract.OPERATOR_NAMESPACE}-2:{account}",
        contract.service_account_user(f"{account}-2"),
        contract.service_account_user(f"not-{account}"),
        f"other:{user}",
        account,
    ]


@pytest.mark.rule("NS-OWN-13")
def test_only_the_plugin_may_write_the_status(world: World) -> None:
    """The admin and other accounts with the right are refused, also a tenant's of the same name."""
    store, bound = stored(world), plugin_pod(world, "node-a")
    for user in strangers(world, world.backend.plugin_user):
        world.allow(user, "nodemodelstores/status", "update")
        for extra in (bound, {**bound, f"{EXTRA}/node-name": "node-a"}):
            code, message = with_right(world, partial(write_status, world, store, user, extra))
            assert code >= 400, f"the status that {user or 'the admin'} wrote was admitted"
            assert PLUGIN_ONLY in message


def with_right(world: World, write: Callable[[], tuple[int, str]]) -> tuple[int, str]:
    """Return the answer to a write once RBAC, which may lag behind a new binding, lets it pass."""
    return world.until(
        lambda: answer if "cannot update resource" not in (answer := write())[1] else None,
        "the test's own RoleBinding is in force",
    )


@pytest.mark.rule("NS-OWN-14")
def test_an_unbound_token_is_refused(world: World) -> None:
    """A token that does not say which Pod it belongs to is refused, even if it names the node."""
    store = stored(world)
    whole = {**plugin_pod(world, "node-a"), f"{EXTRA}/node-name": "node-a"}
    for kept in ([], ["pod-name"], ["pod-uid"], ["node-name"]):
        extra = {f"{EXTRA}/{key}": whole[f"{EXTRA}/{key}"] for key in kept}
        code, message = write_status(world, store, world.backend.plugin_user, extra)
        assert code >= 400, f"a token with only {kept} was admitted"
        assert BOUND in message


@pytest.mark.rule("NS-OWN-15")
def test_the_bound_pod_must_exist_with_its_uid(world: World) -> None:
    """A Pod that never was, a recreated one of the same name, and a tenant's are refused."""
    store, old = stored(world), plugin_pod(world, "node-a")
    user = world.backend.plugin_user
    world.remove_pod(contract.OPERATOR_NAMESPACE, "plugin")
    new = plugin_pod(world, "node-a")
    metadata = {"name": "theirs", "namespace": world.namespace("team-a")}
    spec = {"nodeName": "node-a", "containers": [{"name": "main", "image": "plugin"}]}
    theirs = world.api.create(
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    )
    tokens = {
        "that never was": {**new, f"{EXTRA}/pod-name": "never"},
        "that was recreated": old,
        "of another namespace": {
            f"{EXTRA}/pod-name": "theirs",
            f"{EXTRA}/pod-uid": theirs["metadata"]["uid"],
        },
    }
    for case, extra in tokens.items():
        code, _ = write_status(world, store, user, extra)
        assert code >= 400, f"the token of a Pod {case} was admitted"
    world.expect(
        "the answer to its token", lambda: write_status(world, store, user, new), (200, "")
    )


@pytest.mark.rule("NS-OWN-16")
def test_a_plugin_may_write_only_its_own_nodes_status(world: World) -> None:
    """A plugin writes its own node's status and is refused any other's."""
    user = world.backend.plugin_user
    for own, other in permutations(world.nodes):
        mine, theirs = stored(world, own), stored(world, other)
        extra = plugin_pod(world, own, f"plugin-{own}")
        assert write_status(world, mine, user, extra) == (200, "")
        code, message = write_status(world, theirs, user, extra)
        assert code >= 400, f"the plugin of {own} wrote the status of {other}"
        assert OWN_NODE in message


@pytest.mark.rule("NS-OWN-17")
def test_a_token_with_a_node_name_needs_no_pod_lookup(world: World) -> None:
    """Where the token carries its node, that is compared, and the Pod is not looked up."""
    user = world.backend.plugin_user
    for own, other in permutations(world.nodes):
        mine, theirs = stored(world, own), stored(world, other)
        unseen = {
            f"{EXTRA}/pod-name": "not-looked-up",
            f"{EXTRA}/pod-uid": "00000000-0000-0000-0000-000000000000",
            f"{EXTRA}/node-name": own,
        }
        assert write_status(world, mine, user, unseen) == (200, "")
        code, message = write_status(world, theirs, user, unseen)
        assert code >= 400, f"the plugin of {own} wrote the status of {other}"
        assert OWN_NODE in message


@pytest.mark.rule("NS-OWN-17", "NS-REQ-01")
@pytest.mark.parametrize("kubernetes", ["1.29", "1.30"])
def test_tokens_with_and_without_a_node_name_are_accepted(worlds: Worlds, kubernetes: str) -> None:
    """A plugin's own token passes the guard with the node's name in it and without."""
    world = worlds(worker=True, kubernetes=kubernetes)
    if kubernetes != world.options.kubernetes == "1.29":
        raise Unsupported("the test needs Kubernetes 1.30 or later; the cluster runs 1.29")
    world.until(
        lambda: world.node.store().get("status", {}).get("observedGeneration"),
        "the plugin has written its status",
        within_seconds=120,
    )


@pytest.mark.rule("NS-OWN-18")
def test_only_the_worker_may_write_artifact_status(world: World) -> None:
    """The admin, the plugin and a tenant's account with the worker's name are all refused."""
    artifact = world.artifact("mine")
    path = f"/apis/{contract.API}/namespaces/team-a/modelartifacts/mine/status"
    forged = {"manifestDigest": OTHER_DIGEST, "resolvedTime": "2026-01-01T00:00:00Z"}

    def write(user: str) -> tuple[int, str]:
        body = {**world.stored(artifact), "status": {"conditions": [], "resolved": forged}}
        return world.as_user(user, {}).put(path, body)

    world.stay_idle(5)  # the worker's own writes are over, and cause no conflict
    for user in strangers(world, world.backend.worker_user):
        world.allow(user, "modelartifacts/status", "update")
        code, message = with_right(world, partial(write, user))
        assert code >= 400, f"the status that {user or 'the admin'} wrote was admitted"
        assert WORKER_ONLY in message
