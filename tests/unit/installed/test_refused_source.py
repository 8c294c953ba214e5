"""With the refused-source Setting at `Keep`, a model outlives the deletion of its repository."""

from gpustack_delivery.decisions.settings import REFUSED_SOURCE
from spec_tests.targets.loopback import free_port
from tests.unit.installed.installation import API, FILES, installed


def test_nodes_keep_and_share_what_the_hub_refuses() -> None:
    """With the refused-source Setting at Keep, a model that the hub has deleted still mounts.

    New Pods start on the node that has the model and on one that never had it.
    """
    port = {"modelManager": {"port": free_port()}}
    with installed(port, settings={REFUSED_SOURCE.name: "Keep"}) as installation:
        for name in ("node-a", "node-b"):
            installation.embedded.start_plugin(installation.cluster.add_node(name))
        installation.artifact("model", "team-a")
        installation.resolved("model", "team-a")
        assert installation.mounted("first", "model", "team-a") == FILES
        installation.hub.remove_repository("acme/tiny")
        sent = installation.hub.requests.sent_bytes("*")
        assert installation.mounted("other-node", "model", "team-a", node="node-b") == FILES
        assert installation.mounted("same-node", "model", "team-a") == FILES
        assert installation.hub.requests.sent_bytes("*") - sent < 10_000
        found = installation.cluster.client.get(API, "ModelArtifact", "model", namespace="team-a")
        conditions = {one["type"]: one["status"] for one in found["status"]["conditions"]}
        assert conditions == {"Resolved": "True", "Degraded": "True"}
