"""Runs the NodeModelStore controller on a small cluster."""

from gpustack_delivery.api_types.resources import NODE_MODEL_STORES, Json
from gpustack_delivery.worker.controllers.node_stores import NodeStores
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.harness import ControllerHarness, add_driver, add_node

PATH = "/api/v1/nodes/node-a/proxy/configz"


def running(kube: EmulatedKube) -> ControllerHarness:
    """Return a harness that runs the NodeModelStore controller once it is entered."""
    run = ControllerHarness(kube)
    run.controllers.append(NodeStores(run.context))
    return run


def cluster() -> EmulatedKube:
    """Return a cluster with the driver and one node that runs the plugin."""
    kube = EmulatedKube()
    add_driver(kube)
    add_node(kube, "node-a", pool="gpu")
    return kube


def spec(kube: EmulatedKube, name: str = "node-a") -> Json:
    """Return the spec of a node's NodeModelStore, or an empty dict if there is none."""
    found = kube.find(NODE_MODEL_STORES, name)
    return found["spec"] if found else {}
