"""Looks up which nodes serve peers and which trees they hold, from Pods and NodeModelStores.

A plugin's Pod gives its address, and its node's NodeModelStore names its certificate and its zone,
and says which digests are ready or downloading there. The result for one digest is a `Roster`.
Nothing is watched, so a node that is not downloading causes no load.

If every downloading node listed all these objects, the API server's traffic would grow with the
square of the number of nodes. A node therefore first lists one page of `SMALL_FLEET` plugin Pods:

- If that page has all plugins, the node lists the NodeModelStores itself.
- Otherwise it asks the first plugin of the page that it can verify. All nodes get the same page, so
  they all ask the same *lister*. The lister makes at most one list a second, and uses it for all
  requests that arrived before the list began.
- If the lister fails, the node tries the next two plugins, and then lists everything itself. But if
  a lister has timed out or lacked the API server within the last minute, the lookup fails instead,
  because a list from every node would add to an overload. The next lookup tries further plugins.
"""

import logging
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import Final, NamedTuple

import msgspec

from gpustack_delivery.api_types.node_store import ZONE_LABEL, ModelEntry, ModelState
from gpustack_delivery.api_types.plugin_pods import COMPONENT_SELECTOR, PluginPod
from gpustack_delivery.api_types.resources import NODE_MODEL_STORES, PODS, Json
from gpustack_delivery.decisions.chain.slow_sources import FAILED_COOLDOWN_SECONDS, Cooldowns
from gpustack_delivery.errors import AttemptError, FailureReason, ForbiddenError, KubeError
from gpustack_delivery.kube.objects import get_or_none, list_pages
from gpustack_delivery.net.open_requests import current_request
from gpustack_delivery.net.pinning import is_fingerprint, pinned
from gpustack_delivery.peers.client import PeerClient, lacks_api_server, timed_out
from gpustack_delivery.peers.messages import Roster
from gpustack_delivery.ports import Clock, Kube, ListSelection
from gpustack_delivery.waiting import wait_until

SMALL_FLEET: Final = 16
LIST_INTERVAL_SECONDS: Final = 1.0
# Large fleets are listed less often, so that the lister still has time to serve mounts.
_ENTRIES_PER_SECOND: Final = 100_000
_STORES: Final = ListSelection(NODE_MODEL_STORES, page_size=100)  # each page is held in memory
_LISTERS: Final = 3
_API_SECONDS: Final = 10.0  # shorter than the timeout of a peer's request for a roster
_UNREADABLE: Final = (KeyError, TypeError, ValueError, AttributeError)
_log = logging.getLogger(__name__)


@dataclass(slots=True)
class HeldTree:
    """A published tree's size, and the nodes that have it."""

    size_bytes: int
    nodes: list[str]


class _Store(NamedTuple):
    """What a lookup needs of a NodeModelStore. Zone and fingerprint are "" if it has none."""

    node: str
    zone: str
    fingerprint: str
    models: list[Json]


class _Fleet:
    """A snapshot of each plugin's URL, and of the nodes that have or download each digest.

    It keeps none of the listed objects. After construction only `_encoded` changes, a cache that
    `_lock` guards so that each roster is encoded once, however many nodes ask for it.
    """

    def __init__(self, urls: dict[str, str], stores: Iterable[Json]) -> None:
        self._urls = urls
        self.trees: dict[str, HeldTree] = {}
        self._downloading = defaultdict[str, dict[str, int]](dict)
        self._encoded: dict[str, bytes] = {}
        self._lock = threading.Lock()
        self._zones: dict[str, str] = {}
        self._fingerprints: dict[str, str] = {}
        self.entries = 0
        for store in _read_all(stores, _read_store):
            self._add(store.node, store.models)
            if store.zone and store.node in urls:
                self._zones[store.node] = store.zone
            if store.fingerprint and store.node in urls:
                self._fingerprints[store.node] = store.fingerprint

    def roster(self, digest: str) -> Roster:
        urls = self._urls
        ready: tuple[str, ...] = ()
        if digest in self.trees:
            ready = tuple(node for node in self.trees[digest].nodes if node in urls)
        downloading = self._downloading.get(digest, {})
        serving = {node: size for node, size in downloading.items() if node in urls}
        return Roster(urls, ready, serving, self._zones, self._fingerprints)

    def encoded_roster(self, digest: str) -> bytes:
        # All unknown digests have the same roster, and share one cache entry.
        is_known = digest in self.trees or digest in self._downloading
        key = digest if is_known else ""
        with self._lock:
            if key not in self._encoded:
                self._encoded[key] = msgspec.json.encode(self.roster(digest))
            return self._encoded[key]

    def _add(self, node: str, models: list[Json]) -> None:
        """Index the models in one node's status by digest.

        Most entries are not fully parsed, because a large fleet has 255,000 of them.
        """
        trees = self.trees
        ready = ModelState.READY.value
        self.entries += len(models)
        for model in models:
            try:
                tree = trees.get(model["digest"])
                if tree and model["state"] == ready:
                    tree.nodes.append(node)
                    continue
                entry = ModelEntry.from_wire(model)
                if entry.state is ModelState.READY:
                    trees[entry.digest] = HeldTree(entry.size_bytes, [node])
                elif entry.state is ModelState.DOWNLOADING:
                    # A node that reports a size has listed the files. Counting one byte for it puts
                    # it ahead of a node that has not.
                    held_bytes = max(entry.downloaded_bytes, min(entry.size_bytes, 1))
                    self._downloading[entry.digest][node] = held_bytes
            except _UNREADABLE as error:
                _log.warning("a peer's status cannot be read: %s", type(error).__name__)


