"""The emulator's API server as `ports.Kube`, in the same process and without HTTP.

Tests can write to the store directly, inspect the calls and inject errors.
"""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from emulator.api import Api
from emulator.client import Client
from emulator.clock import ManualClock
from emulator.contracts import DeleteOptions, ListOptions, Target, copied
from emulator.errors import ApiError
from emulator.state import State
from emulator.timestamps import time
from emulator.watching import ServerWatch
from gpustack_delivery.api_types.resources import Json, Resource
from gpustack_delivery.errors import GoneError, KubeError, NotFoundError
from gpustack_delivery.kube.responses import error_of, parse_watch_event
from gpustack_delivery.ports import ListPage, ListSelection, WatchEvent

CHART = Path(__file__).parents[2] / "chart"
NAMESPACES = ("gpustack-system", "ns", "team", "team-a", "team-b")


@cache
def definitions() -> tuple[Json, ...]:
    """Return all CRDs of the chart, including the templated ones."""
    files = [*(CHART / "crds").glob("*.yaml"), *(CHART / "templates").glob("crd-*.yaml")]
    texts = ("\n".join(x for x in f.read_text().splitlines() if "{{" not in x) for f in files)
    return tuple(yaml.safe_load(text) for text in texts)


@contextmanager
def _faults() -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        raise error_of(error.code, json.dumps(error.status).encode()) from None


class EmulatedWatch:
    """An open watch, to which a test can append events or an error."""

    def __init__(self, stream: ServerWatch) -> None:
        self._stream = stream
        self.planned: list[WatchEvent | KubeError] = []
        self.closed = self.silent = False
        self.reader = threading.get_native_id()  # the thread that opens a watch reads it

    def __iter__(self) -> Iterator[WatchEvent]:
        """Yield the server's events, then those that the test has appended."""
        for event in self._stream:
            if not self.silent:
                yield parse_watch_event(event.line())
        for planned in self.planned:
            if isinstance(planned, KubeError):
                raise planned
            yield planned

    def close(self) -> None:
        """Close the stream."""
        self.closed = True
        self._stream.close()


