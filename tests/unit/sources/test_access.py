"""Tests which responses of a hub count as proof that a token may read a model."""

import threading
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
import responses

from emulator.clock import ManualClock
from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.errors import SourceError
from gpustack_delivery.net.http import Http
from gpustack_delivery.net.rate_limits import RateLimits
from gpustack_delivery.net.transport import TooSlowError
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.hub_access import MOST_FILES, proving_files
from gpustack_delivery.sources.huggingface import HuggingFace
from gpustack_delivery.sources.modelscope import ModelScope
from tests.unit.net.helpers import DENIED, UNAVAILABLE, reason_of
from tests.unit.origin import Origin

HUB = "https://mirror.example"
NAME = "org/model"
COMMIT = "c" * 40
TOKEN = Token("hf_canary")
SIZES = {".gitattributes": 9, "README.md": 70_000, "q4/model.gguf": 10**9, "q8/model.gguf": 10**10}
FILES = [ManifestEntry(path, size, "sha256:" + "b" * 64) for path, size in SIZES.items()]
WEIGHTS = FILES[2]
CHECKS: dict[str, Callable[[SourceClient], None]] = {
    "resolution": lambda hub: hub.prove(NAME, COMMIT, FILES[:3], TOKEN),
    "revalidation": lambda hub: hub.probe(NAME, COMMIT, TOKEN, Patterns(("q4/", "*.md"))),
}
every_check = pytest.mark.parametrize("check", CHECKS.values(), ids=CHECKS)


@pytest.fixture(params=["Hugging Face", "ModelScope"])
def hub(request: pytest.FixtureRequest, http: Http, web: responses.RequestsMock) -> SourceClient:
    """Return a client of a mocked mirror that lists a repository to everybody."""
    web.assert_all_requests_are_fired = False
    if request.param == "ModelScope":
        blobs = [
            {"Type": "blob", "Path": path, "Size": size, "Sha256": "b" * 64}
            for path, size in SIZES.items()
        ]
        listing: Any = {"Code": 200, "Data": {"Files": blobs}}
        web.get(f"{HUB}/api/v1/models/{NAME}/repo/files", json=listing)
        return ModelScope(HUB, http)
    listing = [
        {"type": "file", "path": path, "size": size, "oid": "a" * 40}
        for path, size in SIZES.items()
    ]
    web.get(f"{HUB}/api/models/{NAME}/tree/{COMMIT}", json=listing)
    return HuggingFace(HUB, http)


def answer(web: responses.RequestsMock, url: str, status: int, **headers: str) -> None:
    """Mock the same response to HEAD and GET requests for a URL."""
    for method in ("HEAD", "GET"):
        web.add(method, url, status=status, headers=headers)


@every_check
@pytest.mark.parametrize("status", [206, 403])
def test_a_successful_head_is_confirmed_with_a_get(
    hub: SourceClient,
    web: responses.RequestsMock,
    check: Callable[[SourceClient], None],
    status: int,
) -> None:
    """The access check also reads a byte, as a mirror may answer HEAD from its cache for anyone."""
    url = hub.file_url(NAME, COMMIT, WEIGHTS)
    web.head(url, headers={"X-Repo-Commit": COMMIT})
    web.get(url, status=status)
    if status == 206:
        check(hub)
    else:
        assert reason_of(check, hub) is DENIED
    assert web.calls[-1].request.headers["Range"] == "bytes=0-0"


@every_check
def test_access_to_a_renamed_repository_is_checked_at_its_new_name(
    hub: SourceClient, web: responses.RequestsMock, check: Callable[[SourceClient], None]
) -> None:
    """The access check follows the redirect with the token, and reports the denial behind it."""
    renamed = hub.file_url("org/new", COMMIT, WEIGHTS)
    answer(web, hub.file_url(NAME, COMMIT, WEIGHTS), 307, Location=renamed.removeprefix(HUB))
    answer(web, renamed, 403)
    assert reason_of(check, hub) is DENIED
    assert "Authorization" in web.calls[-1].request.headers


@every_check
@pytest.mark.parametrize("query", ["", "download=true"])
def test_a_redirect_to_the_upstream_neither_proves_nor_denies_access(
    hub, web, check, query
) -> None:
    """If a mirror redirects to another hub, which gets no token, a 401 there is an outage."""
    url = hub.file_url(NAME, COMMIT, WEIGHTS)
    upstream = url.replace(HUB, "https://hub.example")
    if query:
        upstream += ("&" if "?" in url else "?") + query
    answer(web, url, 308, Location=upstream)
    answer(web, upstream, 401)
    assert reason_of(check, hub) is UNAVAILABLE
    assert not {"Authorization", "Cookie"} & web.calls[-1].request.headers.keys()


@every_check
@pytest.mark.parametrize(
    "headers", [{"Content-Length": "0"}, {"Content-Range": "bytes 0-0/134"}], ids=str
)
def test_an_answer_of_another_size_proves_nothing(hub, web, check, headers) -> None:
    """A mirror may send a Git LFS pointer, or an error text with HTTP 200."""
    answer(web, hub.file_url(NAME, COMMIT, WEIGHTS), 200, **headers)
    assert reason_of(check, hub) is UNAVAILABLE


