"""Replays the health checks and the new CRD of the discovery recording."""

from collections.abc import Iterator
from typing import Any

import pytest

from emulator.contracts import Json
from tests.emulator.replay import Session, cases, exchanges
from tests.emulator.secured_session import ADMIN, secured
from tests.emulator.servers import DEFINITIONS

RECORDING = "01-discovery"
CACHED = "aggregated discovery with If-None-Match"
PLAYED = (
    "healthz",
    "livez",
    "readyz verbose",
    "readyz anonymous",
    "root paths",
    "create the CRD",
    "resource list straight after CRD create (may still be 404)",
    "CRD after Established",
    "timing",
    "openapi v3 index (trimmed)",
)
"""The exchanges that are replayed unchanged; test_discovery.py covers the others."""


@pytest.fixture(scope="module")
def played() -> Iterator[Session]:
    """Yield a session that has replayed the requests in `PLAYED`, starting without their CRD."""
    recorded = {exchange["name"]: exchange for exchange in exchanges(RECORDING)}
    with secured() as session:
        session.send("DELETE", f"{DEFINITIONS}/widgets.rig.example.io", None, dict(ADMIN))
        session.api.settle()
        for name in PLAYED:
            session.play_one(recorded[name])
        yield session


@pytest.mark.parametrize("name", [case for case in cases(RECORDING) if case.id in PLAYED])
def test_exchange_as_recorded(played: Session, name: str) -> None:
    played.check(name)


@pytest.mark.parametrize("path", ["/apis", "/openapi/v3"])
def test_a_conditional_request_gets_304_until_a_crd_changes_the_document(path: str) -> None:
    request = next(one for one in exchanges(RECORDING) if one["name"] == CACHED)["request"]
    with secured() as session:
        headers = {**ADMIN, "Accept": request["headers"]["Accept"] if path == "/apis" else "*/*"}
        conditional = conditional_header(session.send("GET", path, None, headers))
        assert session.send("GET", path, None, {**headers, **conditional}).status == 304
        gone = session.send("DELETE", f"{DEFINITIONS}/widgets.rig.example.io", None, dict(ADMIN))
        assert gone.status == 200
        session.api.settle()
        assert session.send("GET", path, None, {**headers, **conditional}).status == 200


def conditional_header(response: Any) -> Json:
    """Return the If-None-Match or If-Modified-Since header that revalidates a response."""
    headers = {name.lower(): value for name, value in response.headers}
    if "etag" in headers:
        return {"If-None-Match": headers["etag"]}
    return {"If-Modified-Since": headers["last-modified"]}
