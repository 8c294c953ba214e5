"""The table of network faults: each link, each way to fail, and what must follow.

`test_simulated.py` runs every row in the simulator, and `tests/performance/network_faults.py` runs
a sample with real plugins. Both compare a fleet with the same history without peer sync.
`test_without_ranges.py` runs the rows of `WITHOUT_RANGES` with the real scheduler.
"""

from dataclasses import dataclass, replace
from enum import StrEnum
from math import inf

PROMISED_SECONDS = 30


class Link(StrEnum):
    HUB = "hub"
    PEER = "peer"
    API = "api-server"
    WORKER = "worker"
    """The link from the API server to the worker's webhook, which each status write needs."""


class Way(StrEnum):
    DROPPED = "dropped"
    REFUSED = "refused"
    ONE_DIRECTION = "one-direction"
    """A server gets the requests, but its responses are lost. A peer can call but not be called."""
    LARGE_LOST = "large-packets-lost"
    CRAWLING = "crawling"
    ERROR = "error-status"
    FLAPPING = "flapping"


class Scope(StrEnum):
    """Which nodes of a fleet have the failing link."""

    FIRST = "first"
    """The node that the others depend on: a ready node, or else the root."""
    HALF = "half"
    ALL = "all"


@dataclass(frozen=True)
class Outcome:
    """What must hold during a network fault, besides that all nodes get the model in the end.

    A node whose own link works is never more than `PROMISED_SECONDS` late.

    Args:
        lasts_seconds: how long the fault lasts. No node can do without the hub or the API server.
        affected_on_time: whether the nodes whose link fails are within that limit too.
        one_copy: the scopes in which the hub sends about one copy to all nodes whose link works,
            or to the whole fleet if the scope is `ALL`.
        fallbacks: the part of those nodes that may get copies of their own, because they were next
            to the fault.
    """

    lasts_seconds: float
    affected_on_time: bool
    one_copy: tuple[Scope, ...]
    fallbacks: float = 0.05

    def most_copies(self, nodes: int) -> float:
        """Return how many copies of the model the hub may send where about one is expected.

        The margin covers the nodes' speed tests of the hub, which weigh much in short downloads.
        """
        return 1.2 + self.fallbacks * nodes


# Another node takes the place of a root without a hub. If the hub fails for all, the chain waits.
CHAIN_GOES_ON = Outcome(90, affected_on_time=True, one_copy=(Scope.FIRST, Scope.ALL), fallbacks=0)
# One broken peer is passed over. If many are broken, the nodes use the hub.
HUB_REPLACES_PEERS = Outcome(inf, affected_on_time=True, one_copy=(Scope.FIRST,))
# A node without the API server waits, and the others go on without it.
CUT_OFF_NODES_WAIT = Outcome(90, affected_on_time=False, one_copy=(Scope.FIRST, Scope.ALL))
# Whenever a node has the API server but its peers do not respond, it may use the hub.
SOME_NODES_GO_ALONE = Outcome(90, affected_on_time=False, one_copy=(Scope.FIRST,))
# Without new statuses, cold nodes do not find each other, and download as without peer sync.
NODES_GO_ALONE = Outcome(inf, affected_on_time=True, one_copy=(Scope.FIRST,))

OUTCOMES = {
    Link.HUB: CHAIN_GOES_ON,
    Link.PEER: HUB_REPLACES_PEERS,
    Link.API: CUT_OFF_NODES_WAIT,
    Link.WORKER: NODES_GO_ALONE,
}
TABLE = {(link, way): OUTCOMES[link] for link in Link for way in Way}
TABLE[Link.API, Way.FLAPPING] = SOME_NODES_GO_ALONE
# Nodes measure a crawling hub, and one that does so just as it recovers stays there for a while.
TABLE[Link.HUB, Way.CRAWLING] = replace(CHAIN_GOES_ON, fallbacks=0.01)


@dataclass(frozen=True)
class Fault:
    """One link's failure during some time.

    Args:
        crawl_rate: the bytes per second of a crawling link.
        flap_seconds: a flapping link drops packets for this long, and then works for as long.
    """

    way: Way
    begins_at: float = 0
    ends_at: float = inf
    crawl_rate: float = 17e3
    flap_seconds: float = 7

    def way_at(self, now: float) -> Way | None:
        """Return how the link fails at a time, or None if it works."""
        if not self.begins_at <= now < self.ends_at:
            return None
        if self.way is Way.FLAPPING:
            return None if (now - self.begins_at) // self.flap_seconds % 2 else Way.DROPPED
        return self.way


@dataclass(frozen=True)
class Cost:
    """How long a download takes, and how often its source sends the largest file."""

    seconds: float
    copies: float


# A source ignores ranges, and the first connection for its largest file fails while the others
# work. That file takes ten seconds without a fault. No row may cost more than with release 0.3.0,
# whose figures these are.
WITHOUT_RANGES = {
    "a pause near the end": (Fault(Way.DROPPED, 9, 21), Cost(22, 1)),
    "a pause near the start": (Fault(Way.DROPPED, 1, 13), Cost(22, 1)),
    "a pause just within the timeout": (Fault(Way.DROPPED, 5, 32), Cost(37, 1)),
    "silence": (Fault(Way.DROPPED, 5), Cost(46, 1.5)),
    "crawling for a while": (Fault(Way.CRAWLING, 5, 45), Cost(50, 1)),
    "crawling from the start": (Fault(Way.CRAWLING, 0, 45), Cost(55, 1)),
    "flapping": (Fault(Way.FLAPPING, 2), Cost(24, 1)),
}
