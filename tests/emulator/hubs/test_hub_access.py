"""Access to public, private and gated repositories."""

import re

import pytest

from emulator.hubs import HuggingFaceHub
from tests.emulator.hubs.conftest import send

FILES = {"config.json": b"{}", "model.bin": b"weights"}


@pytest.fixture
def hub(hub: HuggingFaceHub) -> HuggingFaceHub:
    """Add the users ann and bob, and public, private and gated repositories that ann may read."""
    hub.add_token("hf_ann", "ann")
    hub.add_token("hf_bob", "bob")
    hub.add_repository("org/public", FILES)
    hub.add_repository("org/private", FILES, private=True, readers=["ann"])
    hub.add_repository("org/gated", FILES, gated=True, readers=["ann"])
    hub.add_repository("org/both", FILES, private=True, gated=True, readers=["ann"])
    return hub


# repository, token -> status and X-Error-Code of the API and of resolve
TABLE = [
    ("org/public", "", 200, "", 200, ""),
    ("org/public", "hf_bob", 200, "", 200, ""),
    ("org/public", "hf_forged", 401, "", 401, ""),
    ("org/private", "", 401, "", 401, ""),
    ("org/private", "hf_bob", 404, "RepoNotFound", 404, "RepoNotFound"),
    ("org/private", "hf_ann", 200, "", 200, ""),
    ("org/gated", "", 200, "", 401, "GatedRepo"),
    ("org/gated", "hf_bob", 200, "", 403, "GatedRepo"),
    ("org/gated", "hf_forged", 401, "", 401, "GatedRepo"),
    ("org/gated", "hf_ann", 200, "", 200, ""),
    ("org/both", "", 401, "", 401, ""),
    ("org/both", "hf_bob", 404, "RepoNotFound", 404, "RepoNotFound"),
    ("org/both", "hf_ann", 200, "", 200, ""),
    ("org/none", "", 401, "", 401, ""),
    ("org/none", "hf_bob", 404, "RepoNotFound", 404, "RepoNotFound"),
]


@pytest.mark.parametrize(
    "row", TABLE, ids=[f"{repository}-{token}" for repository, token, *_ in TABLE]
)
def test_access_depends_on_the_repository_and_the_token(
    hub: HuggingFaceHub, row: tuple[str, str, int, str, int, str]
) -> None:
    """Public, private and gated repositories respond to each caller as on the real hub."""
    repository, token, api_status, api_code, file_status, file_code = row
    for path in ("revision/main", "tree/main", ""):
        response = send(f"{hub.url}/api/models/{repository}/{path}".rstrip("/"), token=token)
        assert response.status == api_status
        assert response.headers.get("x-error-code", "") == api_code
    for method in ("GET", "HEAD"):
        response = send(f"{hub.url}/{repository}/resolve/main/config.json", method, token=token)
        assert response.status == file_status
        assert response.headers.get("x-error-code", "") == file_code
        assert ("x-error-message" in response.headers) == (file_status >= 400)


def test_gated_digests_are_masked(hub: HuggingFaceHub) -> None:
    """A gated repository's listing masks LFS digests, but not git ids, for users without access."""

    def digest(token: str) -> str:
        listing = send(f"{hub.url}/api/models/org/gated/tree/main", token=token).json
        (weights,) = (entry for entry in listing if entry["path"] == "model.bin")
        assert re.fullmatch(r"[0-9a-f]{40}", weights["oid"])
        oid = weights["lfs"]["oid"]
        assert isinstance(oid, str)
        return oid

    assert digest("") == digest("hf_bob") == "*" * 64
    assert "*" not in digest("hf_ann")


def test_error_message_is_one_header_line(hub: HuggingFaceHub) -> None:
    """A revision with a line break in it cannot add headers of its own."""
    response = send(f"{hub.url}/api/models/org/public/revision/a%0D%0AX-Evil:%20b%00%C3%A9")
    assert response.headers["x-error-message"] == "Invalid rev id: a??X-Evil: b??"
    assert "x-evil" not in response.headers
