"""The ModelScope client's requests, its error handling and its cross-check with git."""

from base64 import b64encode
from typing import Any

import pytest
import responses
from responses.matchers import query_param_matcher

from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import EVERYTHING, FileSelection
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.net.http import Http
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.redaction import Token
from gpustack_delivery.sources.modelscope import ModelScope
from tests.unit.net.helpers import (
    DENIED,
    UNAVAILABLE,
    reason_of,
)

HUB = "https://scope.example"
COMMIT = "0123456789abcdef0123456789abcdef01234567"
OTHER = "f" * 40
MODELS = f"{HUB}/api/v1/models/org/model"
REFS = f"{HUB}/org/model.git/info/refs"
MEDIA = "application/x-git-upload-pack-advertisement"
TOKEN = Token("ms_canary")
SHA256 = "b" * 64


@pytest.fixture
def hub(http: Http) -> SourceClient:
    """Return a client of the mocked endpoint."""
    return ModelScope(HUB, http)


def envelope(data: object, code: int = 200) -> dict[str, object]:
    """Wrap data in the JSON envelope that ModelScope's API responses have."""
    return {"Code": code, "Message": "innards", "Data": data, "Success": code == 200}


def commits(*ids: object) -> dict[str, object]:
    """Return ModelScope's response that lists these commit IDs."""
    return envelope({"Commit": [{"Id": one} for one in ids]})


def blob(path: str, **more: Any) -> dict[str, Any]:
    """Return a file's entry in a ModelScope listing."""
    return {"Type": "blob", "Path": path, "Size": 3, "Sha256": SHA256, **more}


def tree(path: str) -> dict[str, Any]:
    """Return a folder's entry in a ModelScope listing."""
    return {"Type": "tree", "Path": path, "Size": 0, "Sha256": ""}


def advertise(*lines: str) -> bytes:
    """Return git's `info/refs` response for refs that are each given as `<commit> <name>`."""
    body = b"001e# service=git-upload-pack\n0000"
    for number, line in enumerate(lines):
        text = f"{line}\n"
        if number == 0:
            text = f"{line}\0multi_ack thin-pack\n"
        body += f"{len(text) + 4:04x}{text}".encode()
    return body + b"0000"


@pytest.mark.parametrize(
    "refs",
    [
        [f"{COMMIT} HEAD", f"{COMMIT} refs/heads/dev"],
        [f"{OTHER} refs/heads/dev", f"{COMMIT} refs/tags/dev"],
        [f"{OTHER} refs/heads/dev", f"{OTHER} refs/tags/dev", f"{COMMIT} refs/tags/dev^{{}}"],
    ],
    ids=["branch", "tag before branch", "peeled before tag"],
)
def test_hub_and_git_agree(hub: SourceClient, web: responses.RequestsMock, refs: list[str]) -> None:
    """A revision resolves if the API and git agree; git gets basic authentication."""
    query = {"Ref": "dev", "PageSize": "1"}
    web.get(f"{MODELS}/commits", json=commits(COMMIT), match=[query_param_matcher(query)])
    web.get(REFS, body=advertise(*refs), content_type=MEDIA)
    assert hub.resolve("org/model", "dev", TOKEN) == COMMIT
    git = web.calls[1].request
    assert git.headers["User-Agent"] == "git/2.39"
    assert git.headers["Accept"] == MEDIA
    credentials = b64encode(b"oauth2:ms_canary").decode()
    assert git.headers["Authorization"] == f"Basic {credentials}"
    assert git.url == f"{REFS}?service=git-upload-pack"


@pytest.mark.parametrize(
    "git",
    [
        {"body": advertise(f"{OTHER} refs/heads/dev")},
        {"body": advertise(f"{COMMIT} HEAD", f"{COMMIT} refs/heads/master")},
        {"body": advertise(f"{COMMIT} refs/tags/dev", f"{OTHER} refs/tags/dev^{{}}")},
        {"body": advertise(f"{COMMIT} refs/heads/device")},
        {"body": advertise(f"{COMMIT.upper()} refs/heads/dev")},
        {"body": advertise(f"{COMMIT} refs/heads/dev"), "content_type": "text/html"},
        {"body": advertise("nonsense")},
        {"body": advertise(COMMIT)},
        {"body": advertise()},
        {"body": b"<html>innards</html>"},
        *({"body": body} for body in (b"", b"0000", b"00", b"zzzz", b"0003", b"0002", b"00ff123")),
        *({"status": status} for status in (401, 403, 404, 500)),
    ],
)
def test_a_commit_that_git_does_not_confirm_is_unavailable(
    hub: SourceClient, web: responses.RequestsMock, git: dict[str, Any]
) -> None:
    web.get(f"{MODELS}/commits", json=commits(COMMIT))
    web.get(REFS, **{"content_type": MEDIA} | git)
    assert reason_of(lambda: hub.resolve("org/model", "dev", None)) is UNAVAILABLE


