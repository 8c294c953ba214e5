"""Merges the OpenAPI documents of extension servers into this server's.

A real aggregator fetches the v3 index and the v2 document about once a minute, this one on every
request. Both keep the last good response when a server fails.
"""

import json
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from emulator.aggregation.backends import BackendError, Backends
from emulator.contracts import Caller, Json
from emulator.services import ServiceError

AGGREGATOR = Caller("system:aggregator")
"""The user that fetches the v3 index and the v2 document."""

_DEFINITIONS = "#/definitions/"


class OpenApiAggregator:
    """The OpenAPI documents of extension servers. Thread-safe."""

    def __init__(
        self, backends: Backends, services: Callable[[], Iterable[tuple[Json, bool]]]
    ) -> None:
        """`services` yields every APIService of another server, and whether it is available."""
        self._backends = backends
        self._services = services
        self._lock = threading.Lock()
        self._last_good: dict[tuple[str, str], Json] = {}  # by APIService and path
        self._fetching = threading.Lock()

    def index(self) -> dict[str, Json]:
        """Return the extension servers' entries for the OpenAPI v3 index."""
        found = {}
        with self._fetching:
            for spec, document in self._documents("/openapi/v3"):
                key = f"apis/{spec['group']}/{spec['version']}"
                entry = (document.get("paths") or {}).get(key)
                if entry is not None:
                    found[key] = entry
        return found

    def wait(self) -> None:
        """Block while the OpenAPI v3 index is being fetched, as a real aggregator does."""
        with self._fetching:
            pass

    def add_to(self, swagger: Json) -> None:
        """Merge the extension servers' v2 documents into `swagger`."""
        merge(swagger, self._swaggers())

    def _swaggers(self) -> Iterator[Json]:
        """Yield each server's OpenAPI v2 document, reduced to the paths of its group version."""
        for spec, document in self._documents("/openapi/v2"):
            prefix = f"/apis/{spec['group']}/{spec['version']}/"
            paths = {
                path: item
                for path, item in (document.get("paths") or {}).items()
                if path.startswith(prefix)
            }
            definitions = _used(paths, document.get("definitions") or {})
            yield {"paths": paths, "definitions": definitions}

    def _documents(self, path: str) -> Iterator[tuple[Json, Json]]:
        for service, available in self._services():
            name = service["metadata"]["name"], path
            document = None
            if available:
                document = self._fetch(service["spec"], path)
            with self._lock:
                if document is not None:
                    self._last_good[name] = document
                document = self._last_good.get(name)
            if document is not None:
                yield service["spec"], document

    def _fetch(self, spec: Json, path: str) -> Json | None:
        """Fetch an extension server's OpenAPI document; return {} for 404, None on failure."""
        try:
            status, body = self._backends.get(spec, path, caller=AGGREGATOR)
            if status == 404:
                return {}
            if status != 200:
                return None
            found = json.loads(body)
        except BackendError, ServiceError, ValueError:
            return None
        if not isinstance(found, dict):
            return None
        return found


def merge(document: Json, others: Iterable[Mapping[str, Any]]) -> None:
    """Merge other OpenAPI v2 documents into one, renaming definitions that conflict."""
    definitions: Json = document["definitions"]
    for other in others:
        names = {}
        for name, definition in other["definitions"].items():
            free = name
            number = 1
            while free in definitions and definitions[free] != definition:
                number += 1
                free = f"{name}_v{number}"
            names[name] = free
        renamed = _renamed(other["definitions"], names)
        definitions |= {names[name]: definition for name, definition in renamed.items()}
        document["paths"] |= _renamed(other["paths"], names)


def _used(root: Any, definitions: Mapping[str, Any]) -> Json:
    """Return the OpenAPI definitions that `root` refers to, directly or indirectly."""
    found: Json = {}
    due = list(_references(root))
    while due:
        name = due.pop()
        if name in definitions and name not in found:
            found[name] = definitions[name]
            due.extend(_references(definitions[name]))
    return found


def _references(value: Any) -> Iterator[str]:
    if isinstance(value, list):
        for child in value:
            yield from _references(child)
    elif isinstance(value, dict):
        for child in value.values():
            yield from _references(child)
        if isinstance(value.get("$ref"), str):
            yield value["$ref"].removeprefix(_DEFINITIONS)


def _renamed(value: Any, names: Mapping[str, str]) -> Any:
    if isinstance(value, list):
        return [_renamed(child, names) for child in value]
    if not isinstance(value, dict):
        return value
    found = {key: _renamed(child, names) for key, child in value.items()}
    reference = value.get("$ref")
    if isinstance(reference, str):
        name = reference.removeprefix(_DEFINITIONS)
        found["$ref"] = _DEFINITIONS + names.get(name, name)
    return found
