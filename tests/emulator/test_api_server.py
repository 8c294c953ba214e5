"""The API over HTTP: many watches, shutdown and internal errors."""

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
    """A watch of ConfigMaps over a raw socket."""

    def __init__(self, server: Server, query: str) -> None:
        self._socket = socket.create_connection(("127.0.0.1", server.port), timeout=30)
        self._file = self._socket.makefile("rb")
        request = f"GET {MAPS}?watch=1&{query} HTTP/1.1\r\nHost: x\r\n\r\n"
        self._socket.sendall(request.encode())

    def head(self) -> bytes:
        """Read the response headers, and return the status line."""
        status = self._file.readline()
        while self._file.readline() not in (b"\r\n", b""):
            pass
        return status

    def line(self) -> Any:
        """Return the next watch event, or None at the end of the stream."""
        size = int(self._file.readline(), 16)
        chunk = self._file.read(size + 2)
        return json.loads(chunk) if size else None

    def close(self) -> None:
        self._file.close()
        self._socket.close()


def test_hundreds_of_watches_see_one_write(api: Api, server: Server) -> None:
    """Five hundred open watches all get the event of one write."""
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
    """The client sees a clean end of the stream, and the store's listener is removed."""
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
    assert status == 500
    assert body["kind"] == "Status"
    assert body["code"] == 500
    assert "planted" in caplog.text
    assert "planted" not in body["message"]


def test_only_the_emulators_own_gaps_are_reported(api: Api, server: Server) -> None:
    """A resource that is not emulated is reported, but a client's error is not."""
    gaps: list[str] = []
    api.gap_listeners.append(gaps.append)
    assert send(server, "GET", f"{MAPS}/absent")[0] == 404
    assert send(server, "POST", MAPS, {"metadata": {"name": "Upper"}})[0] == 422
    assert send(server, "GET", "/api/v1/limitranges")[0] == 501
    assert gaps == ["GET /api/v1/limitranges: the emulator does not implement limitranges"]


def rule(text: str) -> Json:
    """Return a CRD schema fragment with one CEL validation rule."""
    return {"x-kubernetes-validations": [{"rule": text}]}


def pattern(text: str) -> Json:
    """Return a CRD schema fragment with one string property that must match a pattern."""
    return {"properties": {"a": {"type": "string", "pattern": text}}}


def define(api: Api, server: Server, part: Json) -> tuple[int, list[str]]:
    """Create a CRD with `part` in its schema; return the HTTP status and features not emulated."""
    gaps: list[str] = []
    api.gap_listeners.append(gaps.append)
    properties = {
        "metadata": {"type": "object"},
        "namespace": {"type": "string"},
        "a": {"type": "string"},
        "inner": {"type": "object", "x-kubernetes-embedded-resource": True},
    }
    schema = {"openAPIV3Schema": {"type": "object", "properties": properties, **part}}
    spec = {
        "group": "b.io",
        "scope": "Cluster",
        "names": {"plural": "as", "kind": "A"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    return send(server, "POST", path, {"metadata": {"name": "as.b.io"}, "spec": spec})[0], gaps


@pytest.mark.parametrize(
    "valid",
    [
        *map(pattern, (r"^\pL+$", r"\Q)\E", r"[\w-.]", "(?U)a+", "[[:^alpha:]]", "^*")),
        rule("[?self.?a].size() == 1"),
        rule("!format.dns1123Label().validate(self.a).hasValue()"),
        rule("[1].all(i, v, i < v)"),
        rule("[1].map(v, v > 0, v) == [1]"),
        rule("[1].sortBy(v, v) == [1]"),
        rule("1e3 > 1.0"),
        rule("1.0 > .5"),
        rule("size(b'a') == 1"),
        rule("true // always"),
    ],
    ids=str,
)
def test_a_valid_schema_that_cannot_be_compiled_is_an_emulator_gap(
    api: Api, server: Server, valid: Json
) -> None:
    """The CRD is accepted. An object that needs the part is refused, and that is reported."""
    status, gaps = define(api, server, valid)
    assert (status, gaps) == (201, [])
    body = {"apiVersion": "b.io/v1", "kind": "A", "metadata": {"name": "a"}, "a": "a"}
    assert send(server, "POST", "/apis/b.io/v1/as", body)[0] in (422, 501)
    (gap,) = gaps
    assert "either a mistake or not emulated" in gap


@pytest.mark.parametrize(
    "wrong",
    [
        *map(pattern, ("^(a$", "a)", "[a-z", "[z-a]", "*.json", "a{3,2}", "a\\")),
        *map(rule, ("self.b == ''", "slef.a == ''", "self.a = ''", "self.a == 'a", "size(self.a")),
        *map(rule, ("true and true", "has(self)", "has(self.metadata.labels)")),
    ],
    ids=str,
)
def test_an_invalid_schema_is_not_an_emulator_gap(api: Api, server: Server, wrong: Json) -> None:
    """A schema that a real server refuses too gets 422, and is not reported as unsupported."""
    assert define(api, server, wrong) == (422, [])


@pytest.mark.parametrize("field", ["metadata.name", "kind", "inner.metadata.name", "__namespace__"])
def test_cel_rules_can_read_implicit_and_escaped_fields(
    api: Api, server: Server, field: str
) -> None:
    """A rule may read every object's name and kind, and a field that is named like a keyword."""
    assert define(api, server, rule(f"self.{field} != ''")) == (201, [])
