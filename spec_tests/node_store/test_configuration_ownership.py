"""node-store#configuration-ownership: the object's lifecycle and the status webhooks."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import permutations
from typing import Any, Final

import pytest

from emulator.faults import Refuse
from spec_tests import contract
from spec_tests.judging import OVERLAPS, judging
from spec_tests.scenario import World, Worlds
from spec_tests.store_writers import (
    EXTRA,
    expect_denial,
    plugin_pod,
    set_driver,
    stored,
    write_status,
)
from spec_tests.strict_dict import only
from spec_tests.targets import Unsupported
from spec_tests.warming import PrefetchWorld

pytestmark = pytest.mark.worker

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


@pytest.mark.rule("NS-OWN-01", "NS-RES-01")
def test_the_node_store_is_created_when_the_driver_registers(world: World) -> None:
    """Two nodes list only another vendor's driver, and then one lists ours too. Only then, and only
    for that node, the worker creates a NodeModelStore with the Node's name.
    """
    set_driver(world, "node-a", listed=False)
    set_driver(world, "node-a2", listed=False)
    world.advance(60)
    assert node_stores(world) == [], "NodeModelStores while no CSINode lists the driver"
    stored(world)
    assert node_stores(world) == ["node-a"], "NodeModelStores while only node-a lists the driver"


@pytest.mark.rule("NS-RES-02")
def test_the_node_store_is_owned_by_its_node(world: World) -> None:
    """The worker creates the NodeModelStores of two nodes. Each has one owner reference, with the
    name and UID of its own Node.
    """
    for name in world.nodes:
        owner = only(stored(world, name)["metadata"]["ownerReferences"], "owner reference")
        uid = world.api.get("v1", "Node", name)["metadata"]["uid"]
        expected = {"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid}
        assert {key: owner[key] for key in expected} == expected, f"the owner of {name}'s store"


@pytest.mark.rule("NS-RES-02")
@pytest.mark.emulator_only
def test_a_recreated_node_owns_its_store(world: World) -> None:
    """A Node is deleted and registers again under its name. Its NodeModelStore is owned by the new
    Node, because Kubernetes would remove an object with the old UID.
    """
    stored(world)
    world.api.delete("v1", "Node", "node-a")
    world.advance(5)  # Its CSINode goes with it.
    named = {"metadata": {"name": "node-a"}}
    node = world.api.create({"apiVersion": "v1", "kind": "Node", **named})
    world.advance(0)
    # A worker that writes the old UID would race the garbage collector forever, and never be idle.
    faults = world.backend.cluster.faults
    faults.add(Refuse(500), verb="write", resource="nodemodelstores", skip=50)
    spec = {"drivers": [{"name": contract.DRIVER, "nodeID": "node-a"}]}
    world.api.create({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode", **named, "spec": spec})

    def owners() -> list[str]:
        metadata = world.nodes["node-a"].store().get("metadata", {})
        return [owner["uid"] for owner in metadata.get("ownerReferences", ())]

    world.expect("the UIDs that own the recreated node's store", owners, [node["metadata"]["uid"]])


@pytest.mark.rule("NS-RES-03", "NS-OWN-04", "NS-RES-02")
def test_the_spec_is_the_effective_configuration(world: World) -> None:
    """Two nodes register under the default Settings, and then a Setting changes. The spec has the
    defaults and the hub's endpoint, and the change reaches both nodes and leaves their owners in
    place.
    """
    spec = stored(world)["spec"]
    assert spec["watermarks"] == {"highPercent": 80, "lowPercent": 70}, (
        "the default spec.watermarks"
    )
    assert spec["download"]["concurrency"] == 8, "the default spec.download.concurrency"
    assert spec["download"].get("bytesPerSecond", 0) == 0, (
        "the default spec.download.bytesPerSecond"
    )
    assert spec["hub"]["huggingFaceEndpoint"] == world.hub.url, "spec.hub.huggingFaceEndpoint"
    owners = stored(world, "node-a2")["metadata"].get("ownerReferences")
    world.come_to_rest()
    world.set_setting("model-store-download-concurrency", "4")
    with judging("NS-OWN-04"):
        world.expect(
            "spec.download.concurrency of both nodes after the Setting became 4",
            lambda: [
                node.store()["spec"]["download"]["concurrency"] for node in world.nodes.values()
            ],
            [4, 4],
        )
    with judging("NS-RES-02"):
        found = world.nodes["node-a2"].store()["metadata"].get("ownerReferences")
        assert found == owners, "the owner references after the spec was rewritten"


@pytest.mark.rule("NS-OWN-06")
def test_each_node_has_its_own_kubelets_thresholds(world: World) -> None:
    """One node's kubelet has the default thresholds, and another's has its own. Each node's
    spec.kubelet has those of its own kubelet.
    """
    _, second = world.backend.cluster.nodes
    second.configuration["evictionHard"] = {"nodefs.available": "2Gi", "imagefs.available": "7%"}
    second.configuration["imageGCHighThresholdPercent"] = 90
    for node in world.nodes:
        stored(world, node)
    keys = ("nodefsAvailable", "imagefsAvailable", "imageGCHighThresholdPercent")
    values = {"node-a": ("10%", "15%", 85), "node-a2": ("2Gi", "7%", 90)}
    world.expect(
        "spec.kubelet of each node",
        lambda: {name: node.store()["spec"].get("kubelet") for name, node in world.nodes.items()},
        {name: dict(zip(keys, each, strict=True)) for name, each in values.items()},
    )


@pytest.mark.rule("NS-OWN-02")
def test_the_node_store_is_deleted_with_its_node(world: World) -> None:
    """One of two Nodes is deleted. Its NodeModelStore is removed and does not come back, and the
    other one stays.
    """
    for node in world.nodes:
        stored(world, node)
    world.api.delete("v1", "Node", "node-a")
    what = "NodeModelStores after the Node node-a was deleted"
    world.expect(what, lambda: node_stores(world), ["node-a2"], within_seconds=120)
    world.stay_idle(5)
    assert node_stores(world) == ["node-a2"], what


def node_stores(world: World) -> list[str]:
    """Return the names of the world's nodes that have a NodeModelStore."""
    return [name for name, node in world.nodes.items() if node.store()]


