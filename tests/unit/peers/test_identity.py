"""A plugin's token goes only to a server with the certificate that a node's status names."""

import stat
from contextlib import closing

import pytest

from gpustack_delivery.download.source import Wanted
from gpustack_delivery.errors import AttemptError
from gpustack_delivery.net.http import TransportError
from gpustack_delivery.net.pinning import pinned
from gpustack_delivery.peers.client import PeerClient, route
from gpustack_delivery.peers.closed_ports import ClosedPorts, PortProblems
from gpustack_delivery.peers.identity import Identity
from gpustack_delivery.peers.messages import ProgressRequest
from gpustack_delivery.peers.options import PeerOptions
from spec_tests.waiting import eventually
from tests.unit.origin import Origin
from tests.unit.peers.harness import (
    MANIFEST,
    NOBODYS,
    SIZE,
    fake_peer,
    hub_total,
    put_plugin,
    resume_hub,
    start_half,
)

DIGEST = MANIFEST.digest
REQUESTS = {
    "listing": lambda client, url: client.listing(url, DIGEST),
    "progress": lambda client, url: client.progress(url, DIGEST, ProgressRequest(), 60),
    "roster": lambda client, url: client.roster(url, DIGEST),
    "suspect": lambda client, url: client.suspect(route(url, "trees", DIGEST)),
    "read": lambda client, url: client.read(f"{url}/file", 0, 1),
    "open": lambda client, url: client.open(f"{url}/file", Wanted(MANIFEST.entries[0], 0, 1)),
}


def refuse(_, wire):
    wire.respond(404)


@pytest.fixture
def client(tmp_path):
    (tmp_path / "token").write_text("dummy")
    with closing(PeerClient(PeerOptions(token_file=tmp_path / "token").in_simulated_time())) as one:
        yield one


@pytest.mark.parametrize("send", REQUESTS.values(), ids=REQUESTS)
def test_only_the_named_certificate_gets_a_request(client, send):
    """That holds also while a connection to the same address lies in the pool."""
    with fake_peer(refuse) as (server, right), Origin(refuse) as plain:
        with pytest.raises(AttemptError):
            send(client, right)
        assert [seen.headers["authorization"] for seen in server.seen] == ["Bearer dummy"]
        without_tls = plain.url.replace("://", f"://{NOBODYS}@")
        for url in (pinned(server.url, NOBODYS), server.url, plain.url, without_tls):
            with pytest.raises((AttemptError, TransportError)):
                send(client, url)
        assert len(server.seen) == 1
        assert plain.connections == 0


def test_a_peers_redirect_is_not_followed(client):
    with (
        fake_peer(refuse) as (other, elsewhere),
        fake_peer(lambda _, wire: wire.respond(307, Location=elsewhere)) as (_, url),
    ):
        with pytest.raises(TransportError):
            REQUESTS["open"](client, url)
        assert other.connections == 0


def test_the_hub_is_used_if_another_server_has_a_peers_address(cluster):
    holder, cold = cluster.nodes(2)
    holder.hold()
    successor, _ = cluster.enter_context(fake_peer(refuse))
    put_plugin(cluster.kube, holder.name, successor.port)
    cold.start()
    cluster.finish(cold)
    assert cold.from_hub == SIZE
    assert successor.seen == []
    found = PortProblems(unverified=(f"127.0.0.1:{successor.port}",))
    eventually(lambda: cold.sync.port_problems() == found)


@pytest.mark.parametrize("position", range(4))
def test_a_fleet_finishes_beside_a_plugin_that_nobody_can_verify(cluster, position):
    """Like a plugin of 0.6.0, that one may follow the others, but none reads from it."""
    nodes = cluster.nodes(4)
    nodes[position].fingerprint = ""
    start_half(cluster, nodes)
    resume_hub(nodes)
    cluster.finish(*nodes)
    assert hub_total(nodes) <= 2 * SIZE


def test_a_wrong_certificate_is_reported_until_a_status_names_it(cluster):
    ports = ClosedPorts(cluster.clock, lambda: None)
    ports.start()
    cluster.callback(ports.stop)
    server, current = cluster.enter_context(fake_peer(refuse))
    ports.suspect(pinned(server.url, NOBODYS))
    eventually(lambda: ports.problems.unverified)
    ports.note_current([current])
    cluster.clock.advance(61)
    eventually(lambda: ports.problems == PortProblems())


@pytest.mark.parametrize("stored", [None, "", "{}", '{"certificate_pem": "x", "key_pem": 7}'])
def test_a_key_is_made_once_and_then_kept(tmp_path, stored):
    path = tmp_path / "key.json"
    if stored is not None:
        path.write_text(stored)
    first = Identity(path)
    first.save()
    assert Identity(path).fingerprint == first.fingerprint
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_key_that_cannot_be_kept_is_used_anyway(tmp_path):
    path = tmp_path / "missing" / "key.json"
    first = Identity(path)
    first.save()
    assert Identity(path).fingerprint != first.fingerprint
