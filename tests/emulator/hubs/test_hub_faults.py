"""Hub faults as a client sees them: rule selection, statuses and damaged bodies."""

import socket
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from urllib.parse import urlsplit

import pytest

from emulator.hubs import (
    BrokenChunks,
    Close,
    Flip,
    HubDelay,
    HuggingFaceHub,
    Reset,
    Stall,
    Status,
)
from emulator.hubs.faults import Fault
from spec_tests.waiting import eventually
from tests.emulator.hubs.conftest import (
    DATA,
    TIMEOUT_SECONDS,
    content_url,
    send,
    tree_url,
    with_model,
)

SIZE = len(DATA)


@pytest.fixture
def hub(hub: HuggingFaceHub) -> HuggingFaceHub:
    return with_model(hub)


def test_rule_matches_endpoint_path_method_and_count(hub: HuggingFaceHub) -> None:
    """A fault rule skips the first `skip` matching requests, and fails the next `times`."""
    rule = hub.faults.add(Status(503), at="resolve", path="*.json", method="GET", skip=1, times=2)
    url = f"{hub.url}/org/model/resolve/main"
    assert send(f"{url}/sub/a.txt").status == 200
    assert send(f"{url}/config.json", "HEAD").status == 200
    assert send(tree_url(hub)).status == 200
    assert [send(f"{url}/config.json").status for _ in range(4)] == [200, 503, 503, 200]
    assert rule.hits == 2


@pytest.mark.parametrize(
    ("at", "statuses"),
    [
        ("info", (418, 200, 200, 302, 200)),
        ("tree", (200, 418, 200, 302, 200)),
        ("resolve", (200, 200, 418, 418, 200)),
        ("bytes", (200, 200, 418, 302, 418)),
        ("cdn", (200, 200, 200, 302, 418)),
        ("whoami", (200, 200, 200, 302, 200)),
        ("any", (418, 418, 418, 418, 418)),
    ],
)
def test_a_fault_applies_only_to_the_named_endpoint(
    hub: HuggingFaceHub, at: str, statuses: tuple[int, ...]
) -> None:
    """`at` selects the endpoint that fails; `bytes` is whichever one sends a file's content."""
    content = content_url(hub)
    hub.faults.add(Status(418), at=at)
    urls = [
        f"{hub.url}/api/models/org/model",
        tree_url(hub),
        f"{hub.url}/org/model/resolve/main/config.json",
        f"{hub.url}/org/model/resolve/main/model.bin",
        content,
    ]
    assert tuple(send(url).status for url in urls) == statuses
    assert send(f"{hub.url}/api/whoami-v2").status == (418 if at in {"whoami", "any"} else 401)


def test_an_injected_status_carries_its_headers(hub: HuggingFaceHub) -> None:
    """An injected status carries Retry-After as seconds, a date or raw text, and other headers."""
    when = datetime(2026, 1, 1, 0, 2, tzinfo=UTC)
    for value in (120, when, "soon", None):
        hub.faults.add(
            Status(429, "slow down", retry_after=value, headers=[("RateLimit", '"api";r=0;t=9')]),
            at="tree",
            times=1,
        )
    seconds, date, text, none = (send(tree_url(hub)) for _ in range(4))
    assert {response.status for response in (seconds, date, text, none)} == {429}
    assert seconds.headers["retry-after"] == "120"
    assert parsedate_to_datetime(date.headers["retry-after"]) == when
    assert text.headers["retry-after"] == "soon"
    assert "retry-after" not in none.headers
    assert none.headers["ratelimit"] == '"api";r=0;t=9'
    assert none.body == b"slow down"


@pytest.mark.parametrize(
    "fault",
    [Flip(500_000), Reset(500_000), Close(500_000), BrokenChunks(500_000), Stall(500_000, 1.0)],
)
def test_fault_at_a_byte_affects_only_its_range(hub: HuggingFaceHub, fault: Fault) -> None:
    """A fault at a byte offset is not triggered by HEAD, or by ranges without that byte."""
    url = content_url(hub)
    rule = hub.faults.add(fault, times=1)
    for span in ("0-499999", "500001-600000", f"900000-{SIZE}"):
        response = send(url, Range=f"bytes={span}")
        assert response.status == 206
        assert response.error == ""
    assert send(url, "HEAD").status == 200
    assert rule.hits == 0


@pytest.mark.parametrize("offset", [0, 1, 700_000, SIZE - 1])
def test_a_close_fault_sends_all_bytes_before_its_offset(hub: HuggingFaceHub, offset: int) -> None:
    url = content_url(hub)
    hub.faults.add(Close(offset=offset))
    response = send(url)
    assert response.status == 200
    assert response.error == "incomplete"
    assert response.body == DATA[:offset]
    part = send(url, Range=f"bytes={offset}-")
    assert part.status == 206
    assert part.body == b""


def test_stall_ends_with_its_client(hub: HuggingFaceHub) -> None:
    """A disconnect ends the stalled response, and the sent bytes are counted."""
    parts = urlsplit(content_url(hub))
    hub.faults.add(Stall(offset=1000))
    with socket.create_connection((parts.hostname, parts.port), TIMEOUT_SECONDS) as sock:
        request = f"GET {parts.path}?{parts.query} HTTP/1.1\r\nHost: {parts.netloc}\r\n\r\n"
        sock.sendall(request.encode())
        eventually(lambda: hub.faults.gate.waiting == 1)
        assert sock.recv(100_000).startswith(b"HTTP/1.1 200 ")
    eventually(lambda: hub.faults.gate.waiting == hub.requests.in_flight == 0)
    assert hub.requests.sent_bytes(host="cdn") == 1000


def test_broken_chunks_send_garbage_instead_of_a_chunk_size(hub: HuggingFaceHub) -> None:
    url = content_url(hub)
    hub.faults.add(BrokenChunks(offset=300_000))
    response = send(url)
    assert response.error == "incomplete"
    assert response.body == DATA[:300_000]


@pytest.mark.parametrize("fault", [Stall(offset=1000), HubDelay(3600)])
def test_clearing_frees_a_response_that_has_not_blocked_yet(
    hub: HuggingFaceHub, fault: Fault, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A response completes if the faults are cleared just before its stall or delay begins.

    Otherwise it would hang, and the suite would blame the client.
    """
    url = content_url(hub)
    apply = type(fault).apply

    def clear_and_apply(*arguments: object) -> object:
        hub.faults.clear()
        return apply(*arguments)

    monkeypatch.setattr(type(fault), "apply", clear_and_apply)
    hub.faults.add(fault)
    assert send(url).body == DATA
