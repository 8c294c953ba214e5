"""The Hugging Face client's requests, and its handling of errors and malformed responses."""

import json
from collections.abc import Callable
from typing import Any

import pytest
import requests
import responses

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import EVERYTHING, FileSelection
from gpustack_delivery.errors import ConfigurationError, ResolutionReason, SourceError
from gpustack_delivery.net.http import Http
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.huggingface import HuggingFace
from tests.unit.net.helpers import (
    DENIED,
    UNAVAILABLE,
    reason_of,
)

HUB = "https://hub.example"
COMMIT = "0123456789abcdef0123456789abcdef01234567"
MODELS = f"{HUB}/api/models/org/model"
TREE = f"{MODELS}/tree/{COMMIT}"
TOKEN = Token("hf_canary")
BLOB = "a" * 40
SHA256 = "b" * 64


@pytest.fixture
def hub(http: Http) -> SourceClient:
    """Return a client of the mocked endpoint."""
    return HuggingFace(HUB + "/", http)


def file(path: str, **more: Any) -> dict[str, Any]:
    """Return a plain file's entry in a Hugging Face listing."""
    return {"type": "file", "oid": BLOB, "size": 3, "path": path, **more}


def large(path: str, oid: str = SHA256, size: int = 3) -> dict[str, Any]:
    """Return a Git LFS file's entry in a Hugging Face listing."""
    return file(path, lfs={"oid": oid, "size": size, "pointerSize": 130})


CALLS: dict[str, Callable[[SourceClient], object]] = {
    "resolve": lambda hub: hub.resolve("org/model", "main", TOKEN),
    "list_tree": lambda hub: hub.list_tree("org/model", COMMIT, TOKEN, FileSelection()),
    "probe": lambda hub: hub.probe("org/model", COMMIT, TOKEN, EVERYTHING),
}
FIRST = {"resolve": f"{MODELS}/revision/main", "list_tree": TREE, "probe": TREE}


def test_revision_becomes_a_commit(hub: SourceClient, web: responses.RequestsMock) -> None:
    web.get(f"{MODELS}/revision/refs%2Fpr%2F1", json={"sha": COMMIT, "id": "org/model"})
    assert hub.resolve("org/model", "refs/pr/1", TOKEN) == COMMIT
    assert web.calls[0].request.url == f"{MODELS}/revision/refs%2Fpr%2F1"
    assert web.calls[0].request.headers["Authorization"] == "Bearer hf_canary"


@pytest.mark.parametrize(
    "body",
    [b"innards <html>", b"", b"[]", b"null", b'{"sha": "0123456"}', b'{"sha": null}', b"{}",
     json.dumps({"sha": COMMIT.upper()}).encode(), b"[" * 100_000, b"\xff\xfe"],
    ids=range(10),
)  # fmt: skip
def test_response_without_a_commit_is_unavailable(
    hub: SourceClient, web: responses.RequestsMock, body: bytes
) -> None:
    web.get(f"{MODELS}/revision/main", body=body)
    assert reason_of(CALLS["resolve"], hub) is UNAVAILABLE


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize(
    ("status", "code", "expected"),
    [
        (404, "RevisionNotFound", ResolutionReason.REVISION_NOT_FOUND),
        (404, "RepoNotFound", DENIED),
        (404, "", DENIED),
        (401, "", DENIED),
        (401, "RevisionNotFound", DENIED),
        (403, "", DENIED),
        (403, "GatedRepo", DENIED),
        (500, "GatedRepo", DENIED),
        (201, "", UNAVAILABLE),
        (304, "", UNAVAILABLE),
        (400, "", UNAVAILABLE),
        (429, "", UNAVAILABLE),
        (500, "", UNAVAILABLE),
        (503, "RevisionNotFound", UNAVAILABLE),
    ],
)
def test_every_operation_maps_an_error_response_to_the_same_reason(
    hub: SourceClient,
    web: responses.RequestsMock,
    name: str,
    status: int,
    code: str,
    expected: ResolutionReason,
) -> None:
    headers = {"X-Error-Code": code} if code else {}
    web.get(FIRST[name], status=status, headers=headers, body="innards hf_canary")
    if status in {400, 404} and not code:  # the endpoint may be unimplemented
        if name == "resolve":
            web.get(MODELS, status=status)
        else:
            web.get(f"{MODELS}/revision/{COMMIT}", status=status)
    assert reason_of(CALLS[name], hub) is expected


