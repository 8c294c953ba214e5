"""Removal of the startup taint."""

from gpustack_delivery.api_types.resources import NODE_MODEL_STORES, NODES
from gpustack_delivery.worker.controllers.startup_taint import StartupTaint
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.harness import ControllerHarness, register

KEY = "model.csi.gpustack.ai/agent-not-ready"


def test_the_taint_is_removed_once_the_plugin_is_registered_and_ready() -> None:
    kube = EmulatedKube()
    other = {"key": "nvidia.com/gpu", "effect": "NoSchedule"}
    taints = [{"key": KEY, "effect": "NoExecute"}, other]
    kube.put(NODES, {"metadata": {"name": "new", "uid": "u"}, "spec": {"taints": taints}})
    run = ControllerHarness(kube)
    run.controllers.append(StartupTaint(run.context, KEY))

    def left() -> list[object]:
        run.settle()
        node = kube.stored(NODES, "new")
        return list(node["spec"]["taints"])

    with run:
        register(kube, "new")
        assert left() == taints
        for status, expected in (("False", taints), ("True", [other])):
            conditions = [{"type": "Ready", "status": status}]
            store = {"metadata": {"name": "new"}, "status": {"conditions": conditions}}
            kube.put(NODE_MODEL_STORES, store)
            assert left() == expected
