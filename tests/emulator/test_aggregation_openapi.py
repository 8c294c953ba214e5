"""The OpenAPI documents of extension servers are indexed, proxied and merged."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from emulator.contracts import Json
from emulator.http_server import Request, Response
from tests.emulator.aggregated_session import (
    ROOT,
    SERVICES,
    AggregatedSession,
    aggregated,
    json_response,
)
from tests.emulator.secured_session import certificate

KEY = "apis/agg.example.io/v1"
ENTRY = {"serverRelativeURL": f"/openapi/v3/{KEY}?hash=AB"}
META = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"
GIZMO = "io.example.agg.v1.Gizmo"
SWAGGER: Json = {
    "swagger": "2.0",
    "paths": {
        f"{ROOT}/gizmos": {"get": {"schema": {"$ref": f"#/definitions/{GIZMO}"}}},
        "/apis/other.example.io/v1/things": {"get": {"$ref": "#/definitions/Thing"}},
    },
    "definitions": {
        GIZMO: {"properties": {"metadata": {"$ref": f"#/definitions/{META}"}}},
        META: {"type": "object", "description": "not as the front knows it"},
        "Thing": {"type": "object"},
    },
}


class OpenApiBackend:
    """A handler for an aggregated API server's OpenAPI documents. It returns 500 while `down`."""

    def __init__(self) -> None:
        self.down = False
        self.requests: list[tuple[str, str]] = []

    def __call__(self, request: Request) -> Response | None:
        if not request.path.startswith("/openapi"):
            return None
        self.requests.append((request.path, request.headers.get("X-Remote-User") or ""))
        if self.down:
            return json_response(500, {})
        documents: dict[str, Any] = {
            "/openapi/v3": {"paths": {KEY: ENTRY, "apis/other.example.io/v1": ENTRY}},
            f"/openapi/v3/{KEY}": {"openapi": "3.0.0"},
            "/openapi/v2": SWAGGER,
        }
        return json_response(200, documents[request.path])


@pytest.fixture
def opened() -> Iterator[AggregatedSession]:
    """Yield a session with a running aggregated API server that an APIService registers."""
    with aggregated() as session:
        session.serve()
        yield session


def get(opened: AggregatedSession, path: str, status: int = 200) -> Any:
    """GET a path as the admin."""
    headers = certificate("admin", "system:masters") | {"Accept": "application/json"}
    response = opened.send("GET", path, headers=headers)
    assert response.status == status
    body = response.body
    assert isinstance(body, bytes)
    return json.loads(body) if status == 200 else body


def test_aggregated_openapi_v3_is_indexed_and_proxied(
    opened: AggregatedSession,
) -> None:
    """/openapi/v3 lists only the group version that an aggregated server is registered for.

    A request for that version's document is proxied under the caller's identity.
    """
    opened.backend.override = openapi = OpenApiBackend()
    paths = get(opened, "/openapi/v3")["paths"]
    assert paths[KEY] == ENTRY
    assert "apis/other.example.io/v1" not in paths
    assert "api/v1" in paths
    assert get(opened, f"/openapi/v3/{KEY}?hash=AB") == {"openapi": "3.0.0"}
    assert openapi.requests == [
        ("/openapi/v3", "system:aggregator"),
        (f"/openapi/v3/{KEY}", "admin"),
    ]


def test_openapi_v2_merge_renames_conflicting_definitions(
    opened: AggregatedSession,
) -> None:
    """The merge adds only referenced definitions, and a conflicting one gets the suffix `_v2`."""
    before = get(opened, "/openapi/v2")["definitions"][META]
    opened.backend.override = OpenApiBackend()
    merged = get(opened, "/openapi/v2")
    assert list(merged["paths"]) == [f"{ROOT}/gizmos"]
    definitions = merged["definitions"]
    assert "Thing" not in definitions
    renamed = definitions[GIZMO]["properties"]["metadata"]["$ref"]
    assert renamed == f"#/definitions/{META}_v2"
    assert definitions[f"{META}_v2"] == SWAGGER["definitions"][META]
    assert definitions[META] == before != definitions[f"{META}_v2"]


def test_failing_server_keeps_its_last_documents(opened: AggregatedSession) -> None:
    """The last good documents are served until the APIService is deleted."""
    opened.backend.override = openapi = OpenApiBackend()
    known_v3 = get(opened, "/openapi/v3")
    known_v2 = get(opened, "/openapi/v2")
    openapi.down = True
    assert get(opened, "/openapi/v3") == known_v3
    assert get(opened, "/openapi/v2") == known_v2
    headers = certificate("admin", "system:masters")
    opened.send("DELETE", f"{SERVICES}/v1.agg.example.io", headers=headers)
    opened.wait_idle()
    assert KEY not in get(opened, "/openapi/v3")["paths"]