@pytest.mark.rule("NS-OWN-03", "OP-UNI-01")
def test_deleting_the_csi_driver_removes_every_store(world: World) -> None:
    """The CSIDriver is deleted while one of two nodes no longer lists the driver, and later it is
    created again. Every NodeModelStore is removed, none is created while the CSIDriver is away, and
    both return with it.
    """
    for node in world.nodes:
        stored(world, node)
    PrefetchWorld(world).report("node-a", {"digest": OTHER_DIGEST, "state": "Ready"})
    set_driver(world, "node-a2", listed=False)
    world.advance(1)
    world.come_to_rest()
    driver = world.api.get("storage.k8s.io/v1", "CSIDriver", contract.DRIVER)
    world.api.delete("storage.k8s.io/v1", "CSIDriver", contract.DRIVER)
    world.expect(
        "NodeModelStores after the CSIDriver was deleted",
        lambda: node_stores(world),
        [],
        within_seconds=120,
    )
    set_driver(world, "node-a2", listed=True)
    world.stay_idle(60)
    assert node_stores(world) == [], "NodeModelStores after a registration without the CSIDriver"
    kept = {
        key: value
        for key, value in driver["metadata"].items()
        if key in {"name", "labels", "annotations"}
    }
    world.api.create({**driver, "metadata": kept})
    world.expect(
        "NodeModelStores with the CSIDriver back", lambda: node_stores(world), [*world.nodes]
    )


@pytest.mark.rule("NS-OWN-03")
def test_a_new_worker_removes_the_stores_of_a_deleted_driver(world: World) -> None:
    """The CSIDriver is deleted while no worker runs. The next worker removes the
    NodeModelStores.
    """
    stored(world)
    with world.worker_stopped():
        world.api.delete("storage.k8s.io/v1", "CSIDriver", contract.DRIVER)
    world.expect(
        "NodeModelStores after the CSIDriver was deleted",
        lambda: node_stores(world),
        [],
        within_seconds=120,
    )


@pytest.mark.rule("NS-OWN-10")
def test_a_deleted_node_store_is_recreated(world: World) -> None:
    """A NodeModelStore is deleted twice while its node lists the driver, and once more after the
    driver has left. The worker creates it again with the same spec the first two times, and not the
    third.
    """
    node = world.nodes["node-a"]
    stored(world)
    world.stay_idle(5)
    spec = node.store()["spec"]
    for number in (1, 2):
        world.come_to_rest()
        world.api.delete(contract.API, "NodeModelStore", "node-a")
        what = f"the spec of node-a's NodeModelStore after deletion number {number}"
        world.expect(what, lambda: node.store().get("spec"), spec)
    set_driver(world, "node-a", listed=False)
    world.stay_idle(5)
    world.api.delete(contract.API, "NodeModelStore", "node-a")
    world.stay_idle(5)
    assert node_stores(world) == [], "NodeModelStores after a deletion on a node without the driver"


