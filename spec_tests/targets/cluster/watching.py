"""Follows the objects of a kind on a real API server, for tests that judge every version of one."""

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse
from urllib.parse import urlencode

from emulator.contracts import Json
from spec_tests.targets import Unsupported

Events = Iterator[tuple[str, Json]]


@contextmanager
def watch_from(url: str, path: str, listing: Json) -> Iterator[Events]:
    """Give the objects of a list as `ADDED` events, and then every change until the block ends.

    A watch could send the existing objects itself, but with an etcd before 3.4.25 it then often
    ends at once with "Too large resource version".

    Reading the events raises `Unsupported` if the watch ends early. A test that has missed events
    could otherwise pass because it saw nothing wrong, or fail because it saw nothing right.
    """
    query = urlencode({"watch": 1, "resourceVersion": listing["metadata"]["resourceVersion"]})
    connection = HTTPConnection(url.removeprefix("http://"))
    connection.request("GET", f"{path}?{query}")
    wire = connection.sock
    response = connection.getresponse()
    block_ended = threading.Event()

    def events() -> Events:
        with closing(connection):
            for item in listing["items"]:
                yield "ADDED", item
            yield from _changes(response)
        if not block_ended.is_set():
            raise Unsupported("the API server closed the test's watch early")

    try:
        yield events()
    finally:
        block_ended.set()
        with suppress(OSError):
            wire.shutdown(socket.SHUT_RDWR)


def _changes(response: HTTPResponse) -> Events:
    """Yield the events of a watch until its connection ends, cleanly or not."""
    if response.status != 200:
        raise Unsupported(f"the API server refused the test's watch with HTTP {response.status}")
    with suppress(OSError, HTTPException):
        for line in response:
            if not line.endswith(b"\n"):
                return  # The connection ended in the middle of an event.
            event = json.loads(line)
            if event["type"] == "ERROR":
                reason = event["object"].get("reason", "no reason")
                raise Unsupported(f"the API server ended the test's watch with an error: {reason}")
            yield event["type"], event["object"]
