"""Collects what the API server has refused the programs under test, and the kinds that it lacks."""

import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Final

from emulator.cluster import Cluster
from emulator.errors import ApiError
from emulator.http_server import Request
from emulator.routes import parse
from spec_tests.worlds import Log

_ROUTINE: Final = frozenset({404, 409, 410, 429, 501, 503, 504})
"""HTTP statuses that are not reported, as clients cope with them. `gaps` reports a 501."""
_NOT_IN_DISCOVERY: Final = re.compile(r'no matches for kind "(\w+)" in version "([\w./-]+)"')
"""Matches the error that a Go client logs when API discovery lacks a kind.

The server cannot see this, because no request for the kind follows.
"""
_SHOWN: Final = 3
_MESSAGE_CHARACTERS: Final = 400


class Refusals:
    """The requests of a test's programs that the API server has refused."""

    def __init__(self) -> None:
        self._refused: dict[str, str] = {}
        self._not_found: set[tuple[str, str]] = set()
        self._worlds: list[tuple[Cluster, Log]] = []
        self._lacked: list[str] = []

    @property
    def requests(self) -> list[str]:
        """Return a sentence for the first refusal of each verb and resource."""
        return list(self._refused.values())

    @property
    def kinds(self) -> list[str]:
        """Return a sentence for each API kind that a program asked for and the server lacks."""
        current = [each for world in self._worlds for each in self._still_lacking(*world)]
        return list(dict.fromkeys([*self._lacked, *current]))

    def summary(self) -> str:
        """Describe the first few missing kinds and refused requests in one line; "" if none."""
        found = [*self.kinds, *self.requests]
        if len(found) > _SHOWN:
            found[_SHOWN:] = [f"and {len(found) - _SHOWN} more of these"]
        return "; ".join(found)

    @contextmanager
    def watching(self, cluster: Cluster, log: Log, tokens: Collection[str]) -> Iterator[None]:
        """Collect the programs' refused requests and missing kinds during the block.

        Args:
            tokens: those of the programs, which tell their requests from the test's own.
        """

        def note(request: Request, error: ApiError) -> None:
            if (request.headers.get("Authorization") or "").removeprefix("Bearer ") in tokens:
                self._note(request, error)

        cluster.api.error_listeners.append(note)
        self._worlds.append((cluster, log))
        try:
            yield
        finally:
            cluster.api.error_listeners.remove(note)
            self._lacked += self._still_lacking(cluster, log)
            self._worlds.remove((cluster, log))

    def _note(self, request: Request, error: ApiError) -> None:
        route = parse(request.method, request.path, "")
        if error.code == 404 and route.plural:
            # Whether the object or its whole kind is missing is decided when the list is read.
            version = f"{route.group}/{route.version}".lstrip("/")
            self._not_found.add((version, route.plural))
        elif error.code not in _ROUTINE and not error.is_gap:
            what = f"{route.verb} {route.plural or route.path}/{route.subresource}"
            message = " ".join(error.message.split())[:_MESSAGE_CHARACTERS]
            sentence = f"the API server refused {request.method} {request.path}"
            self._refused.setdefault(what, f"{sentence} with {error.code}: {message}")

    def _still_lacking(self, cluster: Cluster, log: Log) -> list[str]:
        """Describe the kinds that a program has asked for and that are still not installed."""
        served = {
            (f"{resource.group}/{resource.version}".lstrip("/"), name)
            for resource in cluster.api.resources()
            for name in (resource.plural, resource.kind)
        }
        text = log.text.replace("\\", "")  # Structured logs escape the quotes.
        logged = [(version, kind) for kind, version in _NOT_IN_DISCOVERY.findall(text)]
        return [
            f"the API server has no {name} of {version}, which a program asked for"
            for version, name in [*sorted(self._not_found), *logged]
            if (version, name) not in served
        ]
