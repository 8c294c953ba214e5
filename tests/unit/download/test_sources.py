"""Redirects to signed URLs, where credentials are sent, and which host an error message blames."""

import logging
from collections.abc import Callable
from dataclasses import replace

import pytest

from gpustack_delivery.download.locations import SMALL_FILE_BYTES
from gpustack_delivery.errors import FailureReason
from gpustack_delivery.redaction import Token
from tests.unit.download.harness import (
    SEGMENT,
    EngineHarness,
    Serve,
    entry,
    pattern,
    ranges_of,
)
from tests.unit.origin import HANG_UP, Origin, ReceivedRequest, ResponseWriter

CONTENT = pattern(SEGMENT * 5 + 100)


def hub_and_cdn(
    serve: Serve, cdn_handler: Callable[[ReceivedRequest, ResponseWriter], object]
) -> tuple[EngineHarness, Origin, Origin]:
    """Return an engine, its hub, and the CDN to whose signed URLs the hub redirects."""
    _, cdn = serve(cdn_handler)
    signatures: list[str] = []

    def hub(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        signatures.append(f"{cdn.url}/blob?signature={len(signatures)}")
        wire.respond(302, Location=signatures[-1])

    engine, origin = serve(hub)
    engine.credential = lambda: Token("canary")
    return engine, origin, cdn


def test_signed_url_is_reused(serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "gpustack_delivery")
    engine, hub, cdn = hub_and_cdn(serve, ranges_of(CONTENT))
    engine.fetch(entry("f", CONTENT))
    assert engine.content("f") == CONTENT
    assert ["range" in seen.headers for seen in hub.seen] == [True, False]  # a small file
    assert hub.seen[0].headers["authorization"] == "Bearer canary"
    assert all("authorization" not in seen.headers for seen in cdn.seen)
    written = caplog.text + "".join(
        path.read_text("latin-1") for path in engine.root.rglob("*") if path.is_file()
    )
    assert "canary" not in written
    assert "signature" not in written


@pytest.mark.parametrize("status", [400, 401, 403, 404, 410, 429, 500, 503])
def test_expired_signed_url_is_resolved_again(serve: Serve, status: int) -> None:
    """A signed URL that no longer works is not a refusal: the hub is asked for a new one.

    The same holds for a CDN server that keeps failing.
    """

    def cdn_handler(seen: ReceivedRequest, wire: ResponseWriter) -> None:
        if seen.target.endswith("=1") and seen.byte_range[0] > 0:
            wire.respond(status)
        else:
            wire.respond_range(seen, CONTENT)

    engine, hub, _ = hub_and_cdn(serve, cdn_handler)
    engine.fetch(entry("f", CONTENT))
    assert engine.content("f") == CONTENT
    assert len(hub.seen) >= 3


@pytest.mark.parametrize("size", [100, SMALL_FILE_BYTES + 1])
@pytest.mark.parametrize("way", ["refuses", "hangs up", "breaks off"])
def test_a_failure_names_the_host_of_the_redirect(serve: Serve, way: str, size: int) -> None:
    """If the CDN that the hub redirects to fails, the error blames the CDN, not the credential."""

    def cdn_handler(seen: ReceivedRequest, wire: ResponseWriter) -> str:
        if way == "refuses":
            wire.respond(403)
        elif way == "breaks off":
            wire.respond(206, Content_Range=f"bytes {seen.byte_range[0]}-9/*", Content_Length="9")
        return HANG_UP

    engine, _, _ = hub_and_cdn(serve, cdn_handler)
    engine.scheduler.change(concurrency=1, bytes_per_second=0)
    fault = engine.fetch_fault(replace(entry("f", b""), size_bytes=size))
    assert fault.reason is FailureReason.SOURCE_UNAVAILABLE
    assert "at the host that the hub redirects to" in str(fault)
    assert "host=127.0.0.1" in fault.detail
    assert "signature" not in f"{fault}{fault.detail}"


def test_credential_is_asked_for_before_each_request(serve: Serve) -> None:
    engine, origin = serve(ranges_of(CONTENT))
    tokens = iter(range(100))
    engine.credential = lambda: Token(f"t{next(tokens)}")
    engine.fetch(entry("f", CONTENT))
    sent = [seen.headers["authorization"] for seen in origin.seen]
    assert len(set(sent)) == len(sent) >= 6


def test_credential_that_cannot_be_sent_is_a_refusal(serve: Serve) -> None:
    engine, origin = serve(ranges_of(CONTENT))
    engine.credential = lambda: Token("can\nary")
    fault = engine.fetch_fault(entry("f", CONTENT))
    assert fault.reason is FailureReason.ACCESS_DENIED
    assert "ary" not in f"{fault}{fault.detail}".replace("carry", "")
    assert origin.seen == []