class _NextList:
    """A future for the next list of plugin Pods and NodeModelStores, shared by waiting requests.

    The first thread that needs the list makes it. `_changed` guards the result. `end` notifies no
    thread: the thread that made the list calls `wait` next, and starts the chain in which each
    waiter wakes one other.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._ended = False
        self._fleet: _Fleet | None = None

    def end(self, fleet: _Fleet | None) -> None:
        with self._changed:
            self._ended = True
            self._fleet = fleet

    def wait(self, clock: Clock) -> _Fleet | None:
        with self._changed:
            wait_until(clock, self._changed, lambda: self._ended, clock.monotonic() + _API_SECONDS)
            if self._ended:  # waking a thousand threads at once would starve others of the GIL
                self._changed.notify()
            return self._fleet


class Directory:
    """Finds the nodes that have or download a digest, and remembers which peers have failed.

    Thread-safe. `_changed` guards `_next_list`, `_next_list_at` and updates of `_cooldowns`, and is
    not held during a request. `_cooldowns` is immutable and is read without the lock.
    `_overloaded_at` is replaced by single assignments, also without it. At most one list for peers
    runs at a time, and requests that arrive during it wait for the next one.

    Args:
        namespace: the namespace of the plugins' Pods.
        found: is called with the URLs that each lookup has found.

    Attributes:
        api_failures: grows whenever the API server fails a request of this node.
    """

    def __init__(
        self,
        kube: Kube,
        client: PeerClient,
        clock: Clock,
        own_node: str,
        namespace: str,
        found: Callable[[Iterable[str]], None] = lambda _: None,
    ) -> None:
        self._found = found
        self.own_node = own_node
        self.api_failures = 0
        self._kube = kube.within(_API_SECONDS)
        self._client = client
        self._clock = clock
        self._namespace = namespace
        self._changed = threading.Condition()
        self._cooldowns = Cooldowns[str]()
        self._overloaded_at = -inf
        self._next_list: _NextList | None = None
        self._next_list_at = -inf  # infinite while a list runs

    def look_up(self, digest: str) -> Roster:
        """Return the nodes that have or download a digest, from a list begun after this call.

        Its URLs are pinned, and it has none for a plugin that cannot be verified. It is empty if
        this plugin is not permitted to list Pods or NodeModelStores.

        Raises:
            AttemptError: the API server has failed, the peers that list for this node are
                overloaded, or the request to one of them was aborted (`Canceled`).
        """
        try:
            roster = self._look_up(digest).verifiable()
        except ForbiddenError as error:  # a retry would be refused too
            _log.error("no peer is used, the plugin may not look them up: %s", error.detail)
            return Roster()
        except KubeError as error:
            self.api_failures += 1
            reason = FailureReason.SOURCE_UNAVAILABLE
            raise AttemptError(reason, str(error), detail=error.detail) from None
        self._found(roster.urls.values())
        return roster

    def reaches_api_server(self) -> bool:
        """Return whether the API server answers the smallest list of NodeModelStores."""
        try:
            self._kube.list_page(ListSelection(NODE_MODEL_STORES, page_size=1), "")
        except KubeError:
            self.api_failures += 1
            return False
        return True

    def look_up_for_peer(self, digest: str) -> bytes | None:
        """Return as JSON which nodes have or download a digest; None if that cannot be listed.

        This waits for the next list from the API server, which concurrent callers share.
        """
        with self._changed:
            joined = self._next_list
            awaited = self._next_list = joined or _NextList()
        if joined is None:
            self._list_for_peers(awaited)
        fleet = awaited.wait(self._clock)
        if fleet is None:
            return None
        return fleet.encoded_roster(digest)

    def held_trees(self) -> dict[str, HeldTree]:
        """Return all nodes' published trees by digest, or nothing if the API server fails."""
        try:
            return _Fleet({}, self._list(_STORES)).trees
        except KubeError as error:
            _log.warning("other nodes' trees cannot be looked up: %s (%s)", error, error.detail)
        return {}

    def start_cooldown(self, url: str) -> None:
        """Make all of this node's attempts skip a failed peer for a minute."""
        with self._changed:
            self._cooldowns = self._cooldowns.plus(
                [url], self._clock.monotonic(), FAILED_COOLDOWN_SECONDS
            )

    def end_cooldowns(self) -> None:
        """Let this node's attempts use all peers again."""
        with self._changed:
            self._cooldowns = Cooldowns()

    def in_cooldown(self, url: str) -> bool:
        """Return whether a peer has failed within the last minute."""
        return self._cooldowns.has(url, self._clock.monotonic())

    def _look_up(self, digest: str) -> Roster:
        selection = ListSelection(PODS, self._namespace, COMPONENT_SELECTOR, page_size=SMALL_FLEET)
        page = self._kube.list_page(selection, "")
        urls = _urls(_read_all(page.items, PluginPod.from_wire), self.own_node)
        if not page.continue_token:
            return self._fleet(urls).roster(digest)
        rested = {node: url for node, url in urls.items() if not self.in_cooldown(f"{url}/nodes")}
        # If all have failed, the cause was probably a shared one, and may have ended.
        for url, fingerprint in islice(self._verifiable(rested or urls), _LISTERS):
            try:
                return self._client.roster(pinned(url, fingerprint), digest)
            except AttemptError as error:
                request = current_request()
                if request and request.aborted:  # not the lister's failure
                    raise AttemptError(FailureReason.CANCELED) from None
                self.start_cooldown(f"{url}/nodes")  # only as a lister; it may still serve trees
                _log.info("a peer does not list for this node: url=%s %s", url, error)
                if timed_out(error) or lacks_api_server(error):
                    self._overloaded_at = self._clock.monotonic()
        if self._clock.monotonic() < self._overloaded_at + FAILED_COOLDOWN_SECONDS:
            raise AttemptError(FailureReason.SOURCE_UNAVAILABLE, "no other plugin lists the nodes")
        if not self._fingerprint(self.own_node):  # every node would list, and find nobody
            return Roster()
        return self._fleet(self._all_urls()).roster(digest)

    def _verifiable(self, urls: dict[str, str]) -> Iterator[tuple[str, str]]:
        """Yield the URL and the fingerprint of each plugin whose status has one.

        If not even this node's status has one, the CRD drops the field, and the search ends.
        """
        for node, url in urls.items():
            fingerprint = self._fingerprint(node)
            if fingerprint:
                yield url, fingerprint
            elif not self._fingerprint(self.own_node):
                return

    def _fingerprint(self, node: str) -> str:
        store = get_or_none(self._kube, NODE_MODEL_STORES, node)
        return next(
            (one.fingerprint for one in _read_all([store] if store else [], _read_store)), ""
        )

    def _list_for_peers(self, awaited: _NextList) -> None:
        """List the plugin Pods and NodeModelStores for waiting peers, within the rate limit."""
        clock = self._clock
        fleet = None
        with self._changed:
            wait_until(clock, self._changed, lambda: self._next_list_at < inf)
            wait_until(clock, self._changed, lambda: False, self._next_list_at)
            self._next_list = None
            self._next_list_at = inf
            began = clock.monotonic()
        try:
            fleet = self._fleet(self._all_urls())
        except KubeError as error:
            _log.warning("peers cannot be looked up: %s (%s)", error, error.detail)
        finally:
            interval = LIST_INTERVAL_SECONDS
            if fleet:
                interval = max(interval, fleet.entries / _ENTRIES_PER_SECOND)
            with self._changed:
                self._next_list_at = began + interval
                self._changed.notify()
            awaited.end(fleet)

    def _all_urls(self) -> dict[str, str]:
        pods = self._list(ListSelection(PODS, self._namespace, COMPONENT_SELECTOR))
        return _urls(_read_all(pods, PluginPod.from_wire), self.own_node)

    def _fleet(self, urls: dict[str, str]) -> _Fleet:
        alone = urls.keys() <= {self.own_node}
        if alone:
            return _Fleet(urls, ())
        return _Fleet(urls, self._list(_STORES))

    def _list(self, selection: ListSelection) -> Iterator[Json]:
        for page in list_pages(self._kube, selection):
            yield from page.items


