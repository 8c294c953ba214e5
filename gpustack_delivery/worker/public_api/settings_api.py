"""`gpustack.ai/v1` `settings`: get, list, watch, update and patch.

A value that fails its check is refused here, with the check named, before it is stored.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

import msgspec

from gpustack_delivery.api_types.resources import Json
from gpustack_delivery.errors import GoneError, KubeError
from gpustack_delivery.httpd import Request, Response
from gpustack_delivery.ports import Clock, Kube, Watch
from gpustack_delivery.worker.public_api import targets
from gpustack_delivery.worker.public_api.settings_edits import read_edit
from gpustack_delivery.worker.public_api.settings_store import SettingsSecret, SettingsStore
from gpustack_delivery.worker.public_api.statuses import (
    JSON,
    StatusError,
    bad_request,
    document,
    not_found,
)
from gpustack_delivery.worker.public_api.tables import INCLUDE_OBJECT_VALUES, LAYOUTS, bad_include
from gpustack_delivery.worker.public_api.targets import (
    RequestTarget,
    ResponseFormat,
    negotiate_format,
)
from gpustack_delivery.worker.public_api.watching import encode_event

_RESOURCE: Final = targets.SETTINGS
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

    def handle(self, target: RequestTarget, request: Request) -> Response:
        """Handle an authorized request.

        Raises:
            StatusError: the request is rejected.
            KubeError: the API server is unreachable.
        """
        wanted = negotiate_format(request.headers.get("Accept") or "")
        if (
            wanted is ResponseFormat.TABLE
            and target.parameter("includeObject") not in INCLUDE_OBJECT_VALUES
        ):
            raise bad_include(target.parameter("includeObject"))
        if target.name and target.namespace != self._store.namespace:
            raise not_found(_RESOURCE.group, _RESOURCE.plural, target.name)
        match target.verb:
            case "get":
                return document(self._format_one(target, self._get(target.name), wanted))
            case "list":
                current = self._store.read()
                selected = self._selected(target, current)
                metadata = {"resourceVersion": current.version}
                return document(self._format_list(target, selected, metadata, wanted))
            case "watch":
                return self._watch(target, wanted)
        edit, warnings = read_edit(target, request)
        if edit:
            setting = self._store.edit(edit)
        else:
            setting = self._get(target.name)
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

    def _selected(self, target: RequestTarget, current: SettingsSecret) -> list[Json]:
        """Return the Settings that a list or watch selects."""
        if target.parameter("labelSelector"):
            raise bad_request("settings have no labels: name one instead")
        objects = list(self._store.objects(current).values())
        if target.namespace not in {"", self._store.namespace}:
            return []
        for term in filter(None, target.parameter("fieldSelector").split(",")):
            match = _FIELD_TERM.fullmatch(term)
            if not match:
                raise bad_request("settings are selected by metadata.name and metadata.namespace")
            field, operator, value = match.groups()
            if operator == "!=":
                objects = [one for one in objects if one["metadata"][field] != value]
            else:
                objects = [one for one in objects if one["metadata"][field] == value]
        return objects

    def _format_one(self, target: RequestTarget, setting: Json, wanted: ResponseFormat) -> Json:
        if wanted is ResponseFormat.TABLE:
            return self._table(target, [setting], setting["metadata"])
        if wanted is ResponseFormat.METADATA:
            return _META | {"metadata": setting["metadata"]}
        return setting

    def _format_list(
        self, target: RequestTarget, settings: list[Json], metadata: Json, wanted: ResponseFormat
    ) -> Json:
        if wanted is ResponseFormat.TABLE:
            return self._table(target, settings, metadata)
        if wanted is ResponseFormat.METADATA:
            items = [self._format_one(target, one, wanted) for one in settings]
            return _META | {"kind": f"{_META['kind']}List", "metadata": metadata, "items": items}
        return {
            "apiVersion": _RESOURCE.api_version,
            "kind": f"{_RESOURCE.kind}List",
            "metadata": metadata,
            "items": settings,
        }

    def _table(self, target: RequestTarget, objects: list[Json], metadata: Json) -> Json:
        include = target.parameter("includeObject")
        return _LAYOUT.table(objects, metadata, include, self._clock.now())

    def _watch(self, target: RequestTarget, wanted: ResponseFormat) -> Response:
        if target.parameter("sendInitialEvents"):
            message = "sendInitialEvents: Forbidden: settings are listed first and then watched"
            raise StatusError(422, "Invalid", message)
        current = self._store.read()
        self._selected(target, current)  # rejects a bad selector before streaming starts
        selection = replace(self._store.selection, timeout_seconds=target.timeout_seconds)
        watch = self._kube.watch(selection, current.version)

        def show(one: Json) -> Json:
            return self._format_one(target, one, wanted)

        def selected(state: SettingsSecret) -> dict[str, Json]:
            return {one["metadata"]["name"]: one for one in self._selected(target, state)}

        events = _SettingsWatchBody(watch, self._store, selected, show)
        events.begin(current, target.parameter("resourceVersion"))
        return Response(200, list(JSON), events, live=True)


class _SettingsWatchBody:
    """The body of a watch on Settings: one event per Setting that changes in the Secret."""

    def __init__(
        self,
        watch: Watch,
        store: SettingsStore,
        selected: Callable[[SettingsSecret], dict[str, Json]],
        show: Callable[[Json], Json],
    ) -> None:
        self._watch = watch
        self._store = store
        self._changes = iter(watch)
        self._selected = selected
        self._show = show
        self._known: dict[str, Json] = {}
        self._pending: list[bytes] = []

    def begin(self, current: SettingsSecret, since: str) -> None:
        """Queue the initial events for a watch that starts at resourceVersion `since`."""
        self._known = self._selected(current)
        if since in {"", "0"}:
            self._pending = [self._line("ADDED", one) for one in self._known.values()]
        elif not _unchanged_since(current, since):
            self._pending = [self._line("MODIFIED", one) for one in self._known.values()]

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        """Return the next event's line.

        Raises:
            StopIteration: the watch has ended.
        """
        while not self._pending:
            try:
                change = next(self._changes)
                if change.type != "BOOKMARK":
                    secret = None if change.type == "DELETED" else change.object
                    version = change.object["metadata"]["resourceVersion"]
                    self._queue_changes(self._store.state(secret, version))
            except GoneError:
                self._changes = iter(())
                return encode_event("ERROR", _EXPIRED)
            except KubeError:
                raise StopIteration from None
        return self._pending.pop(0)

    def close(self) -> None:
        """End the watch; thread-safe and idempotent."""
        self._watch.close()

    def _queue_changes(self, current: SettingsSecret) -> None:
        found = self._selected(current)
        for name, one in found.items():
            known = self._known.get(name, {})
            if one["spec"] != known.get("spec") or one["status"] != known.get("status"):
                self._pending.append(self._line("MODIFIED", one))
        self._known = found

    def _line(self, kind: str, one: Json) -> bytes:
        return encode_event(kind, self._show(one))


def _unchanged_since(current: SettingsSecret, since: str) -> bool:
    """Return whether the Settings' Secret is known to be unchanged since a resourceVersion."""
    versions = (current.secret_version, since)
    if not all(version.isascii() and version.isdigit() for version in versions):
        return current.version == since
    return int(current.secret_version) <= int(since)