def test_disagreement_names_both_commits(hub: SourceClient, web: responses.RequestsMock) -> None:
    web.get(f"{MODELS}/commits", json=commits(COMMIT))
    web.get(REFS, body=advertise(f"{OTHER} refs/heads/dev"), content_type=MEDIA)
    with pytest.raises(SourceError, match=f"{COMMIT}.*{OTHER}"):
        hub.resolve("org/model", "dev", None)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (commits(), ResolutionReason.REVISION_NOT_FOUND),
        (envelope({"Commit": None}), ResolutionReason.REVISION_NOT_FOUND),
        (commits("0123"), UNAVAILABLE),
        (commits(None), UNAVAILABLE),
        (envelope({"Commit": ["x"]}), UNAVAILABLE),
        (envelope([]), UNAVAILABLE),
        (envelope(None), UNAVAILABLE),
    ],
)
def test_an_empty_or_malformed_commit_list_fails(
    hub: SourceClient, web: responses.RequestsMock, response: object, expected: ResolutionReason
) -> None:
    """An empty list is RevisionNotFound; a malformed one is SourceUnavailable."""
    web.get(f"{MODELS}/commits", json=response)
    assert reason_of(lambda: hub.resolve("org/model", "dev", None)) is expected


@pytest.mark.parametrize(
    ("status", "code", "expected"),
    [
        (200, 10990101004, ResolutionReason.REVISION_NOT_FOUND),
        (404, 10990101004, ResolutionReason.REVISION_NOT_FOUND),
        (200, 10010205001, DENIED),
        (500, 10010200001, DENIED),
        (401, 0, DENIED),
        (403, 0, DENIED),
        (404, 0, DENIED),
        (404, 200, DENIED),
        (200, 10099999999, UNAVAILABLE),
        (429, 0, UNAVAILABLE),
        (500, 0, UNAVAILABLE),
        (500, 200, UNAVAILABLE),
    ],
)
@pytest.mark.parametrize("name", ["resolve", "list_tree", "probe"])
def test_the_envelopes_error_code_takes_precedence_over_the_status(
    hub: SourceClient,
    web: responses.RequestsMock,
    name: str,
    status: int,
    code: int,
    expected: ResolutionReason,
) -> None:
    if name == "resolve":
        revision = "dev"
        url = f"{MODELS}/commits"
    else:
        revision = COMMIT
        url = f"{MODELS}/repo/files"
    web.get(url, json=envelope({}, code) if code else "innards", status=status)
    files = {"resolve": (), "list_tree": (FileSelection(),), "probe": (EVERYTHING,)}[name]
    assert reason_of(getattr(hub, name), "org/model", revision, TOKEN, *files) is expected