@contextmanager
def kept_without_driver(world: World) -> Iterator[None]:
    """Remove the driver from node-a's CSINode, and expect its object unchanged after the block."""
    ready = {"type": "Ready", "status": "True", "reason": "Serving", "message": ""}
    ready["lastTransitionTime"] = "2026-01-01T00:00:00Z"
    store = stored(world)
    world.write_node_status(store, conditions=[ready])
    set_driver(world, "node-a", listed=False)
    yield
    assert node_stores(world) == ["node-a"], "NodeModelStores after the driver left CSINode"
    assert world.nodes["node-a"].store()["metadata"]["uid"] == store["metadata"]["uid"], (
        "the NodeModelStore's UID after the driver left CSINode"
    )
    assert world.nodes["node-a"].condition("Ready") == ready, "Ready after the driver left CSINode"


@pytest.mark.rule("NS-OWN-11")
@OVERLAPS
def test_the_node_store_survives_driver_deregistration(world: World) -> None:
    """The driver leaves a node's CSINode, and ten minutes pass. The node keeps the same
    NodeModelStore, with its Ready condition unchanged.
    """
    with kept_without_driver(world):
        world.advance(600)


@pytest.mark.rule("NS-OWN-11")
def test_a_new_worker_keeps_the_store_of_a_deregistered_driver(world: World) -> None:
    """The driver leaves a node's CSINode, and the worker restarts. The node keeps the same
    NodeModelStore, with its Ready condition unchanged.
    """
    with kept_without_driver(world):
        world.restart_worker()


def covers_status_updates(rule: Mapping[str, Any]) -> bool:
    """Return whether a webhook's rule matches an update of nodemodelstores/status."""
    resources = {"nodemodelstores/status", "nodemodelstores/*", "*/status", "*/*"}
    if resources.isdisjoint(rule["resources"]):
        return False
    return "UPDATE" in rule["operations"] or "*" in rule["operations"]


@pytest.mark.rule("NS-OWN-12")
def test_the_status_webhook_fails_closed(world: World) -> None:
    """The worker's webhooks are installed. A validating one with failurePolicy Fail judges every
    update of nodemodelstores/status.
    """
    kind = "ValidatingWebhookConfiguration"
    guards = [
        webhook
        for found in world.api.list("admissionregistration.k8s.io/v1", kind)
        for webhook in found["webhooks"]
        if any(covers_status_updates(rule) for rule in webhook["rules"])
    ]
    assert "Fail" in [guard["failurePolicy"] for guard in guards], (
        "the failurePolicy of the webhooks for nodemodelstores/status"
    )
    assert any(
        guard["failurePolicy"] == "Fail"
        and not any((guard.get("objectSelector") or {}).values())
        and not guard.get("matchConditions")
        for guard in guards
    ), "the webhook must judge every update, but has an objectSelector or matchConditions"


def strangers(world: World, user: str) -> list[str]:
    """Return user names that a webhook must not mistake for `user`, the plugin or the worker.

    They are the admin (""), the other of those two programs, and names that resemble `user`.
    """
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
    """The administrator, the worker and accounts with names like the plugin's write a node's
    status, all with the RBAC right to do so. Each is refused with the documented message.
    """
    store = stored(world)
    bound = plugin_pod(world, "node-a")
    for user in strangers(world, world.backend.plugin_user):
        world.allow(user, "nodemodelstores/status", "update")
        for extra in (bound, {**bound, f"{EXTRA}/node-name": "node-a"}):
            answer = with_right(world, partial(write_status, world, store, user, extra))
            expect_denial(answer, PLUGIN_ONLY, f"by {user or 'the administrator'}")


def with_right(world: World, write: Callable[[], tuple[int, str]]) -> tuple[int, str]:
    """Retry a write until RBAC stops refusing it, and return its HTTP status and message.

    A new RoleBinding may take a moment to come into force.
    """

    def attempt() -> tuple[int, str] | None:
        code, message = write()
        if "cannot update resource" in message:
            return None
        return code, message

    return world.until(attempt, "the test's own RoleBinding is in force")


@pytest.mark.rule("NS-OWN-14")
def test_an_unbound_token_is_refused(world: World) -> None:
    """The plugin's account writes a status with tokens that lack the Pod's name, its UID or both.
    Each is refused with the documented message, even if it names the node.
    """
    store = stored(world)
    whole = {**plugin_pod(world, "node-a"), f"{EXTRA}/node-name": "node-a"}
    for kept in ([], ["pod-name"], ["pod-uid"], ["node-name"]):
        extra = {f"{EXTRA}/{key}": whole[f"{EXTRA}/{key}"] for key in kept}
        answer = write_status(world, store, world.backend.plugin_user, extra)
        expect_denial(answer, BOUND, f"with a token that has only the extras {kept}")


