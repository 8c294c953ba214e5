"""Measures some of the faults of `tests/network/faults.py` with three real plugins.

The fault never ends. During it the nodes download one model with peer sync, and then an equal one
without. The hub's own link has room for all of them.
"""

import shutil
import subprocess
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import cycle
from typing import Final
from urllib.parse import urlsplit

from emulator.faults import Refuse
from gpustack_delivery.decisions.chain.order import rank
from spec_tests.waiting import eventually, pause
from tests.network.faults import PROMISED_SECONDS, TABLE, Link, Scope, Way
from tests.performance.bench import Bench
from tests.performance.fleet import deliver, measure
from tests.performance.links import Links, links
from tests.performance.rows import MeasuredRow, Row
from tests.performance.scenarios import Scenario, serve_scenario
from tests.performance.testbed import MIB, Testbed, start_testbed

_PEER_PORT: Final = 32445
_BITS_PER_SECOND: Final = 100_000_000
_FLAP_SECONDS: Final = 4
_MODEL: Final = Scenario("one file of 96 MiB", 1, 96 * MIB, tls=False)
# The last column says whether the first node has the model already.
_SAMPLE: Final = (
    (Link.PEER, Way.DROPPED, Scope.ALL, "ready"),
    (Link.PEER, Way.REFUSED, Scope.FIRST, "cold"),
    (Link.PEER, Way.ONE_DIRECTION, Scope.FIRST, "cold"),
    (Link.PEER, Way.LARGE_LOST, Scope.ALL, "cold"),
    (Link.PEER, Way.CRAWLING, Scope.FIRST, "ready"),
    (Link.PEER, Way.ERROR, Scope.ALL, "ready"),
    (Link.PEER, Way.FLAPPING, Scope.ALL, "cold"),
    (Link.HUB, Way.LARGE_LOST, Scope.FIRST, "cold"),
    (Link.API, Way.DROPPED, Scope.FIRST, "ready"),
    (Link.WORKER, Way.ERROR, Scope.ALL, "cold"),
)
_LINKS: Final = {
    Link.HUB: "the hub",
    Link.PEER: "peers",
    Link.API: "the API server",
    Link.WORKER: "the worker",
}
_WAYS: Final = {
    Way.DROPPED: "drops all packets",
    Way.REFUSED: "refuses connections",
    Way.ONE_DIRECTION: "works in one direction",
    Way.LARGE_LOST: "loses large packets",
    Way.CRAWLING: "is very slow",
    Way.ERROR: "returns errors",
    Way.FLAPPING: "comes and goes",
}


def sample(bench: Bench) -> list[MeasuredRow]:
    """Measure the download delay and the hub traffic under each network fault of `_SAMPLE`."""
    if not shutil.which("iptables"):
        bench.not_run("the network faults need iptables")
        return []
    return [row for case in _SAMPLE for row in _measure(bench, *case)]


def _measure(bench: Bench, link: Link, way: Way, scope: Scope, start: str) -> list[MeasuredRow]:
    whose = "every node's" if scope is Scope.ALL else "the first node's"
    name = f"{whose} link to {_LINKS[link]} {_WAYS[way]}"
    bench.log(f"network faults: {name}")
    with (
        bench.scratch() as folder,
        start_testbed(bench.build, nodes=3, peer_port=_PEER_PORT, networks=folder) as testbed,
        links(folder, list(testbed.world.nodes), _BITS_PER_SECOND) as network,
    ):
        network.limit_both_ways("hub", 10 * _BITS_PER_SECOND)
        model, twin = (serve_scenario(testbed, _MODEL, folder / n, bench.scale) for n in "ab")
        digest = model.artifact.digest
        chain = sorted(testbed.plugins, key=lambda one: rank(digest, one.node.name))
        first, *others = chain
        for plugin in chain:
            plugin.start()
        if start == "ready":
            deliver([first], model)
            eventually(lambda: first.node.entry(digest).get("state") == "Ready", "its status")
        affected = [plugin.node.name for plugin in (chain if scope is Scope.ALL else [first])]
        with _failing(testbed, network, link, way, affected):
            if start == "cold":
                first.begin(first.call(model))
            seconds, sent_mib = measure(testbed, lambda: deliver(others, model))
            for plugin in others:
                off = {"peerSyncEnabled": False}
                testbed.world.stand_in.reconfigure(plugin.node.name, lambda s, o=off: s.update(o))
            pause(1)  # for the plugins' watches
            alone_seconds = deliver(others, twin)
    promise = f"without peer sync, plus the promised {PROMISED_SECONDS:g} s"
    delay = Row(name, "s", promise, at_most=1)
    # A first node that reaches the hub but cannot serve gets a copy of its own.
    own_copies = int(start == "cold" and link is Link.PEER)
    outcome = TABLE[link, way]
    limit = own_copies + outcome.most_copies(len(chain)) if scope in outcome.one_copy else None
    sent = Row(f"{name}: sent by the hub", "MiB", "the model's size", at_most=limit)
    size_mib = model.source.size_bytes / MIB
    return [
        delay.compare([seconds], [alone_seconds + PROMISED_SECONDS]),
        sent.compare([sent_mib], [size_mib]),
    ]


@contextmanager
def _failing(
    testbed: Testbed, network: Links, link: Link, way: Way, nodes: Sequence[str]
) -> Iterator[None]:
    cluster, ended = testbed.world.backend.cluster, threading.Event()

    def firewall(action: str) -> None:
        rule = _firewall_rule(link, way, urlsplit(cluster.url).port).split()
        for node in nodes:
            command = [*network.inside(node), "iptables", action, "INPUT", "-p", "tcp", *rule]
            subprocess.run(command, check=True)  # noqa: S603 - fixed words

    def flap() -> None:
        actions = cycle(["--append", "--delete"])
        while way is Way.FLAPPING and not ended.wait(_FLAP_SECONDS):
            firewall(next(actions))

    if way is Way.CRAWLING:
        for node in nodes:
            network.limit(node, _BITS_PER_SECOND // 200)
    elif way is Way.ERROR:
        # A peer that cannot review a token responds with 503, and the API server refuses a status
        # if the worker's webhook fails.
        resource = "tokenreviews" if link is Link.PEER else "nodemodelstores/status"
        cluster.faults.add(Refuse(500), resource=resource)
    elif way is not Way.FLAPPING:
        firewall("--append")
    flapper = threading.Thread(target=flap)
    flapper.start()
    try:
        yield
    finally:
        ended.set()
        flapper.join()


def _firewall_rule(link: Link, way: Way, api_port: int) -> str:
    """Return which of a node's incoming packets fail, and how, as arguments of iptables."""
    if way is Way.REFUSED:
        return f"--dport {_PEER_PORT} -j REJECT --reject-with tcp-reset"
    if way is Way.ONE_DIRECTION:
        return f"--dport {_PEER_PORT} -j DROP"
    packets = {
        Link.PEER: f"--sport {_PEER_PORT}",
        Link.HUB: f"--source 127.0.0.0/16 ! --sport {api_port}",
        Link.API: f"--sport {api_port}",
    }[link]
    return f"{packets} {'-m length --length 4000:' if way is Way.LARGE_LOST else ''} -j DROP"
