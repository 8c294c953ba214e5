"""Fallbacks for mirrors that implement only part of the Hugging Face API."""

from typing import Any

import pytest
import responses

from emulator.hubs import HuggingFaceHub, HuggingFaceQuirks, Rewrite, Status
from gpustack_delivery.api_types.manifest import ManifestEntry
from gpustack_delivery.api_types.patterns import EVERYTHING, FileSelection
from gpustack_delivery.errors import ResolutionReason, SourceError
from gpustack_delivery.net.http import Http
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.sources.huggingface import HuggingFace
from tests.unit.net.helpers import (
    DENIED,
    UNAVAILABLE,
    reason_of,
)
from tests.unit.sources.test_huggingface import (
    BLOB,
    CALLS,
    COMMIT,
    HUB,
    MODELS,
    SHA256,
    TOKEN,
    TREE,
    file,
)


@pytest.fixture
def hub(http: Http) -> SourceClient:
    """Return a client of the mocked endpoint."""
    return HuggingFace(HUB, http)


@pytest.mark.parametrize("endpoint", ["https://mirror.example", "http://mirror.example:8080/hf"])
@pytest.mark.parametrize(
    "public", ["https://huggingface.co", "https://hf.co", "http://www.huggingface.co"]
)
def test_a_link_to_the_public_hub_is_rewritten_to_the_mirror(
    http: Http, web: responses.RequestsMock, endpoint: str, public: str
) -> None:
    """A listing's next page comes from the mirror even if its Link header names huggingface.co."""
    tree = f"/api/models/org/model/tree/{COMMIT}"
    link = f'<{public}{tree}?recursive=true&cursor=2>; rel="next"'
    web.get(f"{endpoint}{tree}?recursive=true", json=[file("1")], headers={"Link": link})
    web.get(f"{endpoint}{tree}?recursive=true&cursor=2", json=[file("2")])
    entries = HuggingFace(endpoint, http).list_tree("org/model", COMMIT, TOKEN, FileSelection())
    assert [entry.path for entry in entries] == ["1", "2"]


def test_a_mirrors_token_does_not_follow_a_link_to_the_public_hub(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    """A next-page link outside the API cannot be rewritten to the mirror, so it is rejected."""
    link = "<https://huggingface.co/login?next=2>; rel=next"
    web.get(TREE, json=[file("1")], headers={"Link": link})
    with pytest.raises(SourceError, match="on another host"):
        hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())


def folder(path: str) -> dict[str, Any]:
    """Return a folder's entry in a Hugging Face listing."""
    return {"type": "directory", "oid": BLOB, "size": 0, "path": path}


def test_folders_are_listed_if_recursive_is_ignored(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    web.get(TREE, json=[folder("a #1"), file("b"), folder("c")])
    web.get(f"{TREE}/a%20%231", json=[folder("a #1/d"), file("a #1/e")])
    web.get(f"{TREE}/a%20%231/d", json=[file("a #1/d/f")])
    web.get(f"{TREE}/c", json=[file("c/g")])
    paths = {entry.path for entry in hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())}
    assert paths == {"b", "a #1/e", "a #1/d/f", "c/g"}


@pytest.mark.parametrize(
    ("status", "listed"), [(200, []), (200, [file("b")]), (404, []), (403, []), (503, [])]
)
def test_a_folder_that_cannot_be_opened_ends_the_listing(
    hub: SourceClient, web: responses.RequestsMock, status: int, listed: list[Any]
) -> None:
    web.get(TREE, json=[folder("a"), file("b")])
    web.get(f"{TREE}/a", json=listed, status=status)
    assert reason_of(CALLS["list_tree"], hub) is UNAVAILABLE


def test_a_repeated_page_is_reported(hub: SourceClient, web: responses.RequestsMock) -> None:
    """A cache that ignores the query returns the first page forever."""
    web.get(TREE, json=[file("1")], headers={"Link": "<?cursor=2>; rel=next"})
    with pytest.raises(SourceError, match="the parameter cursor"):
        hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())


