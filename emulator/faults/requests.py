"""Rules that inject faults into API requests, and control of open watches.

    rule = cluster.faults.add(Conflict(), verb="update", resource="nodemodelstores/status", times=3)
    ...
    assert rule.hits == 3

The first matching rule wins. Only requests over HTTP are affected: kubelets, the scheduler and
`cluster.client` talk to the API in this process, and stay reliable.
"""

import fnmatch
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from emulator.contracts import Clock
from emulator.faults.effects import Effect
from emulator.http_server import Request, Response
from emulator.hubs.gate import CountedRule, FaultRules
from emulator.routes import Route, parse

WRITES = frozenset(("create", "update", "patch", "delete", "deletecollection"))


@dataclass(eq=False)
class RequestRule(CountedRule):
    """A fault and the requests that it applies to.

    `verb` is an API verb, `write` for any that writes, or `*`; the others are patterns. A resource
    is a plural, with its subresource after a slash.
    """

    effect: Effect
    verb: str = "*"
    resource: str = "*"
    namespace: str = "*"
    name: str = "*"
    user: str = "*"

    def matches(self, route: Route, user_of: Callable[[], str]) -> bool:
        if self.verb not in {"*", route.verb, "write"}:
            return False
        if self.verb == "write" and route.verb not in WRITES:
            return False
        resource = route.plural
        if route.subresource:
            resource += f"/{route.subresource}"
        return (
            fnmatch.fnmatchcase(resource, self.resource)
            and fnmatch.fnmatchcase(route.namespace, self.namespace)
            and fnmatch.fnmatchcase(route.name, self.name)
            and (self.user == "*" or fnmatch.fnmatchcase(user_of(), self.user))
        )


class RequestFaults(FaultRules[RequestRule]):
    """Injects faults into an API server's HTTP requests and open watches. Thread-safe."""

    def __init__(self, clock: Clock, user_of: Callable[[Request], str]) -> None:
        """`user_of` returns the name of a request's user, "" if authentication fails."""
        super().__init__(clock)
        self._user_of = user_of
        self._watches: weakref.WeakSet[_TrackedWatch] = weakref.WeakSet()

    def add(self, effect: Effect, **selection: Any) -> RequestRule:
        """Inject a fault into matching requests, and return the rule that counts its hits.

        `selection` sets the fields of `RequestRule`.
        """
        return self.append(RequestRule(effect, **selection))

    def clear(self) -> None:
        """Remove all rules, release blocked requests and end silenced watches."""
        super().clear()
        for watch in self._open("*"):
            if watch.silenced:
                watch.end()

    def drop_watches(self, resource: str = "*", *, reset: bool = False) -> int:
        """End the open watches on a resource, cleanly or with a connection reset."""
        dropped = self._open(resource)
        for watch in dropped:
            watch.end(reset=reset)
        return len(dropped)

    def silence_watches(self, resource: str = "*") -> int:
        """Stop the events of the open watches on a resource, like a silently dead connection."""
        silenced = self._open(resource)
        for watch in silenced:
            watch.silenced = True
        return len(silenced)

    def respond(self, request: Request, handle: Callable[[Request], Response]) -> Response:
        """Handle a request, applying the first matching rule."""
        if not self._rules:  # the usual case costs nothing
            response = handle(request)
            if response.live:
                return self._track(response, _route(request))
            return response
        route = _route(request)
        rule, gate = self.pick(lambda rule: rule.matches(route, lambda: self._user_of(request)))
        if rule is None:
            response = handle(request)
        else:
            response = rule.effect.apply(route, lambda: handle(request), gate)
        if response.live:
            return self._track(response, route)
        return response

    def _track(self, response: Response, route: Route) -> Response:
        """Track a watch, so that it can be silenced or dropped."""
        watched = _TrackedWatch(response.body, route.plural, self)
        with self._lock:
            self._watches.add(watched)
        response.body = watched
        return response

    def open_watches(self) -> Counter[str]:
        """Return how many watches are open, by resource."""
        return Counter(watch.resource for watch in self._open("*"))

    def _open(self, resource: str) -> list[_TrackedWatch]:
        with self._lock:
            watches = list(self._watches)
        fitting = [one for one in watches if fnmatch.fnmatchcase(one.resource, resource)]
        return [one for one in fitting if not one.closed]


def _route(request: Request) -> Route:
    return parse(request.method, request.path, request.query)


class _TrackedWatch:
    """The body of a watch, which can be silenced and ended from outside."""

    def __init__(self, body: Any, resource: str, faults: RequestFaults) -> None:
        self.resource = resource
        self.silenced = False
        self.closed = False
        self._body = body
        self._faults = faults
        self._reset = False

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        try:
            line: bytes = next(self._body)
            while self.silenced:
                line = next(self._body)
        except StopIteration:
            if self.silenced:  # hide the end of the stream, too
                self._faults.gate.wait(None, lambda: self.closed)
            if self._reset:
                raise ConnectionResetError from None
            raise
        return line

    def end(self, *, reset: bool = False) -> None:
        """End the watch from the server's side."""
        self.silenced = False
        self._reset = reset
        self.close()

    def close(self) -> None:
        """End the watch. Thread-safe and idempotent."""
        self.closed = True
        self._body.close()
        self._faults.gate.wake()
