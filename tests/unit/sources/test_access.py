"""Tests which responses of a hub count as proof that a token may read a model."""

from collections.abc import Callable
from typing import Any

import pytest
import responses

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import Patterns
from gpustack_delivery.net.http import Http
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.huggingface import HuggingFace
from gpustack_delivery.sources.listing import proving_file
from gpustack_delivery.sources.modelscope import ModelScope
from tests.unit.net.helpers import DENIED, UNAVAILABLE, reason_of

HUB = "https://mirror.example"
NAME = "org/model"
COMMIT = "c" * 40
TOKEN = Token("hf_canary")
SIZES = {".gitattributes": 9, "README.md": 70_000, "q4/model.gguf": 10**9, "q8/model.gguf": 10**10}
FILES = [ManifestEntry(path, size, "sha256:" + "b" * 64) for path, size in SIZES.items()]
WEIGHTS = FILES[2]
CHECKS: dict[str, Callable[[SourceClient], None]] = {
    "resolution": lambda hub: hub.prove(NAME, COMMIT, FILES, TOKEN),
    "revalidation": lambda hub: hub.probe(NAME, COMMIT, TOKEN, Patterns(("q4/", "*.md"))),
}
every_check = pytest.mark.parametrize("check", CHECKS.values(), ids=CHECKS)


@pytest.fixture(params=["gated", "private", "ModelScope"])
def hub(request: pytest.FixtureRequest, http: Http, web: responses.RequestsMock) -> SourceClient:
    """Return a client of a mocked mirror that lists a restricted repository to everybody."""
    web.assert_all_requests_are_fired = False
    if request.param == "ModelScope":
        blobs = [{"Type": "blob", "Path": path, "Size": 1, "Sha256": "b" * 64} for path in SIZES]
        listing: Any = {"Code": 200, "Data": {"Files": blobs}}
        web.get(f"{HUB}/api/v1/models/{NAME}/repo/files", json=listing)
        return ModelScope(HUB, http)
    listing = [{"type": "file", "path": path, "size": 1, "oid": "a" * 40} for path in SIZES]
    web.get(f"{HUB}/api/models/{NAME}/tree/{COMMIT}", json=listing)
    web.get(f"{HUB}/api/models/{NAME}/revision/{COMMIT}", json={"sha": COMMIT, request.param: True})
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
def test_a_redirect_to_the_upstream_neither_proves_nor_denies_access(
    hub: SourceClient, web: responses.RequestsMock, check: Callable[[SourceClient], None]
) -> None:
    """If a mirror redirects to another hub, which gets no token, a 401 there is an outage."""
    url = hub.file_url(NAME, COMMIT, WEIGHTS)
    upstream = url.replace(HUB, "https://hub.example")
    answer(web, url, 308, Location=upstream)
    answer(web, upstream, 401)
    assert reason_of(check, hub) is UNAVAILABLE
    assert not {"Authorization", "Cookie"} & web.calls[-1].request.headers.keys()


@pytest.mark.parametrize(("files", "chosen"), [(FILES, 2), (FILES[:2], 0), (FILES[1:2], 1)])
def test_small_files_and_the_model_card_are_the_last_choice_to_prove_access(
    files: list[ManifestEntry], chosen: int
) -> None:
    assert proving_file(files) == FILES[chosen]