@pytest.mark.parametrize("cut", [0, 17, 50, 1024])
def test_a_truncated_listing_is_detected(
    hub: SourceClient, web: responses.RequestsMock, cut: int
) -> None:
    """The revision's file names reveal that a proxy dropped the Link header."""
    names = [{"rfilename": f"{number:02}"} for number in range(cut + 2)]
    web.get(f"{MODELS}/revision/main", json={"sha": COMMIT, "siblings": names})
    web.get(TREE, json=[file(f"{number:02}") for number in range(cut)])
    commit = hub.resolve("org/model", "main", None)
    with pytest.raises(SourceError, match=f"lacks 2 that the revision has, such as '{cut:02}'"):
        hub.list_tree("org/model", commit, None, FileSelection())


def test_stale_revision_details_do_not_fail_a_listing(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    """A file listing is accepted although the mirror's revision endpoint names other files.

    Only a listing that is a subset of the revision's names counts as truncated.
    """
    web.get(f"{MODELS}/revision/main", json={"sha": COMMIT, "siblings": [{"rfilename": "old"}]})
    web.get(TREE, json=[file("new")])
    (entry,) = hub.list_tree(
        "org/model", hub.resolve("org/model", "main", None), None, FileSelection()
    )
    assert entry.path == "new"


def test_a_repeated_page_with_a_new_cursor_is_reported(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    for number in range(2):
        web.get(TREE, json=[file("1")], headers={"Link": f"<?cursor={number}>; rel=next"})
    with pytest.raises(SourceError, match="the parameter cursor"):
        hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())


@pytest.mark.parametrize("empty", [3, 50])
def test_a_few_empty_pages_are_skipped_and_many_end_the_listing(
    hub: SourceClient, empty: int
) -> None:
    with responses.RequestsMock(assert_all_requests_are_fired=False) as web:
        for number in range(empty):
            listed = [file("1")] if number == 0 else []
            web.get(TREE, json=listed, headers={"Link": f"<?cursor={number}>; rel=next"})
        web.get(TREE, json=[file("2")])
        paths = [entry.path for entry in hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())]
        if empty == 3:
            assert paths == ["1", "2"]
        else:
            assert paths == ["1"]
        assert len(web.calls) < 15


@pytest.mark.parametrize("status", [400, 404, 405, 422, 501])
def test_without_tree_files_come_from_the_revision(
    hub: SourceClient, web: responses.RequestsMock, status: int
) -> None:
    blob = {"rfilename": "a", "size": 3, "blobId": BLOB}
    heavy = blob | {"rfilename": "b/c", "lfs": {"sha256": SHA256, "size": 3, "pointerSize": 130}}
    web.get(TREE, status=status)
    web.get(f"{MODELS}/revision/{COMMIT}", json={"sha": COMMIT, "siblings": [blob, heavy]})
    assert hub.list_tree("org/model", COMMIT, TOKEN, FileSelection()) == (
        ManifestEntry("a", 3, f"gitsha1:{BLOB}"),
        ManifestEntry("b/c", 3, f"sha256:{SHA256}"),
    )
    web.head(f"{HUB}/org/model/resolve/{COMMIT}/a")
    web.get(f"{HUB}/org/model/resolve/{COMMIT}/a", status=206)
    hub.probe("org/model", COMMIT, TOKEN, EVERYTHING)


