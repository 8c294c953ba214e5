"""Bytes on the wire: ranges, signed URLs, very large files, and the request log."""

from __future__ import annotations

import socket
import threading
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from emulator.clock import ManualClock
from emulator.hubs import Delay, GeneratedFile, HuggingFaceHub, Stall
from spec_tests.waiting import eventually
from tests.emulator.hubs.conftest import PATIENCE_SECONDS, Answer, ask

DATA = bytes(range(256)) * 40
SIZE = len(DATA)


@pytest.fixture(params=["model.bin", "config.json"])
def file_url(hub: HuggingFaceHub, request: pytest.FixtureRequest) -> str:
    """Return where a file's bytes are served: by the content host or by the hub."""
    hub.add_repository("org/model", {"model.bin": DATA, "config.json": DATA})
    url = f"{hub.url}/org/model/resolve/main/{request.param}"
    return ask(url, "HEAD").headers.get("location", url)


@pytest.mark.parametrize(
    "asked",
    [
        "bytes=5-2", "bytes=0--1", "bytes=a-b", "bytes=-", "lines=0-1", "bytes=0-1,4-5",
        "bytes 0-1", "bytes=" + "9" * 400 + "-", "",
    ],
)  # fmt: skip
def test_range_that_makes_no_sense_is_ignored(file_url: str, asked: str) -> None:
    """A malformed or multiple range is answered with everything, as the standard allows."""
    answer = ask(file_url, Range=asked)
    assert (answer.status, answer.body) == (200, DATA)


@pytest.mark.parametrize("asked", [f"bytes={SIZE}-", f"bytes={SIZE + 5}-{SIZE + 9}", "bytes=-0"])
def test_range_beyond_the_end(file_url: str, asked: str) -> None:
    """A range without bytes is 416, which names the size."""
    answer = ask(file_url, Range=asked)
    assert answer.status == 416
    assert answer.headers["content-range"] == f"bytes */{SIZE}"


def test_huge_file_is_given_out_in_ranges_only(hub: HuggingFaceHub) -> None:
    """60 GB that exist nowhere: all at once is refused, any part of it is served."""
    size = 60_000_000_000
    block = bytes(range(251))
    hub.add_repository(
        "org/huge", {"model.safetensors": GeneratedFile(size, block, sha256="ab" * 32)}
    )
    head = ask(f"{hub.url}/org/huge/resolve/main/model.safetensors", "HEAD")
    assert head.headers["x-linked-size"] == str(size)
    url = head.headers["location"]
    assert ask(url, "HEAD").headers["content-length"] == str(size)
    assert ask(url).status == 400
    start = 59_999_990_000
    answer = ask(url, Range=f"bytes={start}-")
    assert answer.headers["content-range"] == f"bytes {start}-{size - 1}/{size}"
    phase = start % 251
    assert answer.body == (block * 42)[phase : phase + 10_000]


def test_signed_url_expires(hub: HuggingFaceHub, clock: ManualClock) -> None:
    """A signed URL works for its time and is then refused; the next redirect works again."""
    hub.add_repository("org/model", {"model.bin": DATA})
    resolve = f"{hub.url}/org/model/resolve/main/model.bin"
    url = ask(resolve).headers["location"]
    clock.advance(3600)
    assert ask(url).body == DATA
    clock.advance(1)
    expired = ask(url)
    assert expired.status == 403
    assert b"Request has expired" in expired.body
    assert ask(ask(resolve).headers["location"]).body == DATA


def test_dump_withholds_secrets(hub: HuggingFaceHub) -> None:
    """Neither tokens nor signatures nor control characters leave the log as text."""
    hub.add_token("hf_canary", "ann")
    hub.add_repository("org/model", {"model.bin": DATA})
    url = ask(f"{hub.url}/org/model/resolve/main/model.bin", token="hf_canary").headers["location"]
    ask(url)
    ask(f"{hub.url}/a%0Ab%1B[31m")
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
    """Stalled and delayed answers do not outlive the hub."""
    hub.add_repository("org/model", {"a.txt": DATA, "b.txt": DATA})
    hub.faults.add(Stall(offset=100), path="a.txt")
    hub.faults.add(Delay(), at="any", path="b.txt")
    answers: list[Answer | None] = []

    def fetch(name: str) -> None:
        try:
            answers.append(ask(f"{hub.url}/org/model/resolve/main/{name}"))
        except OSError:
            answers.append(None)

    threads = [threading.Thread(target=fetch, args=(name,)) for name in ("a.txt", "b.txt")]
    for thread in threads:
        thread.start()
    eventually(lambda: hub.faults.gate.waiting == 2)
    hub.stop()
    for thread in threads:
        thread.join(PATIENCE_SECONDS)
    assert len(answers) == 2
    assert hub.requests.in_flight == 0


def test_hub_whose_port_is_taken(clock: ManualClock) -> None:
    """A hub that cannot listen leaves its content host closed as well."""
    with HuggingFaceHub(clock=clock) as first:
        second = HuggingFaceHub(clock=clock, content_host="127.0.0.3")
        second.start()
        second.stop()
        port = urlsplit(second.url).port
        with socket.create_server(("127.0.0.1", port or 0)), pytest.raises(OSError, match="in use"):
            second.start()
        with pytest.raises(ConnectionRefusedError):
            ask(second.content_url)
        assert ask(first.url).status == 404


def test_file_that_vanished(
    hub: HuggingFaceHub, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A served file that is gone is the hub's own failure, and no request is left open."""
    (tmp_path / "a.txt").write_bytes(b"a")
    hub.add_repository("org/model", tmp_path)
    (tmp_path / "a.txt").unlink()
    assert ask(f"{hub.url}/org/model/resolve/main/a.txt").status == 500
    assert hub.requests.in_flight == 0
    assert "FileNotFoundError" in caplog.text
