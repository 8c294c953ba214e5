"""ModelScope's limits and older endpoints, and mirrors that know half of its API."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import responses
from responses.matchers import query_param_matcher

from gpustack_delivery.adapters.http import Http
from gpustack_delivery.adapters.modelscope import ModelScope
from gpustack_delivery.errors import ResolutionReason
from gpustack_delivery.ports import Hub
from tests.unit.adapters.test_modelscope import (
    COMMIT,
    HUB,
    MODELS,
    TOKEN,
    blob,
    envelope,
    tree,
    verdict,
)


@pytest.fixture
def hub() -> Iterator[Hub]:
    """Give the adapter over an endpoint that exists only in these tests."""
    http = Http(environment={})
    yield ModelScope(HUB, http)
    http.close()


@pytest.fixture
def web() -> Iterator[responses.RequestsMock]:
    """Give the web that the adapter sees; every answer in it must be used."""
    with responses.RequestsMock() as web:
        yield web


def test_folders_are_listed_if_recursive_is_ignored(hub: Hub, web: responses.RequestsMock) -> None:
    """Every file is found."""
    levels = {"": [blob("top"), tree("a")], "a": [tree("a/b")], "a/b": [blob("a/b/1")]}
    for root, entries in levels.items():
        query = {"Revision": COMMIT, "Recursive": "true"} | ({"Root": root} if root else {})
        answer = envelope({"Files": entries})
        web.get(f"{MODELS}/repo/files", json=answer, match=[query_param_matcher(query)])
    assert {entry.path for entry in hub.list_tree("org/model", COMMIT, TOKEN)} == {"top", "a/b/1"}


def test_a_denied_subfolder_is_unavailable(hub: Hub, web: responses.RequestsMock) -> None:
    """It is not a denial, since the root could be listed."""
    web.get(f"{MODELS}/repo/files", json=envelope({"Files": [tree("a")]}))
    web.get(f"{MODELS}/repo/files", status=403)
    assert (
        verdict(lambda: hub.list_tree("org/model", COMMIT, TOKEN))
        is ResolutionReason.SOURCE_UNAVAILABLE
    )


def test_older_endpoints_get_the_token_as_a_cookie(hub: Hub, web: responses.RequestsMock) -> None:
    """Both header and cookie are sent, and both are dropped on a cross-host redirect."""
    web.get(f"{MODELS}/repo/files", status=302, headers={"Location": "https://else.example/x"})
    web.get("https://else.example/x", json=envelope({"Files": [blob("a")]}))
    hub.list_tree("org/model", COMMIT, TOKEN)
    first, second = (call.request.headers for call in web.calls)
    assert (first["Authorization"], first["Cookie"]) == (
        "Bearer ms_canary",
        "m_session_id=ms_canary",
    )
    assert not {"Authorization", "Cookie"} & set(second)


@pytest.mark.parametrize("status", [404, 405, 501])
def test_probe_falls_back_from_head_to_get(
    hub: Hub, web: responses.RequestsMock, status: int
) -> None:
    """An unsupported HEAD does not revoke access."""
    web.get(f"{MODELS}/repo/files", json=envelope({"Files": [blob("a")]}))
    web.head(f"{MODELS}/repo", status=status)
    web.get(f"{MODELS}/repo", status=206, body=b"x")
    hub.probe("org/model", COMMIT, TOKEN)
    assert web.calls[-1].request.headers["Range"] == "bytes=0-0"


def test_directory_of_3000_is_unavailable(hub: Hub, web: responses.RequestsMock) -> None:
    """A single directory at the hub's limit cannot be listed completely."""
    web.get(f"{MODELS}/repo/files", json=envelope({"Files": [blob(f"{n}") for n in range(3000)]}))
    assert (
        verdict(lambda: hub.list_tree("org/model", COMMIT, None))
        is ResolutionReason.SOURCE_UNAVAILABLE
    )