@pytest.mark.rule("NS-OWN-15")
def test_the_bound_pod_must_exist_with_its_uid(world: World) -> None:
    """A plugin's Pod writes its status, and is then recreated under its name. Tokens of the old
    Pod, of a Pod that never existed and of a tenant's Pod are refused, and the new Pod's is
    admitted.
    """
    store = stored(world)
    old = plugin_pod(world, "node-a")
    user = world.backend.plugin_user
    what = "the answer to a status write with the token of the current Pod"
    world.expect(what, lambda: write_status(world, store, user, old), (200, ""))
    world.remove_pod(contract.OPERATOR_NAMESPACE, "plugin")
    new = plugin_pod(world, "node-a")
    world.expect(what, lambda: write_status(world, store, user, new), (200, ""))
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
        expect_denial(write_status(world, store, user, extra), "", f"for a Pod {case}")


@pytest.mark.rule("NS-OWN-15")
@pytest.mark.emulator_only
def test_a_failed_pod_lookup_admits_nothing(world: World) -> None:
    """The API server fails every read of a Pod, and a token is bound to a Pod that does not exist.
    Its status write fails, with any error.
    """
    store = stored(world)
    extra = {**plugin_pod(world, "node-a"), f"{EXTRA}/pod-name": "never"}
    for verb in ("get", "list"):
        world.backend.cluster.faults.add(Refuse(500), verb=verb, resource="pods")
    code, _ = write_status(world, store, world.backend.plugin_user, extra)
    assert code >= 400, "the HTTP status of a status write while its Pod cannot be looked up"


@pytest.mark.rule("NS-OWN-16")
def test_a_plugin_may_write_only_its_own_nodes_status(world: World) -> None:
    """The plugins of two nodes, whose tokens do not name a node, write both nodes' statuses. Each
    is admitted for its own node, and refused for the other with the documented message.
    """
    user = world.backend.plugin_user
    for own, other in permutations(world.nodes):
        mine = stored(world, own)
        theirs = stored(world, other)
        extra = plugin_pod(world, own, f"plugin-{own}")
        assert write_status(world, mine, user, extra) == (200, ""), (
            f"the answer when the plugin of {own} writes its own status"
        )
        answer = write_status(world, theirs, user, extra)
        expect_denial(answer, OWN_NODE, f"for {other} by the plugin of {own}")


@pytest.mark.rule("NS-OWN-17")
def test_a_token_with_a_node_name_needs_no_pod_lookup(world: World) -> None:
    """Tokens name a node, and a Pod that does not exist. Each is admitted for that node without a
    look at the Pod, and refused for the other node.
    """
    user = world.backend.plugin_user
    for own, other in permutations(world.nodes):
        mine = stored(world, own)
        theirs = stored(world, other)
        unseen = {
            f"{EXTRA}/pod-name": "not-looked-up",
            f"{EXTRA}/pod-uid": "00000000-0000-0000-0000-000000000000",
            f"{EXTRA}/node-name": own,
        }
        assert write_status(world, mine, user, unseen) == (200, ""), (
            f"the answer when a token that names {own} writes its status"
        )
        answer = write_status(world, theirs, user, unseen)
        expect_denial(answer, OWN_NODE, f"for {other} by the plugin of {own}")


@pytest.mark.rule("NS-OWN-17", "NS-REQ-01")
@pytest.mark.parametrize("kubernetes", ["1.29", "1.30"])
def test_tokens_with_and_without_a_node_name_are_accepted(worlds: Worlds, kubernetes: str) -> None:
    """The worker and a plugin run on Kubernetes 1.29, whose tokens name no node, or on 1.30, whose
    tokens do. The plugin's status write passes the webhook.
    """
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
    """The administrator, the plugin and accounts with names like the worker's change an artifact's
    digest, or only its conditions. Each write is refused with the documented message.
    """
    artifact = world.artifact("mine")
    path = f"/apis/{contract.API}/namespaces/team-a/modelartifacts/mine/status"
    forged = {
        "resolved": {"manifestDigest": OTHER_DIGEST, "resolvedTime": "2026-01-01T00:00:00Z"},
        "conditions": [],
    }

    def write(user: str, key: str) -> tuple[int, str]:
        body = world.stored(artifact)
        body["status"][key] = forged[key]
        return world.as_user(user, {}).put(path, body)

    world.stay_idle(5)  # the worker's own writes are over, and cause no conflict
    for user in strangers(world, world.backend.worker_user):
        world.allow(user, "modelartifacts/status", "update")
        for key in forged:
            answer = with_right(world, partial(write, user, key))
            expect_denial(answer, WORKER_ONLY, f"of {key} by {user or 'the administrator'}")
