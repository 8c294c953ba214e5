"""node-store#download-and-verification: the ways of reaching a source, used together."""

import pytest

from emulator.hubs.proxy import Proxy
from spec_tests.hub_routes import BY_EITHER_ROUTE, MODEL_SCOPE, routed_hub
from spec_tests.node_steps import expect_delivery, expect_files
from spec_tests.peers import FakePeer
from spec_tests.scenario import World, Worlds
from spec_tests.targets.loopback import free_port
from spec_tests.worlds import TINY


@pytest.mark.rule("NS-DL-11")
@pytest.mark.parametrize("kind", ["huggingFace", MODEL_SCOPE])
@BY_EITHER_ROUTE
def test_proxy_ca_token_and_redirect_work_together(world: World, kind: str, route: str) -> None:
    """A private model is on a hub with a private CA, which is reached through the proxy or listed
    in noProxy. One file is redirected to a server that only the proxy can resolve. The model is
    delivered, a hub in noProxy is not asked for at the proxy, and the proxy sees no token.
    """
    with routed_hub(world, kind, route) as routed:
        access = {
            f"{kind}Endpoint": routed.endpoint,
            "httpsProxy": routed.proxy.url,
            "noProxy": routed.no_proxy,
            "caBundleConfigMap": routed.bundle,
        }
        world.reconfigure(lambda spec: spec["hub"].update(access))
        artifact = world.artifact(repository=routed.repository, spec=routed.spec)
        expect_delivery(world, artifact, f"a private, redirected download under {access}")
        routed.assert_bypassed()
        tunnels = routed.proxy.requests.entries()
        sent = [entry.path for entry in tunnels if entry.carries(artifact.token)]
        assert sent == [], "requests for a tunnel that showed the token to the proxy"
        expect_files(world.node, world.node.mount(artifact), artifact.tree)


@pytest.mark.rule("PS-CLI-01")
@pytest.mark.peers
@pytest.mark.feature("peer-sync")
def test_a_peer_is_reached_without_the_hubs_proxy(worlds: Worlds) -> None:
    """A node has a proxy for the hub, and a peer holds its model. The peer sends the files, and the
    proxy is not asked for the peer's port.
    """
    world = worlds(peer_port=free_port())
    artifact = world.artifact()
    with (
        Proxy(clock=world.backend.clock, host=world.address) as proxy,
        FakePeer(world, "honest", TINY) as peer,
    ):
        world.reconfigure(lambda spec: spec["hub"].update(httpsProxy=proxy.url))
        world.node.mount(artifact)
    tunnels = [entry.path for entry in proxy.requests.entries(f"*:{world.options.peer_port}")]
    assert tunnels == [], "requests for a peer at the hub's proxy"
    assert peer.sent_bytes == TINY.size_bytes, "bytes sent by the peer while a proxy is set"
