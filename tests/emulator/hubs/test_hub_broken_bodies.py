"""Damaged bodies and broken connections, as a client sees them."""

from __future__ import annotations

import socket
from urllib.parse import urlsplit

import pytest

from emulator.hubs import (
    BrokenChunks,
    Close,
    Flip,
    HuggingFaceHub,
    Reset,
    Stall,
)
from emulator.hubs.faults import Fault
from spec_tests.waiting import eventually
from tests.emulator.hubs.conftest import (
    DATA,
    PATIENCE_SECONDS,
    ask,
    content_url,
    with_model,
)

SIZE = len(DATA)


@pytest.fixture
def hub(hub: HuggingFaceHub) -> HuggingFaceHub:
    return with_model(hub)


@pytest.mark.parametrize(
    "fault",
    [Flip(500_000), Reset(500_000), Close(500_000), BrokenChunks(500_000), Stall(500_000, 1.0)],
)
def test_fault_at_a_byte_strikes_its_range_only(hub: HuggingFaceHub, fault: Fault) -> None:
    """However a file is cut into ranges, only the one that carries the byte goes wrong."""
    url = content_url(hub)
    rule = hub.faults.add(fault, times=1)
    for span in ("0-499999", "500001-600000", f"900000-{SIZE}"):
        answer = ask(url, Range=f"bytes={span}")
        assert (answer.status, answer.error) == (206, "")
    assert ask(url, "HEAD").status == 200
    assert rule.hits == 0


@pytest.mark.parametrize("offset", [0, 1, 700_000, SIZE - 1])
def test_connection_closed(hub: HuggingFaceHub, offset: int) -> None:
    """The connection ends before the byte, and everything before it arrived."""
    url = content_url(hub)
    hub.faults.add(Close(offset=offset))
    answer = ask(url)
    assert (answer.status, answer.error, answer.body) == (200, "incomplete", DATA[:offset])
    part = ask(url, Range=f"bytes={offset}-")
    assert (part.status, part.body) == (206, b"")


def test_stall_ends_with_its_client(hub: HuggingFaceHub) -> None:
    """A client that gives up frees the stalled answer, and what it got is counted."""
    parts = urlsplit(content_url(hub))
    hub.faults.add(Stall(offset=1000))
    with socket.create_connection((parts.hostname, parts.port), PATIENCE_SECONDS) as sock:
        request = f"GET {parts.path}?{parts.query} HTTP/1.1\r\nHost: {parts.netloc}\r\n\r\n"
        sock.sendall(request.encode())
        eventually(lambda: hub.faults.gate.waiting == 1)
        assert sock.recv(100_000).startswith(b"HTTP/1.1 200 ")
    eventually(lambda: hub.faults.gate.waiting == hub.requests.in_flight == 0)
    assert hub.requests.sent_bytes(host="cdn") == 1000


def test_broken_chunks(hub: HuggingFaceHub) -> None:
    """A chunked body breaks off where a size should stand."""
    url = content_url(hub)
    hub.faults.add(BrokenChunks(offset=300_000))
    answer = ask(url)
    assert answer.error == "incomplete"
    assert answer.body == DATA[:300_000]