@pytest.mark.parametrize("name", CALLS)
def test_broken_transport_is_unavailable(
    hub: SourceClient, web: responses.RequestsMock, name: str
) -> None:
    web.get(FIRST[name], body=requests.ConnectionError("innards of hub.example"))
    with pytest.raises(SourceError, match=r"^a connection failure$") as caught:
        CALLS[name](hub)
    assert caught.value.reason is UNAVAILABLE


@pytest.mark.parametrize(
    "link",
    ["<https://elsewhere.example/x>; rel=next", "<http://hub.example/x>; rel=next",
     "<https://hub.example:8443/x>; rel=next", "<//elsewhere.example/x>; rel=next",
     "<ftp://hub.example/x>; rel=next", "<https://[hub/x>; rel=next", "rubbish",
     '<?cursor=2>; title="a=b"; rel=next'],
)  # fmt: skip
def test_next_page_elsewhere_is_refused(
    hub: SourceClient, web: responses.RequestsMock, link: str
) -> None:
    web.get(TREE, json=[file("1")], headers={"Link": link})
    assert reason_of(CALLS["list_tree"], hub) is UNAVAILABLE
    assert len(web.calls) == 1


def test_a_redirected_page_cannot_obtain_the_token(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    """A relative next link on another host is not followed."""
    web.get(TREE, status=302, headers={"Location": "https://mirror.example/tree"})
    web.get("https://mirror.example/tree", json=[file("1")], headers={"Link": "<?c=2>; rel=next"})
    assert reason_of(CALLS["list_tree"], hub) is UNAVAILABLE
    assert "Authorization" not in web.calls[1].request.headers
    assert len(web.calls) == 2


def test_failing_page_fails_the_listing(hub: SourceClient, web: responses.RequestsMock) -> None:
    web.get(TREE, json=[file("1")], headers={"Link": "<?cursor=2>; rel=next"})
    web.get(TREE, status=502)
    assert reason_of(CALLS["list_tree"], hub) is UNAVAILABLE


def test_listing_that_never_ends_is_too_large(
    hub: SourceClient, web: responses.RequestsMock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gpustack_delivery.api_types.patterns.MAX_WALKED", 100)
    for number in range(4):
        page = [{"type": "directory", "path": f"d{number}", "oid": BLOB, "size": 0}] * 30
        web.get(TREE, json=page, headers={"Link": f"<?cursor={number}>; rel=next"})
    assert reason_of(CALLS["list_tree"], hub) is ResolutionReason.MANIFEST_TOO_LARGE


def test_huge_page_is_unavailable(hub: SourceClient, web: responses.RequestsMock) -> None:
    web.get(TREE, body=b" " * ((16 << 20) + 1))
    assert reason_of(CALLS["list_tree"], hub) is UNAVAILABLE


@pytest.mark.parametrize(
    ("item", "expected"),
    [
        (
            {"type": "submodule", "path": "x", "oid": BLOB, "size": 0},
            ResolutionReason.INVALID_MANIFEST,
        ),
        (large("x", size=4), ResolutionReason.INVALID_MANIFEST),
        (large("x", oid="*" * 64), DENIED),
        ({"type": "file", "path": "x", "size": 3}, UNAVAILABLE),
        (file("x", size="3"), UNAVAILABLE),
        (file("x", size=True), UNAVAILABLE),
        (file("x", lfs=[]), UNAVAILABLE),
        ({**file("x"), "path": None}, UNAVAILABLE),
        ("text", UNAVAILABLE),
        (None, UNAVAILABLE),
    ],
)
def test_a_malformed_entry_fails_the_listing(
    hub: SourceClient, web: responses.RequestsMock, item: object, expected: ResolutionReason
) -> None:
    web.get(TREE, json=[file("a"), item])
    assert reason_of(CALLS["list_tree"], hub) is expected


@pytest.mark.parametrize(
    ("status", "headers"),
    [
        (200, {"Content-Type": "text/html; charset=utf-8"}),
        (302, {"Location": "https://sso.example/oauth2/authorize?next=a"}),
        (302, {"Location": "/users/sign_in"}),
        (302, {}),
        (304, {}),
    ],
)
def test_a_response_from_a_proxy_neither_proves_nor_denies_access(
    hub: SourceClient, web: responses.RequestsMock, status: int, headers: dict[str, str]
) -> None:
    """A web page or a login redirect counts as an outage, as a denial would revoke the artifact."""
    web.get(TREE, json=[file("a")])
    web.head(f"{HUB}/org/model/resolve/{COMMIT}/a", status=status, headers=headers)
    assert reason_of(CALLS["probe"], hub) is UNAVAILABLE


def test_probe_fails_for_a_commit_without_files(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    web.get(TREE, json=[])
    assert reason_of(CALLS["probe"], hub) is ResolutionReason.EMPTY_MANIFEST


def test_a_token_is_valid_on_200_and_invalid_on_401(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    whoami = f"{HUB}/api/whoami-v2"
    web.get(whoami, json={"name": "ann"})
    assert hub.accepts(TOKEN)
    web.replace("GET", whoami, status=401)
    assert not hub.accepts(TOKEN)
    web.replace("GET", whoami, status=503)
    assert reason_of(lambda hub: hub.accepts(TOKEN), hub) is UNAVAILABLE


def test_token_that_cannot_be_sent_is_not_accepted(hub: SourceClient) -> None:
    broken = Token("hf_canary\n")
    assert not hub.accepts(broken)
    denied = reason_of(lambda hub: hub.resolve("org/model", "main", broken), hub)
    assert denied is DENIED


@pytest.mark.parametrize(
    ("path", "escaped"),
    [
        ("a/b.bin", "a/b.bin"),
        ("a b#c?d%41+&=;@:é", "a%20b%23c%3Fd%2541%2B%26%3D%3B%40%3A%C3%A9"),
        ("e\u0301", "e%CC%81"),
        ("..a/.b./~c", "..a/.b./~c"),
        ("🤖\\x", "%F0%9F%A4%96%5Cx"),
    ],
)
def test_file_urls_are_escaped_once(hub: SourceClient, path: str, escaped: str) -> None:
    assert (
        hub.file_url("org/model", COMMIT, ManifestEntry(path, 1, ""))
        == f"{HUB}/org/model/resolve/{COMMIT}/{escaped}"
    )


@pytest.mark.parametrize(
    "endpoint", ["", "hub.example", "ftp://hub.example", "https://", "https://u:p@hub.example",
                 "https://hub.example/?x", "https://hub.example/#", "https://[hub"]
)  # fmt: skip
def test_endpoint_that_cannot_be_used_is_refused(endpoint: str) -> None:
    with pytest.raises(ConfigurationError, match="endpoint"):
        HuggingFace(endpoint, Http(environment={}))


def test_endpoint_keeps_its_prefix() -> None:
    """A mirror may be served under a path."""
    hub: SourceClient = HuggingFace("http://mirror.example/hf/", Http(environment={}))
    assert (
        hub.file_url("o/m", COMMIT, ManifestEntry("f", 1, ""))
        == f"http://mirror.example/hf/o/m/resolve/{COMMIT}/f"
    )