@pytest.mark.parametrize("has_head", [True, False])
def test_missing_digests_come_from_file_headers(
    hub: SourceClient, web: responses.RequestsMock, *, has_head: bool
) -> None:
    """If a mirror lists only file names, hashes and sizes come from each file's HTTP headers."""
    etags = {"a": (3, {"ETag": f'"{BLOB}"'}), "b/c": (0, {"ETag": f'W/"{BLOB}"'})}
    large = {
        "X-Linked-Etag": f'"{SHA256}"',
        "X-Linked-Size": "7",
        "Location": "https://cdn.example",
    }
    web.get(TREE, status=404)
    names = [{"rfilename": name} for name in (*etags, "d")]
    web.get(f"{MODELS}/revision/{COMMIT}", json={"sha": COMMIT, "siblings": names})
    for name, (size, headers) in etags.items():
        url = f"{HUB}/org/model/resolve/{COMMIT}/{name}"
        if has_head:
            web.head(url, headers=headers | {"Content-Length": str(size)})
        else:
            web.head(url, status=405)
            if size:
                web.get(url, status=206, headers=headers | {"Content-Range": f"bytes 0-0/{size}"})
            else:
                web.get(url, status=416, headers=headers | {"Content-Range": "bytes */0"})
    web.head(f"{HUB}/org/model/resolve/{COMMIT}/d", status=302, headers=large)
    assert hub.list_tree("org/model", COMMIT, TOKEN, FileSelection()) == (
        ManifestEntry("a", 3, f"gitsha1:{BLOB}"),
        ManifestEntry("b/c", 0, f"gitsha1:{BLOB}"),
        ManifestEntry("d", 7, f"sha256:{SHA256}"),
    )


@pytest.mark.parametrize(
    "details",
    [
        {"sha": COMMIT},
        {"sha": COMMIT, "siblings": [{"rfilename": "a"}]},
        {"sha": "f" * 40, "siblings": [{"rfilename": "a", "size": 3, "blobId": BLOB}]},
    ],
)
def test_a_missing_tree_endpoint_is_reported(
    hub: SourceClient, web: responses.RequestsMock, details: dict[str, Any]
) -> None:
    web.get(TREE, status=404)
    web.get(f"{MODELS}/revision/{COMMIT}", json=details)
    if "size" not in str(details) and "siblings" in details:
        web.head(f"{HUB}/org/model/resolve/{COMMIT}/a")
    with pytest.raises(SourceError, match=r"tree API, which lists files.*: HTTP") as caught:
        hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())
    assert caught.value.reason is UNAVAILABLE


@pytest.mark.parametrize(
    ("revision", "details", "commit"),
    [
        ("main", {"sha": COMMIT}, COMMIT),
        ("v1", {"sha": "f" * 40, "siblings": [{"rfilename": "a"}]}, COMMIT),
        ("v1", {"sha": "f" * 40, "siblings": [{"rfilename": "a"}]}, ""),
        ("v1", {"sha": "f" * 40}, ""),
        (COMMIT, {}, COMMIT),
    ],
)
@pytest.mark.parametrize(
    "missing",
    [
        {"status": 404},
        {"status": 410},
        {"status": 204},
        {"body": ""},
        {"body": "<html>", "content_type": "application/json"},
        {"body": "\n<!doctype html>", "content_type": "text/html"},
    ],
)
def test_resolving_without_the_revision_endpoint(
    web: responses.RequestsMock,
    hub: SourceClient,
    missing: dict[str, Any],
    revision: str,
    details: dict[str, Any],
    commit: str,
) -> None:
    """The repository's details name the commit of main, and a file's headers that of a tag."""
    web.get(f"{MODELS}/revision/{revision}", **missing)
    web.get(MODELS, json=details)
    if revision == "v1" and "siblings" in details:
        told = {"X-Repo-Commit": commit} if commit else {}
        web.head(f"{HUB}/org/model/resolve/v1/a", headers=told)
    if commit:
        assert hub.resolve("org/model", revision, TOKEN) == commit
    else:
        with pytest.raises(SourceError, match="call: revision") as caught:
            hub.resolve("org/model", revision, TOKEN)
        assert caught.value.reason is UNAVAILABLE