class EmulatedKube:
    """A Kubernetes client with its own in-memory API server, which records calls and can fail.

    The server has the chart's CRDs and some namespaces, and runs no controllers.
    """

    namespace = "team-a"  # of a kubeconfig's context
    closed = False

    def __init__(self, *, page_size: int = 500) -> None:
        self.clock = ManualClock(1_800_000_000.0)  # frozen, so no watch times out
        self._api = Api(State(self.clock), controllers=False)
        self._page_size = page_size
        self.watches: list[EmulatedWatch] = []
        self.calls: list[str] = []
        self.writes: list[Json] = []  # the body of every update
        self.next_errors: list[KubeError | None] = []  # raised by the next calls, in order
        self.failing: dict[str, KubeError] = {}  # raised by each call that has the prefix
        self.missing: set[str] = set()  # plurals of uninstalled CRDs
        self.raw: dict[str, Any] = {}
        self.reviews: dict[str, Json | KubeError] = {}
        self._client = Client(self._api)
        for definition in definitions():
            self._client.create(definition)
        for name in NAMESPACES:
            self.put(Resource("", "v1", "namespaces", "Namespace"), {"metadata": {"name": name}})
            account = {"metadata": {"name": "default", "namespace": name}}
            self.put(Resource("", "v1", "serviceaccounts", "ServiceAccount"), account)

    # For tests; these methods record no call.

    def put(self, resource: Resource, body: Json) -> Json:
        """Store an object, bypassing validation and admission."""
        stored: Json = {"apiVersion": resource.api_version, "kind": resource.kind} | copied(body)
        metadata = stored["metadata"]
        defaults = {"uid": f"uid-{metadata['name']}", "generation": 1}
        defaults |= {"creationTimestamp": time(self.clock.now())}
        key = (resource.group, resource.plural)
        store = self._api.store
        with store.lock:
            before = store.get(key, metadata.get("namespace", ""), metadata["name"])
            if before and "managedFields" in before["metadata"]:
                defaults["managedFields"] = before["metadata"]["managedFields"]
            stored["metadata"] = defaults | metadata
            assert store.put(key, stored, before) is not None
        return copied(stored)

    def remove(self, resource: Resource, name: str, namespace: str = "") -> None:
        """Remove an object, ignoring its finalizers."""
        key = (resource.group, resource.plural)
        store = self._api.store
        with store.lock:
            found = store.get(key, namespace, name)
            assert found is not None
            store.remove(key, found)

    def find(self, resource: Resource, name: str, namespace: str = "") -> Json | None:
        """Return an object, None if it is not there."""
        return copied(self._api.store.get((resource.group, resource.plural), namespace, name))

    def stored(self, resource: Resource, name: str, namespace: str = "") -> Json:
        """Like `find`, for an object that must exist."""
        found = self.find(resource, name, namespace)
        assert found is not None, f"there is no {resource.kind} {name}"
        return found

    def all(self, resource: Resource) -> list[Json]:
        """Return every object of a kind."""
        return copied(self._api.store.all((resource.group, resource.plural)))

    def count(self, call: str) -> int:
        """Return the number of calls with this prefix."""
        return sum(made.startswith(call) for made in list(self.calls))

    @property
    def watchers_idle(self) -> bool:
        """Whether every watcher has handled all events and waits for the next."""
        readers = {watch.reader for watch in self.watches if not watch.closed}
        return not self.clock.has_pending_wakeups() and readers <= self.clock.asleep()

    def compact(self) -> None:
        """Expire every resourceVersion but the newest."""
        self._api.compact()

    def break_watches(self, *planned: WatchEvent | KubeError) -> None:
        """End every open watch after these events or errors."""
        open_watches = self.watches
        self.watches = []
        for watch in open_watches:
            watch.planned.extend(planned)
            watch._stream.close()

    # `ports.Kube`

    def _called(self, verb: str, resource: Resource, more: str = "") -> Json:
        """Record a call and raise any injected error; return `apiVersion` and `kind`."""
        call = f"{verb} {resource.plural}{more}"
        self.calls.append(call)
        if self.next_errors and (fault := self.next_errors.pop(0)) is not None:
            raise fault
        for prefix, error in self.failing.copy().items():
            if call.startswith(prefix):
                raise error
        if resource.plural in self.missing:
            raise NotFoundError("no such resource", code=404)
        return {"apiVersion": resource.api_version, "kind": resource.kind}

    def within(self, seconds: float) -> EmulatedKube:
        """Return this client, whose calls never time out."""
        return self

    def close(self) -> None:
        """Record in `closed` that the client was closed."""
        self.closed = True

    def get(self, resource: Resource, name: str, namespace: str = "") -> Json:
        """Return an object."""
        self._called("get", resource, f"/{name}")
        with _faults():
            return self._client.get(resource.api_version, resource.kind, name, namespace=namespace)

    def list_page(self, selection: ListSelection, continue_token: str = "") -> ListPage:
        """Return one page of a LIST request."""
        self._called("list", selection.resource)
        options = ListOptions(
            label_selector=selection.label_selector,
            field_selector=selection.field_selector,
            limit=selection.page_size or self._page_size,
            continue_token=continue_token,
        )
        with _faults():
            found = self._api.list(self._collection(selection), options)
        return ListPage(copied(list(found.items)), found.resource_version, found.continue_token)

    def watch(self, selection: ListSelection, resource_version: str) -> EmulatedWatch:
        """Open a watch."""
        self._called("watch", selection.resource, f" {resource_version}")
        options = ListOptions(
            label_selector=selection.label_selector,
            field_selector=selection.field_selector,
            resource_version=resource_version,
        )
        with _faults():
            watch = EmulatedWatch(self._api.watch(self._collection(selection), options))
        self.watches.append(watch)
        return watch

    def _collection(self, selection: ListSelection) -> Target:
        kind = selection.resource
        return Target(self._api.resource_of(kind.api_version, kind.kind), selection.namespace)

    def create(
        self, resource: Resource, body: Json, namespace: str = "", *, subresource: str = ""
    ) -> Json:
        """Create an object or a fake ServiceAccount token, or answer a review from `reviews`."""
        kind = self._called("create", resource)
        if resource.plural.endswith("reviews"):
            answer: Json = body | self._planned(self.reviews, resource.plural)
            return answer
        with _faults():
            if subresource == "token":  # the fake token names its account and audiences
                name = body["metadata"]["name"]
                self._client.get("v1", "ServiceAccount", name, namespace=namespace)
                return {
                    "status": {"token": ":".join([namespace, name, *body["spec"]["audiences"]])}
                }
            return self._client.create(kind | body, namespace=namespace)

    def update(self, resource: Resource, body: Json, *, subresource: str = "") -> Json:
        """Replace an object or its status."""
        kind = self._called("update", resource, f"/{body['metadata']['name']}")
        self.writes.append(copied(body))
        with _faults():
            return self._client.update(kind | body, subresource=subresource)

    def apply(
        self, resource: Resource, body: Json, *, field_manager: str, subresource: str = ""
    ) -> Json:
        """Apply a partial object by server-side apply."""
        kind = self._called("apply", resource, f"/{body['metadata']['name']}")
        with _faults():
            return self._client.apply(
                kind | body, field_manager=field_manager, subresource=subresource
            )

    def merge_patch(
        self,
        resource: Resource,
        name: str,
        patch: Json,
        namespace: str = "",
        *,
        subresource: str = "",
    ) -> Json:
        """Patch an object by JSON merge patch."""
        self._called("patch", resource, f"/{name}")
        place = {"namespace": namespace, "subresource": subresource}
        with _faults():
            return self._client.patch(resource.api_version, resource.kind, name, patch, **place)

    def delete(self, resource: Resource, name: str, namespace: str = "", *, uid: str = "") -> None:
        """Delete an object; finalizers hold it."""
        self._called("delete", resource, f"/{name}")
        api_version = resource.api_version
        kind = resource.kind
        options = DeleteOptions(uid=uid)
        with _faults():
            self._client.delete(api_version, kind, name, namespace=namespace, options=options)

    def get_raw(self, path: str, *, timeout_seconds: float, server: str = "") -> bytes:
        """Return the response, or raise the error, that the test has put in `raw` for this path."""
        self.calls.append(f"raw {server}{path}")
        answer = self._planned(self.raw, server + path)
        if isinstance(answer, bytes):
            return answer
        return json.dumps(answer).encode()

    def _planned(self, answers: dict[str, Any], place: str) -> Any:
        answer = answers.get(place, NotFoundError("not served", code=404))
        if isinstance(answer, KubeError):
            raise answer
        return answer


def gone() -> GoneError:
    """Return the 410 for an expired resourceVersion."""
    return GoneError("too old", code=410)
