"""Reading the node, address, peer port and readiness from a plugin's Pod."""

from gpustack_delivery.api_types.plugin_pods import PluginPod


def test_a_plugin_pod_is_ready_until_it_is_being_deleted() -> None:
    port = {"name": "peer-sync", "containerPort": 7}
    body = {
        "metadata": {"name": "plugin"},
        "spec": {
            "nodeName": "n",
            "containers": [{"ports": [{"containerPort": 1}]}, {"ports": [port]}],
        },
        "status": {"podIP": "10.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
    }
    assert PluginPod.from_wire(body) == PluginPod("n", "10.0.0.1", 7, ready=True)
    leaving = {**body, "metadata": {"name": "plugin", "deletionTimestamp": "2026-01-01T00:00:00Z"}}
    assert PluginPod.from_wire(leaving) == PluginPod(
        "n", "10.0.0.1", 7, ready=False, terminating=True
    )
    assert PluginPod.from_wire({"metadata": {}}) == PluginPod("", "", 0, ready=False)


def test_the_secure_port_is_the_one_named_https() -> None:
    spec = {"containers": [{"ports": [{"name": "https", "containerPort": 8}]}]}
    assert PluginPod.from_wire({"metadata": {}, "spec": spec}).secure_port == 8