def test_a_folder_listed_within_itself_fails_the_listing(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    cut = [tree(f"{n}") for n in range(3000)]
    circle = [tree(f"{n}") for n in range(2999)]
    files = f"{MODELS}/repo/files"
    query = {"Recursive": "true"}
    deep = query_param_matcher(query, strict_match=False)
    web.get(files, json=envelope({"Files": cut}), match=[deep])
    web.get(files, json=envelope({"Files": circle}))
    assert (
        reason_of(lambda: hub.list_tree("org/model", COMMIT, None, FileSelection())) is UNAVAILABLE
    )


@pytest.mark.parametrize(
    ("item", "expected"),
    [
        ({**blob("x"), "Type": "commit"}, ResolutionReason.INVALID_MANIFEST),
        (blob("x", Sha256=""), ResolutionReason.INVALID_MANIFEST),
        (blob("x", Sha256="B" * 64), ResolutionReason.INVALID_MANIFEST),
        (blob("x", Sha256=None), ResolutionReason.INVALID_MANIFEST),
        (None, ResolutionReason.INVALID_MANIFEST),
        (blob("x", Size="3"), UNAVAILABLE),
        (blob("x", Path=None), UNAVAILABLE),
    ],
)
def test_a_malformed_entry_fails_the_listing(
    hub: SourceClient, web: responses.RequestsMock, item: object, expected: ResolutionReason
) -> None:
    web.get(f"{MODELS}/repo/files", json=envelope({"Files": [item]}))
    assert reason_of(lambda: hub.list_tree("org/model", COMMIT, None, FileSelection())) is expected


def test_an_empty_commit_has_no_file_to_list_or_probe(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    web.get(f"{MODELS}/repo/files", json=envelope({"Files": None}))
    assert hub.list_tree("org/model", COMMIT, None, FileSelection()) == ()
    assert (
        reason_of(lambda: hub.probe("org/model", COMMIT, None, EVERYTHING))
        is ResolutionReason.EMPTY_MANIFEST
    )


@pytest.mark.parametrize(
    ("status", "reason"), [(200, None), (302, None), (204, UNAVAILABLE), (403, DENIED)]
)
def test_a_redirect_or_the_first_byte_proves_access(
    hub: SourceClient, web: responses.RequestsMock, status: int, reason: ResolutionReason | None
) -> None:
    web.get(f"{MODELS}/repo/files", json=envelope({"Files": [blob("z"), blob("b&c")]}))
    query = {"Revision": COMMIT, "FilePath": "b&c"}
    headers = {"Location": f"https://cdn.example/{blob('b&c')['Sha256']}"}
    web.head(f"{MODELS}/repo", status=status, headers=headers, match=[query_param_matcher(query)])
    if status < 300:
        web.get(f"{MODELS}/repo", status=status, match=[query_param_matcher(query)])
    if reason is None:
        hub.probe("org/model", COMMIT, TOKEN, EVERYTHING)
    else:
        assert reason_of(hub.probe, "org/model", COMMIT, TOKEN, EVERYTHING) is reason


def test_a_token_is_valid_on_200_and_invalid_on_401_or_403(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    url = f"{HUB}/openapi/v1/users/me"
    web.get(url, json={})
    assert hub.accepts(TOKEN)
    for status in (401, 403):
        web.replace("GET", url, status=status)
        assert not hub.accepts(TOKEN)
    for status in (302, 500):
        web.replace("GET", url, status=status)
        assert reason_of(lambda: hub.accepts(TOKEN)) is UNAVAILABLE
    assert not hub.accepts(Token("a\nb"))


def test_file_urls_escape_in_the_query(hub: SourceClient) -> None:
    url = hub.file_url("org/model", COMMIT, ManifestEntry("a b/ü&#?%41.bin", 1, ""))
    path = "a+b%2F%C3%BC%26%23%3F%2541.bin"
    assert url == f"{MODELS}/repo?Revision={COMMIT}&FilePath={path}"


def test_folders_are_listed_if_recursive_is_ignored(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    levels = {"": [blob("top"), tree("a")], "a": [tree("a/b")], "a/b": [blob("a/b/1")]}
    for root, entries in levels.items():
        query = {"Revision": COMMIT, "Recursive": "true"}
        if root:
            query["Root"] = root
        response = envelope({"Files": entries})
        web.get(f"{MODELS}/repo/files", json=response, match=[query_param_matcher(query)])
    assert {entry.path for entry in hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())} == {
        "top",
        "a/b/1",
    }


def test_a_denied_subfolder_is_unavailable(hub: SourceClient, web: responses.RequestsMock) -> None:
    """A 403 for a subfolder counts as an outage, since the same token could list the root."""
    web.get(f"{MODELS}/repo/files", json=envelope({"Files": [tree("a")]}))
    web.get(f"{MODELS}/repo/files", status=403)
    assert (
        reason_of(lambda: hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())) is UNAVAILABLE
    )


def test_older_endpoints_get_the_token_as_a_cookie(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    web.get(f"{MODELS}/repo/files", status=302, headers={"Location": "https://else.example/x"})
    web.get("https://else.example/x", json=envelope({"Files": [blob("a")]}))
    hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())
    first, second = (call.request.headers for call in web.calls)
    assert first["Authorization"] == "Bearer ms_canary"
    assert first["Cookie"] == "m_session_id=ms_canary"
    assert not {"Authorization", "Cookie"} & set(second)


@pytest.mark.parametrize("status", [404, 405, 501])
def test_probe_falls_back_from_head_to_get(
    hub: SourceClient, web: responses.RequestsMock, status: int
) -> None:
    web.get(f"{MODELS}/repo/files", json=envelope({"Files": [blob("a")]}))
    web.head(f"{MODELS}/repo", status=status)
    web.get(f"{MODELS}/repo", status=206, body=b"x")
    hub.probe("org/model", COMMIT, TOKEN, EVERYTHING)
    assert web.calls[-1].request.headers["Range"] == "bytes=0-0"