@every_check
@pytest.mark.parametrize(
    "page", [f"{HUB}/blocked.html", f"https://filter.example/block?url=/{'b' * 64}"]
)
def test_a_redirect_to_a_page_proves_nothing(hub, web, check, page) -> None:
    answer(web, hub.file_url(NAME, COMMIT, WEIGHTS), 302, Location=page.removeprefix(HUB))
    web.get(page, body="<html>", content_type="text/html")
    with pytest.raises(SourceError) as raised:
        check(hub)
    assert (raised.value.reason, raised.value.withheld) == (UNAVAILABLE, True)


@every_check
@pytest.mark.parametrize("size", [WEIGHTS.size_bytes, 134])
def test_an_unknown_redirect_is_judged_by_the_size_behind_it(hub, web, check, size) -> None:
    signed = "https://storage.example/signed"
    answer(web, hub.file_url(NAME, COMMIT, WEIGHTS), 302, Location=signed)
    web.get(signed, status=206, headers={"Content-Range": f"bytes 0-0/{size}"})
    if size == WEIGHTS.size_bytes:
        check(hub)
    else:
        assert reason_of(check, hub) is UNAVAILABLE
    assert web.calls[-1].request.url == signed


def test_a_redirect_that_names_the_content_needs_no_route_to_its_host(hub, web) -> None:
    headers = {"Location": f"https://cdn.example/lfs-objects/bb/bb/{'b' * 60}?auth_key=1"}
    if isinstance(hub, HuggingFace):
        headers = {"Location": "https://cdn.example/signed", "X-Repo-Commit": COMMIT}
    answer(web, hub.file_url(NAME, COMMIT, WEIGHTS), 302, **headers)
    hub.prove(NAME, COMMIT, [WEIGHTS], TOKEN)
    assert len(web.calls) == 1


@pytest.mark.parametrize("status", [200, 409, 451, 202, 408, 429, 503])
def test_only_a_final_answer_withholds_the_weights(hub, web, status) -> None:
    answer(web, hub.file_url(NAME, COMMIT, WEIGHTS), status, **{"Content-Type": "text/html"})
    with pytest.raises(SourceError) as raised:
        CHECKS["revalidation"](hub)
    assert raised.value.withheld == (status in {200, 409, 451})


def test_a_captive_portal_does_not_withhold_the_weights(http, web) -> None:
    web.get(f"{HUB}/api/models/{NAME}/tree/{COMMIT}", body="<html>", content_type="text/html")
    with pytest.raises(SourceError) as raised:
        CHECKS["revalidation"](HuggingFace(HUB, http))
    assert not raised.value.withheld


@every_check
def test_a_server_without_ranges_is_asked_for_the_whole_file(hub, web, check) -> None:
    url = hub.file_url(NAME, COMMIT, WEIGHTS)
    web.head(url)
    web.get(url, status=501)
    web.get(url)
    check(hub)
    assert "Range" not in web.calls[-1].request.headers


@pytest.mark.parametrize(
    ("sizes", "chosen"),
    [
        (
            {"config.json": 9, "tokenizer.json": 900, "a.safetensors": 50},
            "tokenizer.json a.safetensors",
        ),
        ({"config.json": 9, "1.safetensors": 800, "2.safetensors": 70}, "1.safetensors"),
        ({"training_args.bin": 5, "model.bin": 90, "model.onnx": 80}, "model.bin model.onnx"),
        ({"unet/a.pt": 90, "vae/a.pt": 10, "vae/config.json": 20}, "unet/a.pt vae/a.pt"),
        ({"a.gguf": 10**9, "shard.new": 10**8, "demo.mp4": 10**10}, "a.gguf shard.new"),
        ({"README.md": 900, ".gitattributes": 9}, ".gitattributes"),
        ({"README.md": 900}, "README.md"),
    ],
)
def test_the_largest_weights_of_each_type_and_folder_prove_access(sizes, chosen) -> None:
    files = [ManifestEntry(path, size, "") for path, size in sizes.items()]
    assert [entry.path for entry in proving_files(files)] == chosen.split()


def test_the_requests_of_a_proof_are_bounded() -> None:
    files = [ManifestEntry(f"step-{number}/model.pt", 9, "") for number in range(500)]
    assert len(proving_files(files)) == MOST_FILES


def test_a_mirror_that_fetches_the_file_first_gets_longer_than_other_requests() -> None:
    def slowly(_, wire):
        threading.Event().wait(0.7)
        wire.respond(200, b"weights")

    http = Http(environment={}, timeout_seconds=0.5)
    with closing(http), Origin(slowly) as mirror:
        hub = HuggingFace(mirror.url, http)
        with pytest.raises(SourceError) as raised:
            hub.resolve(NAME, "main", None)
        assert isinstance(raised.value.__cause__, TooSlowError)
        hub.prove(NAME, COMMIT, [ManifestEntry("model.bin", 7, "")], None)


def test_no_file_is_asked_for_while_the_rate_limit_is_used_up(web: responses.RequestsMock) -> None:
    with closing(Http(environment={}, rate_limits=RateLimits(ManualClock()))) as http:
        hub = HuggingFace(HUB, http)
        last = {"Location": f"https://cdn.example/{'b' * 64}", "RateLimit": '"resolvers";r=0;t=99'}
        web.get(hub.file_url(NAME, COMMIT, FILES[3]), status=302, headers=last)
        for _ in range(3):
            with pytest.raises(SourceError) as raised:
                hub.prove(NAME, COMMIT, FILES, TOKEN)
            assert (raised.value.reason, raised.value.pause_seconds) == (UNAVAILABLE, 100)
    assert len(web.calls) == 1
