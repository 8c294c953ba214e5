"""Has the worker create a NodeModelStore, and writes its status as a plugin or as someone else."""

from collections.abc import Mapping
from typing import Any, Final

from spec_tests import contract
from spec_tests.access import expect_refused_answer
from spec_tests.scenario import World

EXTRA: Final = "authentication.kubernetes.io"


def set_driver(world: World, node: str, *, listed: bool) -> None:
    """Add the driver to a node's CSINode, or remove it. Another vendor's driver always stays."""
    found = world.api.get("storage.k8s.io/v1", "CSINode", node)
    drivers = ["other.csi.example"]
    if listed:
        drivers.append(contract.DRIVER)
    found["spec"] = {"drivers": [{"name": name, "nodeID": node} for name in drivers]}
    world.api.update(found)


def stored(world: World, node: str = "node-a") -> dict[str, Any]:
    """List the driver on a node's CSINode; return the NodeModelStore that the worker creates."""
    set_driver(world, node, listed=True)
    world.until(
        lambda: world.nodes[node].store() or None,
        f"the worker creates the NodeModelStore of {node}",
        within_seconds=60,
    )
    world.advance(0)  # A second write, of spec.kubelet, would conflict with the test's own.
    return world.nodes[node].store()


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
    world.advance(0)  # A webhook may look the Pod up in a cache.
    return {f"{EXTRA}/pod-name": name, f"{EXTRA}/pod-uid": pod["metadata"]["uid"]}


def write_status(
    world: World, store: Mapping[str, Any], user: str, extra: Mapping[str, str]
) -> tuple[int, str]:
    """Write a node's status as a given user, and return the response."""
    now = world.api.get(contract.API, "NodeModelStore", store["metadata"]["name"])
    # Every write changes something, because a webhook may admit one that does not.
    size = now.get("status", {}).get("capacity", {}).get("totalBytes", 0) + 1
    now["status"] = {
        "observedGeneration": 1,
        "capacity": {"totalBytes": size, "storedBytes": 0, "usedPercent": 0},
    }
    path = f"/apis/{contract.API}/nodemodelstores/{store['metadata']['name']}/status"
    return world.as_user(user, extra).put(path, now)


def expect_denial(answer: tuple[int, str], words: str, what: str) -> None:
    """Check that a status write was refused, with a message that contains `words`."""
    expect_refused_answer(answer, f"a status write {what}", words)
