"""Decides which download gets a free stream, and which request is aborted for a waiting download.

Streams are shared evenly among tenants, and a tenant's streams evenly among its downloads. A slow
source can keep a request open for any length of time, so it is not enough to hand out streams as
they become free. Streams are also *taken back*: the request is aborted, and its download continues
later. Streams are first taken from downloads that have more than their share. If there are more
downloads than streams, the downloads take turns of `TURN_SECONDS`. In both cases a request keeps
its stream for at least that long.

The same rules share the requests that a full server admits. They then count only the streams there.

Aborting a request can waste work. Two rules ensure that every download still makes progress:

- A turn is extended by twice the time that the source needs to send its first byte.
- A source that ignores ranges must send an aborted file again from its start.
  `RunningRequest.affordable` limits the bytes that are wasted in this way. Beyond that limit, the
  request runs to its end, except that a file can be aborted once to even out the shares.

Neither rule lets one tenant occupy every stream, unless the node has only one.

Nothing here locks or waits. The caller holds the scheduler's lock.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final

from gpustack_delivery.download.plan import RunningRequest
from gpustack_delivery.net.open_requests import OpenRequest

TURN_SECONDS: Final = 3.0
"""The length of a turn, and the age that a request must reach before its stream is taken back.

Most requests end sooner, and so keep their connection, which an abort would close.
"""


@dataclass(eq=False, slots=True)
class SampleStream:
    """The stream held by a request for a proof of access, which is repeated if it is preempted."""

    open_request: OpenRequest
    server: str
    sent_at: float
    taken_back: bool = False
    first_byte_at: float | None = None  # stays None, because a partial sample is useless
    resumable = repeated = False
    affordable = True

    def take_back(self) -> None:
        """Abort the request from another thread."""
        self.taken_back = True
        self.open_request.abort()


StreamRequest = RunningRequest | SampleStream
"""A request that occupies a stream."""


@dataclass(eq=False, slots=True)
class StreamUser:
    """A download, or a sample (see `sampling`), that uses streams or waits for one.

    Args:
        held: its running requests.
        used_seconds: how much of its current turn it has used.
        next_turn_at: the earliest time of its next turn, which is also its position in the queue. A
            new user goes first, because it may need a stream only briefly.
        first_byte_seconds: how long its latest request waited for the first byte. A request that is
            taken back before that byte can only raise the value.
    """

    tenant: Hashable
    held: list[StreamRequest] = field(default_factory=list)
    used_seconds: float = 0.0
    next_turn_at: float = -inf
    first_byte_seconds: float = 0.0

    def at(self, server: str | None) -> list[StreamRequest]:
        """Return the running requests at a server, or all of them for None."""
        return self.held if server is None else [one for one in self.held if one.server == server]

    def kept(self, server: str | None) -> list[StreamRequest]:
        """Return those of them that have not been aborted in favour of others."""
        return [one for one in self.at(server) if not one.taken_back]

    def turn_seconds(self, request: StreamRequest) -> float:
        """Return how long a request may keep its stream: `TURN_SECONDS` plus twice its latency.

        A request thus has more time to receive than it spent waiting. Until its first byte arrives,
        `first_byte_seconds` stands in for the wait.
        """
        if request.first_byte_at is None:
            return TURN_SECONDS + 2 * self.first_byte_seconds
        return TURN_SECONDS + 2 * (request.first_byte_at - request.sent_at)


class Turns:
    """The queue that shares the node's streams fairly among tenants and their downloads."""

    def __init__(self) -> None:
        self._queue: list[StreamUser] = []

    def join(self, user: StreamUser) -> None:
        """Add a download or a sample request to the queue."""
        self._queue.insert(0, user)

    def leave(self, user: StreamUser) -> None:
        """Remove a download or a sample from the queue; it must have no running request."""
        self._queue.remove(user)

    def release(self, user: StreamUser, request: StreamRequest, now: float) -> None:
        """Record a request's end, and move its download back in the queue if its turn is over.

        Short requests add up to one turn, so a model of many small files does not queue for each.
        """
        seconds = now - request.sent_at
        if request.first_byte_at is not None:
            user.first_byte_seconds = request.first_byte_at - request.sent_at
        elif request.taken_back:
            user.first_byte_seconds = max(user.first_byte_seconds, seconds)
        user.used_seconds += seconds
        if user.used_seconds >= TURN_SECONDS:
            # A user that overran its turn waits longer, so that the others get as much time.
            streams = sum(len(other.held) for other in self._queue)
            user.next_turn_at = now + (user.used_seconds - TURN_SECONDS) / streams
            user.used_seconds = 0.0
        user.held.remove(request)

    def in_order(self, server: str | None = None) -> list[StreamUser]:
        """Return the downloads and samples in the order in which they are offered a free stream.

        The tenant with the fewest streams comes first, then the download with the fewest, and then
        the one whose turn is earliest.
        """
        tenants = Counter(user.tenant for user in self._queue for _ in user.at(server))
        return sorted(
            self._queue,
            key=lambda user: (tenants[user.tenant], len(user.at(server)), user.next_turn_at),
        )

    def may_repeat(self, tenant: Hashable, streams: int) -> bool:
        """Return whether a tenant may restart an aborted file at a source that ignores ranges.

        Such a request may have to run to its end. Every tenant may have one, and more only while
        less than half of the streams run such requests.
        """
        repeating = [user.tenant for user in self._queue for one in user.held if one.repeated]
        return tenant not in repeating or len(repeating) < streams // 2

    def take_back_streams(
        self, waiting: Collection[StreamUser], now: float, server: str | None, most: float = inf
    ) -> None:
        """Abort requests for the downloads that are owed streams, at a full server or at any.

        A download may have only one more request to send, so it can at most double its streams.
        Before that, the requests beyond the `most` that may be open must end, as they free nothing.
        """
        tenants = Counter(user.tenant for user in self._queue for _ in user.kept(server))
        streams = Counter(user for user in self._queue for _ in user.kept(server))
        extended = self._extended_turns(now, server)
        for user in (user for user in self.in_order(server) if user in waiting):
            wanted = max(1, 2 * streams[user])
            while streams[user] < wanted:
                owed = self._owed(user, tenants, streams, extended, now, server)
                found = min(owed, key=_least_loss, default=None)
                # If the best candidate is too young, wait for it rather than abort a costlier one.
                if not (found and found.is_old):
                    break
                found.request.take_back()
                tenants[found.user.tenant] -= 1
                streams[found.user] -= 1
                if streams.total() < most:
                    tenants[user.tenant] += 1
                    streams[user] += 1

    def _extended_turns(self, now: float, server: str | None) -> list[StreamRequest]:
        """Return the requests that may outlast `TURN_SECONDS` because their first byte is slow.

        They are not aborted just to take turns. If several requests are running, at least one is
        left out, so that its stream stays available for short turns.
        """
        held = [(user, one) for user in self._queue for one in user.at(server)]
        extended = [
            one for user, one in held if TURN_SECONDS <= now - one.sent_at < user.turn_seconds(one)
        ]
        extended.sort(key=lambda one: one.sent_at)
        most = max(len(held) - 1, 1)
        return extended[:most]

    def _owed(
        self,
        to: StreamUser,
        tenants: Counter[Hashable],
        streams: Counter[StreamUser],
        extended: list[StreamRequest],
        now: float,
        server: str | None,
    ) -> Iterator[_Owed]:
        """Yield the requests that may be aborted to give their stream to the download `to`.

        Shares are compared between tenants, or between downloads if the tenant is the same. A
        holder with at least two streams more must give one up, unless the request is `repeated` and
        not `affordable`. Otherwise `to` gets a stream only if its side of the comparison has none
        and its turn has come, and the request must be `affordable` and not in an extended turn.
        """
        for user in self._queue:
            mine = tenants[to.tenant]
            theirs = tenants[user.tenant]
            if user.tenant == to.tenant:
                mine = streams[to]
                theirs = streams[user]
            for request in user.kept(server):
                # A file's first abort is allowed at any cost, as it wastes at most one copy.
                if theirs > mine + 1:
                    owed = request.affordable or not request.repeated
                else:
                    my_turn = not mine and to.next_turn_at <= now
                    owed = my_turn and request.affordable and request not in extended
                if owed:
                    is_old = now - request.sent_at >= TURN_SECONDS
                    yield _Owed(user, request, (tenants[user.tenant], streams[user]), is_old)


@dataclass(frozen=True, slots=True)
class _Owed:
    """A request that may be aborted to give its stream to a waiting download."""

    user: StreamUser
    request: StreamRequest
    streams: tuple[int, int]  # how many its tenant holds, and how many its download holds
    is_old: bool  # whether it has had a whole turn


def _least_loss(owed: _Owed) -> tuple[int, int, bool, float]:
    """Return a sort key that puts first the request to abort for a waiting download.

    It belongs to the tenant and the download with the most streams, and can be resumed if possible.
    Among those it is the youngest, which wastes the fewest bytes and is the farthest from the hash.
    """
    of_tenant, own = owed.streams
    return -of_tenant, -own, not (owed.request.resumable and owed.is_old), -owed.request.sent_at
