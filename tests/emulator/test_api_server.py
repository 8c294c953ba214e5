"""The API over HTTP: many watches, shutdown and internal errors."""

from __future__ import annotations

import http.client
import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from emulator.api import Api
from emulator.api_server import ApiServer
from emulator.clock import SystemClock
from emulator.contracts import Json
from emulator.http_server import Server
from emulator.state import State
from tests.emulator.servers import MAPS

WATCHES = 500


@pytest.fixture
def api() -> Iterator[Api]:
    opened = Api(State(SystemClock()))
    yield opened
    opened.close()


@pytest.fixture
def server(api: Api) -> Iterator[Server]:
    """Serve the API over plain HTTP on a free port."""
    opened = Server(ApiServer(api).handle, name="test-api")
    opened.start()
    yield opened
    opened.stop()


def send(server: Server, method: str, path: str, body: Any = None) -> tuple[int, Any]:
    """Send one request; return status and JSON, or text."""
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=30)
    try:
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        raw = response.read()
        is_json = response.headers.get_content_type() == "application/json"
        return response.status, json.loads(raw) if is_json else raw.decode()
    finally:
        connection.close()


class Stream:
    """A watch on a socket of its own; `head` and `line` read what the server sends."""

    def __init__(self, server: Server, query: str) -> None:
        self._socket = socket.create_connection(("127.0.0.1", server.port), timeout=30)
        self._file = self._socket.makefile("rb")
        request = f"GET {MAPS}?watch=1&{query} HTTP/1.1\r\nHost: x\r\n\r\n"
        self._socket.sendall(request.encode())

    def head(self) -> bytes:
        """Return the status line, and read to the end of the head."""
        status = self._file.readline()
        while self._file.readline() not in (b"\r\n", b""):
            pass
        return status

    def line(self) -> Any:
        """Return the next event."""
        size = int(self._file.readline(), 16)
        chunk = self._file.read(size + 2)
        return json.loads(chunk) if size else None

    def close(self) -> None:
        self._file.close()
        self._socket.close()


def test_hundreds_of_watches_see_one_write(api: Api, server: Server) -> None:
    """Five hundred open watches all get the event of one write, and leave nothing behind."""
    with ExitStack() as stack:
        streams = [Stream(server, f"resourceVersion={api.store.version}") for _ in range(WATCHES)]
        for stream in streams:
            stack.callback(stream.close)
        assert {stream.head() for stream in streams} == {b"HTTP/1.1 200 OK\r\n"}
        status, made = send(server, "POST", MAPS, {"metadata": {"name": "one"}})
        assert status == 201
        events = [stream.line() for stream in streams]
        assert all(event["type"] == "ADDED" for event in events)
        assert {event["object"]["metadata"]["uid"] for event in events} == {made["metadata"]["uid"]}


def test_stopping_the_server_ends_its_watches(api: Api, server: Server) -> None:
    """A watch ends as a stream ends when the server stops, and the store has no listener left."""
    stream = Stream(server, "")
    stream.head()
    server.stop()
    assert stream.line() is None
    stream.close()
    collection = api.store.collection(("", "configmaps"))
    assert collection is not None
    assert collection.listener_count == 0


def test_internal_error_is_a_500_status(
    api: Api, server: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """When the emulator itself fails, the client gets a Status 500, and the log the reason."""

    def broken(*_: object) -> None:
        raise RuntimeError("planted")

    monkeypatch.setattr(api, "list", broken)
    status, body = send(server, "GET", MAPS)
    assert (status, body["kind"], body["code"]) == (500, "Status", 500)
    assert "planted" in caplog.text
    assert "planted" not in body["message"]


def test_only_the_emulators_own_gaps_are_reported(api: Api, server: Server) -> None:
    """A missing resource and a missing part of a CRD are gaps, and a client's mistake is none."""
    gaps: list[str] = []
    api.gap_listeners.append(gaps.append)
    definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    converted = {"metadata": {"name": "a.b.io"}, "spec": {"conversion": {"strategy": "Webhook"}}}
    assert send(server, "GET", f"{MAPS}/absent")[0] == 404
    assert send(server, "POST", MAPS, {"metadata": {"name": "Upper"}})[0] == 422
    assert send(server, "GET", "/api/v1/resourcequotas")[0] == 501
    assert send(server, "POST", definitions, converted)[0] == 422
    quotas, conversion = gaps
    assert quotas == "GET /api/v1/resourcequotas: the emulator does not implement resourcequotas"
    assert "conversion is not emulated" in conversion


@pytest.mark.parametrize(
    "valid",
    [
        {"pattern": r"^\pL+$"},
        {"x-kubernetes-validations": [{"rule": "[self][?0].orValue('') != 'a'"}]},
        {
            "x-kubernetes-validations": [
                {"rule": "!format.dns1123Label().validate(self).hasValue()"}
            ]
        },
    ],
)
def test_what_the_emulator_cannot_compile_is_a_gap(api: Api, server: Server, valid: Json) -> None:
    """A real server accepts these schemas, so their refusal is not the client's fault."""
    gaps: list[str] = []
    api.gap_listeners.append(gaps.append)
    schema = {
        "openAPIV3Schema": {"type": "object", "properties": {"a": {"type": "string", **valid}}}
    }
    spec = {
        "group": "b.io",
        "scope": "Cluster",
        "names": {"plural": "as", "kind": "A"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    assert (
        send(server, "POST", definitions, {"metadata": {"name": "as.b.io"}, "spec": spec})[0] == 422
    )
    assert len(gaps) == 1
