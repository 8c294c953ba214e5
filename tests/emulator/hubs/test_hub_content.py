"""Tests how the emulated hub serves files: ranges, signed URLs, huge files and the request log."""

import socket
import threading
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from emulator.clock import ManualClock
from emulator.hubs import GeneratedFile, HubDelay, HuggingFaceHub, Stall
from spec_tests.waiting import eventually
from tests.emulator.hubs.conftest import TIMEOUT_SECONDS, HttpResponse, send

DATA = bytes(range(256)) * 40
SIZE = len(DATA)


@pytest.fixture(params=["model.bin", "config.json"])
def file_url(hub: HuggingFaceHub, request: pytest.FixtureRequest) -> str:
    """Return the download URL of an LFS file on the CDN, or of a small file on the hub itself."""
    hub.add_repository("org/model", {"model.bin": DATA, "config.json": DATA})
    url = f"{hub.url}/org/model/resolve/main/{request.param}"
    return send(url, "HEAD").headers.get("location", url)


@pytest.mark.parametrize(
    "byte_range",
    [
        "bytes=5-2", "bytes=0--1", "bytes=a-b", "bytes=-", "lines=0-1", "bytes=0-1,4-5",
        "bytes 0-1", "bytes=" + "9" * 400 + "-", "",
    ],
)  # fmt: skip
def test_invalid_range_is_ignored(file_url: str, byte_range: str) -> None:
    """A malformed or multiple range gets the whole file, as the standard allows."""
    response = send(file_url, Range=byte_range)
    assert response.status == 200
    assert response.body == DATA


@pytest.mark.parametrize(
    "byte_range", [f"bytes={SIZE}-", f"bytes={SIZE + 5}-{SIZE + 9}", "bytes=-0"]
)
def test_a_range_beyond_the_end_gets_416_with_the_file_size(file_url: str, byte_range: str) -> None:
    response = send(file_url, Range=byte_range)
    assert response.status == 416
    assert response.headers["content-range"] == f"bytes */{SIZE}"


def test_huge_file_requires_a_range(hub: HuggingFaceHub) -> None:
    """A generated 60 GB file is served only in ranges."""
    size = 60_000_000_000
    block = bytes(range(251))
    hub.add_repository(
        "org/huge", {"model.safetensors": GeneratedFile(size, block, sha256="ab" * 32)}
    )
    head = send(f"{hub.url}/org/huge/resolve/main/model.safetensors", "HEAD")
    assert head.headers["x-linked-size"] == str(size)
    url = head.headers["location"]
    assert send(url, "HEAD").headers["content-length"] == str(size)
    assert send(url).status == 400
    start = 59_999_990_000
    response = send(url, Range=f"bytes={start}-")
    assert response.headers["content-range"] == f"bytes {start}-{size - 1}/{size}"
    phase = start % 251
    assert response.body == (block * 42)[phase : phase + 10_000]


def test_signed_url_expires(hub: HuggingFaceHub, clock: ManualClock) -> None:
    """A signed URL is refused after an hour, and a new redirect gives one that works."""
    hub.add_repository("org/model", {"model.bin": DATA})
    resolve = f"{hub.url}/org/model/resolve/main/model.bin"
    url = send(resolve).headers["location"]
    clock.advance(3600)
    assert send(url).body == DATA
    clock.advance(1)
    expired = send(url)
    assert expired.status == 403
    assert b"Request has expired" in expired.body
    assert send(send(resolve).headers["location"]).body == DATA


def test_dump_withholds_secrets(hub: HuggingFaceHub) -> None:
    """The dumped request log contains no tokens, signatures or control characters."""
    hub.add_token("hf_canary", "ann")
    hub.add_repository("org/model", {"model.bin": DATA})
    url = send(f"{hub.url}/org/model/resolve/main/model.bin", token="hf_canary").headers["location"]
    send(url)
    send(f"{hub.url}/a%0Ab%1B[31m")
    signature = url.partition("Signature=")[2].partition("&")[0]
    entries = hub.requests.entries()
    for text in (hub.requests.dump(), repr(entries)):
        assert "hf_canary" not in text
        assert signature not in text
    assert len(hub.requests.dump().splitlines()) == 3
    assert "\x1b" not in hub.requests.dump()
    assert [entry.carries("hf_canary") for entry in entries] == [True, False, False]
    assert [entry.carries(signature) for entry in entries] == [False, True, False]
    assert [entry.authorized for entry in entries] == [True, False, False]


def test_stop_ends_blocked_responses(hub: HuggingFaceHub) -> None:
    """Stalled and delayed responses do not outlive the hub."""
    hub.add_repository("org/model", {"a.txt": DATA, "b.txt": DATA})
    hub.faults.add(Stall(offset=100), path="a.txt")
    hub.faults.add(HubDelay(), at="any", path="b.txt")
    responses: list[HttpResponse | None] = []

    def fetch(name: str) -> None:
        try:
            responses.append(send(f"{hub.url}/org/model/resolve/main/{name}"))
        except OSError:
            responses.append(None)

    threads = [threading.Thread(target=fetch, args=(name,)) for name in ("a.txt", "b.txt")]
    for thread in threads:
        thread.start()
    eventually(lambda: hub.faults.gate.waiting == 2)
    hub.stop()
    for thread in threads:
        thread.join(TIMEOUT_SECONDS)
    assert len(responses) == 2
    assert hub.requests.in_flight == 0


def test_a_hub_whose_port_is_taken_closes_its_content_host_too(clock: ManualClock) -> None:
    with HuggingFaceHub(clock=clock) as first:
        second = HuggingFaceHub(clock=clock, content_host="127.0.0.3")
        second.start()
        second.stop()
        port = urlsplit(second.url).port
        with socket.create_server(("127.0.0.1", port or 0)), pytest.raises(OSError, match="in use"):
            second.start()
        with pytest.raises(ConnectionRefusedError):
            send(second.content_url)
        assert send(first.url).status == 404


def test_a_vanished_file_is_a_server_error_and_ends_its_request(
    hub: HuggingFaceHub, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "a.txt").write_bytes(b"a")
    hub.add_repository("org/model", tmp_path)
    (tmp_path / "a.txt").unlink()
    assert send(f"{hub.url}/org/model/resolve/main/a.txt").status == 500
    assert hub.requests.in_flight == 0
    assert "FileNotFoundError" in caplog.text