def test_json_is_read_whatever_its_content_type(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    """Static servers and some proxies label everything text/html."""
    body = f'\ufeff{{"sha": "{COMMIT}"}}'
    kind = "text/html"
    web.get(f"{MODELS}/revision/v1", body=body, content_type=kind)
    assert hub.resolve("org/model", "v1", TOKEN) == COMMIT


def test_an_unknown_revision_is_detected_without_the_revision_endpoint(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    web.get(f"{MODELS}/revision/v1", status=404)
    web.get(MODELS, json={"sha": COMMIT, "siblings": [{"rfilename": "a"}]})
    code = {"X-Error-Code": "RevisionNotFound"}
    web.head(f"{HUB}/org/model/resolve/v1/a", status=404, headers=code)
    with pytest.raises(SourceError) as caught:
        hub.resolve("org/model", "v1", TOKEN)
    assert caught.value.reason is ResolutionReason.REVISION_NOT_FOUND


def test_a_rejected_recursive_parameter_is_dropped(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    query = responses.matchers.query_param_matcher
    for url, listed in ((TREE, [folder("a"), file("b")]), (f"{TREE}/a", [file("a/c")])):
        web.get(url, status=400, match=[query({"recursive": "true"})])
        web.get(url, json=listed, match=[query({})])
    paths = [entry.path for entry in hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())]
    assert paths == ["b", "a/c"]


@pytest.mark.parametrize("origin", ["http://hub.example", "http://hub.example:8080"])
def test_a_link_to_an_internal_port_is_rewritten(
    hub: SourceClient, web: responses.RequestsMock, origin: str
) -> None:
    """A hub behind a TLS proxy links to its own http port."""
    link = f"<{TREE.replace(HUB, origin)}?cursor=2>; rel=next"
    web.get(TREE, json=[file("1")], headers={"Link": link})
    web.get(f"{TREE}?cursor=2", json=[file("2")])
    entries = hub.list_tree("org/model", COMMIT, TOKEN, FileSelection())
    assert [entry.path for entry in entries] == ["1", "2"]


@pytest.mark.parametrize("status", [400, 404, 405, 406, 500, 501])
@pytest.mark.parametrize(
    ("byte", "passes"), [(206, True), (200, True), (302, True), (416, True), (403, False)]
)
def test_probe_falls_back_from_head_to_get(
    hub: SourceClient, web: responses.RequestsMock, status: int, byte: int, *, passes: bool
) -> None:
    url = f"{HUB}/org/model/resolve/{COMMIT}/a"
    web.get(TREE, json=[file("a")])
    web.head(url, status=status)
    headers = {"Location": "https://cdn.example/signed", "X-Repo-Commit": COMMIT}
    web.get(url, status=byte, headers=headers)
    if passes:
        hub.probe("org/model", COMMIT, TOKEN, EVERYTHING)
    else:
        assert reason_of(CALLS["probe"], hub) is DENIED


def test_an_absurd_size_header_is_unavailable(
    hub: SourceClient, web: responses.RequestsMock
) -> None:
    """A size with more digits than `int` accepts is the hub's fault, not a ValueError."""
    web.get(TREE, status=404)
    web.get(f"{MODELS}/revision/{COMMIT}", json={"sha": COMMIT, "siblings": [{"rfilename": "a"}]})
    headers = {"ETag": BLOB, "X-Linked-Size": "9" * 5000}
    web.head(f"{HUB}/org/model/resolve/{COMMIT}/a", headers=headers)
    assert reason_of(CALLS["list_tree"], hub) is UNAVAILABLE


def test_the_length_of_a_redirect_is_not_taken_for_the_file_size(http: Http) -> None:
    with HuggingFaceHub(quirks=HuggingFaceQuirks(resolve_cache=True)) as server:
        server.add_repository("org/model", {"config.json": b"{}", "model.bin": bytes(5000)})
        client = HuggingFace(server.url, http)
        commit = client.resolve("org/model", "main", None)
        listed = client.list_tree("org/model", commit, None, FileSelection())
        server.faults.add(Status(501), at="tree")
        names = [{"rfilename": entry.path} for entry in listed]
        server.faults.add(Rewrite(lambda info: info | {"siblings": names}), at="info")
        assert set(client.list_tree("org/model", commit, None, FileSelection())) == set(listed)
        assert server.requests.entries("/api/resolve-cache/*", method="HEAD")
