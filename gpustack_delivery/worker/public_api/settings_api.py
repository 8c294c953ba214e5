"""`gpustack.ai/v1` `settings`: get, list, watch, update and patch.

A value that fails its check is refused here, with the check named, before it is stored.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

import msgspec

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.errors import GoneError, KubeError
from gpustack_delivery.httpd import Request, Response
from gpustack_delivery.ports import Clock, Kube, Watch
from gpustack_delivery.worker.public_api import request_info
from gpustack_delivery.worker.public_api.request_info import (
    RequestInfo,
    ResponseFormat,
    negotiate_format,
)
from gpustack_delivery.worker.public_api.settings_edits import read_edit
from gpustack_delivery.worker.public_api.settings_store import SettingsSecret, SettingsStore, Writes
from gpustack_delivery.worker.public_api.statuses import (
    JSON,
    StatusError,
    bad_request,
    document,
    not_found,
)
from gpustack_delivery.worker.public_api.tables import LAYOUTS, check_include
from gpustack_delivery.worker.public_api.watching import encode_event

_RESOURCE: Final = request_info.SETTINGS
_LAYOUT: Final = LAYOUTS[_RESOURCE.plural]
_META: Final = {"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata"}
_FIELD_TERM: Final = re.compile(r"metadata\.(name|namespace)(!=|==?)(.*)")
_EXPIRED: Final = StatusError(410, "Expired", "too old resource version").to_wire()


class SettingsApi:
    """Handles authorized requests for Settings."""

    def __init__(self, kube: Kube, clock: Clock, store: SettingsStore) -> None:
        self._kube = kube
        self._clock = clock
        self._store = store

    def handle(self, info: RequestInfo, request: Request, writes: Writes) -> Response:
        """Handle an authorized request.

        Raises:
            StatusError: the request is rejected.
            KubeError: the API server is unreachable.
        """
        wanted = negotiate_format(request.headers.get("Accept") or "")
        if wanted is ResponseFormat.TABLE:
            check_include(info.parameter("includeObject"))
        if info.name and info.namespace != self._store.namespace:
            raise not_found(_RESOURCE.group, _RESOURCE.plural, info.name)
        match info.verb:
            case "get":
                return document(self._format_one(info, self._get(info.name), wanted))
            case "list":
                current = self._store.read()
                selected = self._selected(info, current)
                metadata = {"resourceVersion": current.version}
                return document(self._format_list(info, selected, metadata, wanted))
            case "watch":
                return self._watch(info, wanted)
        edit, warnings = read_edit(info, request)
        if edit:
            setting = self._store.edit(edit, writes)
        else:
            setting = self._get(info.name)
        message = setting["status"].get("message")
        if message:
            warnings.append(message)
        headers = [("Warning", f"299 - {msgspec.json.encode(text).decode()}") for text in warnings]
        return document(setting, headers=[*JSON, *headers])

    def _get(self, name: str) -> Json:
        found = self._store.objects(self._store.read()).get(name)
        if found is None:
            raise not_found(_RESOURCE.group, _RESOURCE.plural, name)
        return found

    def _selected(self, info: RequestInfo, current: SettingsSecret) -> list[Json]:
        """Return the Settings that a list or watch selects."""
        if info.parameter("labelSelector"):
            raise bad_request("settings have no labels: name one instead")
        objects = list(self._store.objects(current).values())
        if info.namespace not in {"", self._store.namespace}:
            return []
        selector = info.parameter("fieldSelector") or ""
        for term in filter(None, selector.split(",")):
            match = _FIELD_TERM.fullmatch(term)
            if not match:
                raise bad_request("settings are selected by metadata.name and metadata.namespace")
            field, operator, value = match.groups()
            if operator == "!=":
                objects = [one for one in objects if one["metadata"][field] != value]
            else:
                objects = [one for one in objects if one["metadata"][field] == value]
        return objects

    def _format_one(self, info: RequestInfo, setting: Json, wanted: ResponseFormat) -> Json:
        if wanted is ResponseFormat.TABLE:
            return self._table(info, [setting], setting["metadata"])
        if wanted is ResponseFormat.METADATA:
            return _META | {"metadata": setting["metadata"]}
        return setting

    def _format_list(
        self, info: RequestInfo, settings: list[Json], metadata: Json, wanted: ResponseFormat
    ) -> Json:
        if wanted is ResponseFormat.TABLE:
            return self._table(info, settings, metadata)
        if wanted is ResponseFormat.METADATA:
            items = [self._format_one(info, one, wanted) for one in settings]
            return _META | {"kind": f"{_META['kind']}List", "metadata": metadata, "items": items}
        return {
            "apiVersion": _RESOURCE.api_version,
            "kind": f"{_RESOURCE.kind}List",
            "metadata": metadata,
            "items": settings,
        }

    def _table(self, info: RequestInfo, objects: list[Json], metadata: Json) -> Json:
        include = info.parameter("includeObject")
        return _LAYOUT.table(objects, metadata, include, self._clock.now())

    def _watch(self, info: RequestInfo, wanted: ResponseFormat) -> Response:
        if info.parameter("sendInitialEvents"):
            message = "sendInitialEvents: Forbidden: settings are listed first and then watched"
            raise StatusError(422, "Invalid", message)
        current = self._store.read()
        known = self._selected(info, current)  # rejects a bad selector before streaming starts
        selection = replace(self._store.selection, timeout_seconds=info.timeout_seconds)
        watch = self._kube.watch(selection, current.version)

        def line(kind: str, setting: Json) -> bytes:
            return encode_event(kind, self._format_one(info, setting, wanted))

        since = info.parameter("resourceVersion")
        first = []
        if since is None or since == "0":
            first = [line("ADDED", one) for one in known]
        elif not _unchanged_since(current, since):
            first = [line("MODIFIED", one) for one in known]

        def lines() -> Iterator[bytes]:
            yield from first
            try:
                yield from (line("MODIFIED", one) for one in self._changed(info, watch, known))
            except GoneError:
                yield encode_event("ERROR", _EXPIRED)
            except KubeError:
                return

        return Response(200, list(JSON), _WatchBody(lines(), watch.close), live=True)

    def _changed(self, info: RequestInfo, watch: Watch, known: list[Json]) -> Iterator[Json]:
        """Yield each selected Setting that changes while its Secret is watched."""
        for change in watch:
            if change.type == "BOOKMARK":
                continue
            secret = None if change.type == "DELETED" else change.object
            version = change.object["metadata"]["resourceVersion"]
            found = self._selected(info, self._store.state(secret, version))
            for old, new in zip(known, found, strict=True):
                if (old["spec"], old["status"]) != (new["spec"], new["status"]):
                    yield new
            known = found


class _WatchBody:
    """A watch's lines, with a `close` that another thread may call, unlike a generator's."""

    def __init__(self, lines: Iterator[bytes], close: Callable[[], None]) -> None:
        self._lines = lines
        self.close = close

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        return next(self._lines)


def _unchanged_since(current: SettingsSecret, since: str) -> bool:
    """Return whether the Settings' Secret is known to be unchanged since a resourceVersion."""
    versions = (current.secret_version, since)
    if not all(version.isascii() and version.isdigit() for version in versions):
        return current.version == since
    return int(current.secret_version) <= int(since)
