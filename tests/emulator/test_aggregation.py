"""Tests API aggregation: APIService conditions, merged discovery and proxied watches."""

import json
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from emulator.clock import ManualClock
from emulator.contracts import Json
from emulator.http_server import Request, Response
from tests.emulator.aggregated_session import (
    RESOURCES,
    ROOT,
    SERVICES,
    AggregatedSession,
    aggregated,
    json_response,
)
from tests.emulator.secured_session import ADMIN
from tests.emulator.servers import DEFINITIONS, definition

NAME = "v1.agg.example.io"
AGGREGATED = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
GIZMOS = f"{ROOT}/namespaces/t1/gizmos"


@pytest.fixture
def opened() -> Iterator[AggregatedSession]:
    """Yield a session with a running aggregated API server that has no APIService yet."""
    with aggregated() as session:
        yield session


def _core(opened: AggregatedSession, plural: str, document: Json) -> None:
    opened.make("POST", f"/api/v1/namespaces/default/{plural}", document)


def _condition(opened: AggregatedSession) -> tuple[str, str, str]:
    opened.wait_idle()
    found = _get(opened, f"{SERVICES}/{NAME}")
    (condition,) = found["status"]["conditions"]
    return condition["status"], condition["reason"], condition["message"]


def _get(opened: AggregatedSession, path: str, accept: str = "application/json") -> Json:
    response = opened.send("GET", path, headers=ADMIN | {"Accept": accept})
    assert response.status == 200, response.body
    assert isinstance(response.body, bytes)
    found: Json = json.loads(response.body)
    return found


def _status_of(opened: AggregatedSession, method: str, path: str) -> int:
    return opened.send(method, path, headers=ADMIN).status


def _advance(opened: AggregatedSession, seconds: float) -> None:
    assert isinstance(opened.clock, ManualClock)
    opened.clock.advance(seconds)


def test_the_available_condition_names_each_cause_of_failure(opened: AggregatedSession) -> None:
    opened.make("POST", SERVICES, opened.service())
    assert _condition(opened)[1] == "ServiceNotFound"
    body = {"metadata": {"name": "agg"}, "spec": {"ports": [{"port": 1, "protocol": "TCP"}]}}
    _core(opened, "services", body)
    assert _condition(opened)[1] == "ServicePortError"
    port = opened.backend.server.port
    ports = [{"port": port, "protocol": "TCP", "name": "https"}]
    path = "/api/v1/namespaces/default/services/agg"
    opened.make("PATCH", path, {"spec": {"ports": ports}}, "application/merge-patch+json")
    text = 'cannot find endpoints for service/agg in "default"'
    assert _condition(opened) == ("False", "EndpointsNotFound", text)
    address = {"addresses": [{"ip": "127.0.0.1"}], "ports": [{"port": port, "name": "other"}]}
    _core(opened, "endpoints", {"metadata": {"name": "agg"}, "subsets": [address]})
    assert _condition(opened)[1] == "MissingEndpoints"
    address["ports"] = ports
    path = "/api/v1/namespaces/default/endpoints/agg"
    opened.make("PATCH", path, {"subsets": [address]}, "application/merge-patch+json")
    assert _condition(opened) == ("True", "Passed", "all checks passed")


def test_adding_or_removing_a_route_changes_availability_at_once(opened: AggregatedSession) -> None:
    opened.serve()
    assert _condition(opened)[0] == "True"
    del opened.webhooks.routes["default", "agg"]
    assert _condition(opened)[:2] == ("False", "EndpointsNotFound")
    assert _status_of(opened, "GET", GIZMOS) == 503


def test_failing_server_is_unavailable_until_it_recovers(opened: AggregatedSession) -> None:
    """The APIService becomes unavailable after 30 seconds, and is rechecked automatically."""
    opened.serve()
    opened.backend.override = lambda _: json_response(500, {})
    assert _condition(opened)[0] == "True"
    _advance(opened, 30)
    status, reason, message = _condition(opened)
    assert status == "False"
    assert reason == "FailedDiscoveryCheck"
    url = f"https://127.0.0.1:{opened.backend.server.port}{ROOT}"
    assert message == f"failing or missing response from {url}: bad status from {url}: 500"
    opened.backend.override = lambda _: None
    _advance(opened, 1)
    assert _condition(opened)[0] == "True"


