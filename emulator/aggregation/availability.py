"""The controller of the Available condition of APIServices.

It checks an APIService when it, its Service or the Endpoints change, every 30 seconds by default,
and with backoff after a failure. It also caches each server's resources for discovery.
"""

import json
import threading
from collections.abc import Iterable
from typing import Any

from emulator.aggregation.backends import BackendError, Backends
from emulator.aggregation.local import DEFINITIONS, LocalServices
from emulator.client import Client
from emulator.contracts import Clock, Json, condition_of, new_condition
from emulator.errors import ApiError
from emulator.objects import Change, ObjectStore
from emulator.services import Routes, ServiceError
from emulator.timestamps import time

API_SERVICES = ("apiregistration.k8s.io", "apiservices")
_LONGEST_RETRY_SECONDS = 30.0
_RESYNC_HEARTBEATS = 3
_FIRST_RETRY_SECONDS = 0.05
_WATCHED = frozenset((API_SERVICES, DEFINITIONS, ("", "services"), ("", "endpoints")))


class AvailabilityController:
    """Keeps the Available condition of APIServices up to date, on a thread of its own."""

    def __init__(
        self,
        client: Client,
        clock: Clock,
        backends: Backends,
        local: LocalServices,
        routes: Routes,
    ) -> None:
        """`client` acts as the API server itself."""
        self._client = client
        self._clock = clock
        self._backends = backends
        self._local = local
        self._store: ObjectStore = client.api.store
        self._routes = routes
        self._wake = threading.Condition()
        self._due: dict[str, float] = {}  # the next check time, by name
        self._backoffs: dict[str, float] = {}
        self._stopped = False
        self._served: dict[str, list[Json]] = {}
        self._thread = threading.Thread(target=self._run, name="apiservices", daemon=True)

    def start(self) -> None:
        self._store.observers.append(self._on_change)
        self._routes.listeners.append(lambda service: self._enqueue_service(*service))
        for definition in self._store.all(DEFINITIONS):
            self._enqueue(self._local.names_for(definition))
        self._thread.start()

    def stop(self) -> None:
        with self._wake:
            self._stopped = True
            self._wake.notify_all()
        if self._thread.is_alive():
            self._thread.join()

    def served(self, name: str) -> list[Json]:
        """Return the resources that an APIService's server listed at its last successful probe."""
        return self._served.get(name, [])

    def _on_change(self, change: Change) -> None:
        """Enqueue the APIServices that a change affects; runs under the store's lock."""
        if change.collection not in _WATCHED:
            return
        metadata = change.object["metadata"]
        if change.collection == DEFINITIONS:
            self._enqueue(self._local.names_for(change.object))
        elif change.collection != API_SERVICES:
            self._enqueue_service(metadata["namespace"], metadata["name"])
        elif change.type == "DELETED":
            with self._wake:
                for table in (self._due, self._backoffs, self._served):
                    table.pop(metadata["name"], None)
        elif change.object["spec"].get("service") and _spec_changed(change):
            self._enqueue([metadata["name"]])

    def _enqueue_service(self, namespace: str, service: str) -> None:
        wanted = (namespace, service)
        self._enqueue(
            one["metadata"]["name"]
            for one in self._store.all(API_SERVICES)
            if _service_of(one) == wanted
        )

    def _enqueue(self, names: Iterable[str]) -> None:
        chosen = list(names)
        with self._wake:
            for name in chosen:
                self._due[name] = self._clock.monotonic()
                self._backoffs.pop(name, None)
            self._wake.notify_all()

    def _run(self) -> None:
        while (name := self._next()) is not None:
            try:
                reached = self._check(name)
            except ApiError:
                reached = False  # a conflict; the retry reads it again
            with self._wake:
                if name in self._due or not self._is_remote(name):
                    continue  # already queued again, or needs no periodic check
                if reached:
                    self._backoffs[name] = _FIRST_RETRY_SECONDS
                    wait = _RESYNC_HEARTBEATS * self._client.api.heartbeat_seconds
                else:
                    previous = self._backoffs.get(name, _FIRST_RETRY_SECONDS)
                    wait = min(previous * 2, _LONGEST_RETRY_SECONDS)
                    self._backoffs[name] = wait
                self._due[name] = self._clock.monotonic() + wait

    def _is_remote(self, name: str) -> bool:
        found = self._store.get(API_SERVICES, "", name)
        return found is not None and bool(found["spec"].get("service"))

    def _next(self) -> str | None:
        """Wait until an APIService is due for a check and return its name, or None when stopped."""
        with self._wake:
            while not self._stopped:
                now = self._clock.monotonic()
                name = min(self._due, key=self._due.__getitem__, default=None)
                if name is None:
                    self._clock.wait(self._wake, None)
                elif self._due[name] > now:
                    self._clock.wait(self._wake, self._due[name] - now)
                else:
                    del self._due[name]
                    return name
        return None

    def _check(self, name: str) -> bool:
        """Update a remote APIService's Available condition, or create or delete a local one.

        Returns False if the check should be retried with backoff.
        """
        found = self._store.get(API_SERVICES, "", name)
        if found is None or not self._is_remote(name):
            self._local.reconcile(name)
            return True
        reason, message = self._state(found["spec"], name)
        status = "True" if reason == "Passed" else "False"
        condition = new_condition("Available", status, reason, message, time(self._clock.now()))
        self._write(found, condition)
        return reason == "Passed" or reason in _WAITING

    def _state(self, spec: Json, name: str) -> tuple[str, str]:
        """Probe an APIService's server; return the Available condition's reason and message."""
        error = self._network_error(spec)
        if error is not None:
            return error
        path = f"/apis/{spec['group']}/{spec['version']}"
        try:
            address = self._backends.address(spec)
            url = f"https://{address.host}:{address.port}{path}"
            status, body = self._backends.get(spec, path)
        except ServiceError as error:
            return "FailedDiscoveryCheck", str(error)
        except BackendError as error:
            return "FailedDiscoveryCheck", f"failing or missing response from {url}: {error}"
        if not 200 <= status < 300:
            text = f"bad status from {url}: {status}"
            return "FailedDiscoveryCheck", f"failing or missing response from {url}: {text}"
        self._served[name] = _resources(body)
        return "Passed", "all checks passed"

    def _network_error(self, spec: Json) -> tuple[str, str] | None:
        """Return reason and message if the Service, its port or its endpoints are missing."""
        namespace = spec["service"]["namespace"]
        name = spec["service"]["name"]
        what = f'service/{name} in "{namespace}"'
        service = self._store.get(("", "services"), namespace, name)
        if service is None:
            return "ServiceNotFound", f"{what} is not present"
        if service["spec"].get("type") == "ExternalName":
            return None
        wanted = spec["service"].get("port") or 443
        ports = [one for one in service["spec"].get("ports") or () if one["port"] == wanted]
        if not ports:
            return "ServicePortError", f"{what} is not listening on port {wanted}"
        endpoints = self._store.get(("", "endpoints"), namespace, name)
        port_name = ports[0].get("name", "")
        # A route stands in for the endpoints.
        if (namespace, name) in self._routes or _ready(endpoints, port_name):
            return None
        if endpoints is None:
            return "EndpointsNotFound", f"cannot find endpoints for {what}"
        text = f'endpoints for {what} have no addresses with port name "{port_name}"'
        return "MissingEndpoints", text

    def _write(self, found: Json, condition: Json) -> None:
        """Set the Available condition.

        Its transition time changes only with its status. Raises ApiError.
        """
        before = condition_of(found, "Available")
        if before["status"] == condition["status"]:
            condition["lastTransitionTime"] = before["lastTransitionTime"]
        if before == condition:
            return
        others = [one for one in found["status"].get("conditions") or () if one is not before]
        self._client.update_status({**found, "status": {"conditions": [*others, condition]}})


_WAITING = frozenset(("ServiceNotFound", "ServicePortError", "EndpointsNotFound"))
"""Reasons for unavailability that get no early retry: only a changed object can end them."""


def _service_of(api_service: Json) -> tuple[str, str] | None:
    service = api_service["spec"].get("service")
    if not service:
        return None
    return (service["namespace"], service["name"])


def _ready(endpoints: Json | None, port_name: str) -> bool:
    """Return whether endpoints have an address for a port."""
    for subset in (endpoints or {}).get("subsets") or ():
        names = {port.get("name", "") for port in subset.get("ports") or ()}
        if subset.get("addresses") and port_name in names:
            return True
    return False


def _spec_changed(change: Change) -> bool:
    return change.previous is None or change.previous["spec"] != change.object["spec"]


def _resources(body: bytes) -> list[Json]:
    """Return the resources of an APIResourceList; empty for any other body."""
    try:
        listed: Any = json.loads(body)
    except ValueError:
        return []
    if not isinstance(listed, dict):
        return []
    resources = listed.get("resources") or ()
    return [one for one in resources if isinstance(one, dict) and "name" in one]