def _urls(pods: Iterable[PluginPod], own_node: str) -> dict[str, str]:
    """Return the URL of each node whose plugin Pod is ready and declares the peer port.

    Just after a long outage of the API server, all plugins are still unready, and every node would
    go to the origin. So readiness is ignored if this node's own Pod, which can evidently list,
    lacks it, or if most of a large fleet does.
    """
    serving = [pod for pod in pods if pod.peer_address and pod.node]
    unready = [pod.node for pod in serving if not pod.ready]
    outdated = own_node in unready or 2 * len(unready) > max(len(serving), SMALL_FLEET)
    return {pod.node: f"https://{pod.peer_address}" for pod in serving if pod.ready or outdated}


def _read_store(store: Json) -> _Store:
    metadata = store["metadata"]
    status = store.get("status") or {}
    fingerprint = status.get("peerFingerprint", "")
    return _Store(
        node=metadata["name"],
        zone=(metadata.get("labels") or {}).get(ZONE_LABEL, ""),
        fingerprint=fingerprint if is_fingerprint(fingerprint) else "",
        models=list(status.get("models") or ()),
    )


def _read_all[Record](bodies: Iterable[Json], read: Callable[[Json], Record]) -> Iterator[Record]:
    """Yield every object that can be parsed, and log the others."""
    for body in bodies:
        try:
            yield read(body)
        except _UNREADABLE as error:
            _log.warning("a peer's Pod or status cannot be read: %s", type(error).__name__)