def test_waiting_for_admission_policies_is_reported_as_an_emulator_gap(
    opened: AggregatedSession,
) -> None:
    """An aggregated server's "not yet ready" 403 is reported as a missing emulator feature.

    k8s.io/apiserver refuses writes until it has listed MutatingAdmissionPolicies.
    """
    opened.serve()
    gaps: list[str] = []
    opened.api.gap_listeners.append(gaps.append)
    for message in ("a policy denies it", "not yet ready to handle request"):
        opened.backend.override = lambda _, text=message: json_response(403, {"message": text})
        assert _status_of(opened, "POST", GIZMOS) == 403
    (gap,) = gaps
    assert "MutatingAdmissionPolicy" in gap


def test_discovery_is_merged(opened: AggregatedSession) -> None:
    """Discovery lists a group's CRD and APIService versions together, ordered by priority.

    A version whose server is unreachable is marked as stale.
    """
    custom = definition("gadgets", "Gadget")
    custom["metadata"]["name"] = "gadgets.agg.example.io"
    custom["spec"]["group"] = "agg.example.io"
    custom["spec"]["versions"][0]["name"] = "v2alpha1"
    opened.make("POST", DEFINITIONS, custom)
    opened.backend.resources = [
        *RESOURCES,
        {"name": "gizmos/progress", "singularName": "", "namespaced": True, "kind": "Progress",
         "verbs": ["get"]},
    ]  # fmt: skip
    opened.serve()
    group = _get(opened, "/apis/agg.example.io")
    assert [one["version"] for one in group["versions"]] == ["v2alpha1", "v1"]  # 100 before 15
    names = [one["name"] for one in _get(opened, "/apis")["groups"]]
    assert names[-2:] == ["agg.example.io", "rig.example.io"]
    item = _discovered(opened)
    (v1,) = [one for one in item["versions"] if one["version"] == "v1"]
    assert v1 == {
        "version": "v1",
        "freshness": "Current",
        "resources": [
            {
                "resource": "gizmos",
                "responseKind": {"group": "agg.example.io", "version": "v1", "kind": "Gizmo"},
                "scope": "Namespaced",
                "singularResource": "gizmo",
                "verbs": ["get", "list"],
                "subresources": [
                    {
                        "subresource": "progress",
                        "responseKind": {
                            "group": "agg.example.io", "version": "v1", "kind": "Progress",
                        },
                        "verbs": ["get"],
                    }
                ],
            }
        ],
    }  # fmt: skip
    del opened.webhooks.routes["default", "agg"]
    opened.wait_idle()
    (v1,) = [one for one in _discovered(opened)["versions"] if one["version"] == "v1"]
    assert v1 == {"version": "v1", "freshness": "Stale", "resources": []}


def _discovered(opened: AggregatedSession) -> Json:
    items = _get(opened, "/apis", AGGREGATED)["items"]
    found: Json = next(one for one in items if one["metadata"]["name"] == "agg.example.io")
    return found


class _Endless:
    """A stream that sends one line and then blocks until it is closed."""

    def __init__(self) -> None:
        self._lines = [b'{"type": "ADDED"}\n']
        self.closed = threading.Event()
        self.close = self.closed.set

    def __iter__(self) -> _Endless:
        return self

    def __next__(self) -> bytes:
        if self._lines:
            return self._lines.pop()
        self.closed.wait()
        raise StopIteration


def test_a_watch_streams_and_ends_with_its_client(opened: AggregatedSession) -> None:
    """Events are proxied as they occur, and a client's disconnect closes the backend's stream."""
    opened.serve()
    stream = _Endless()

    def override(request: Request) -> Response | None:
        if "watch=true" not in request.query:
            return None
        return Response(200, [("Content-Type", "application/json")], stream, live=True)

    opened.backend.override = override
    response = opened.send("GET", f"{GIZMOS}?watch=true", headers=ADMIN)
    body: Any = response.body
    assert response.live
    assert next(body) == b'{"type": "ADDED"}\n'
    body.close()
    with pytest.raises(StopIteration):
        next(body)
    assert stream.closed.wait(30)


def test_crds_have_local_apiservices(opened: AggregatedSession) -> None:
    """A CRD's version is listed as Local while it is served."""
    opened.make("POST", DEFINITIONS, definition("gadgets", "Gadget"))
    opened.wait_idle()
    found = _get(opened, f"{SERVICES}/v1.rig.example.io")
    assert found["status"]["conditions"][0]["reason"] == "Local"
    for name in ("gadgets", "widgets"):
        opened.make("DELETE", f"{DEFINITIONS}/{name}.rig.example.io")
    opened.wait_idle()
    assert _status_of(opened, "GET", f"{SERVICES}/v1.rig.example.io") == 404
    assert _get(opened, f"{SERVICES}/v1.")["metadata"]["labels"] == {
        "kube-aggregator.kubernetes.io/automanaged": "onstart"
    }
