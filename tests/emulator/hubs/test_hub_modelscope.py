"""The ModelScope hub's access rules and git refs."""

import base64
import os
import subprocess
from collections.abc import Iterator

import pytest

from emulator.clock import ManualClock
from emulator.hubs import ModelScopeHub
from emulator.hubs.git_refs import ADVERTISEMENT
from tests.emulator.hubs.conftest import HttpResponse, send

FILES = {
    "config.json": b"{}",
    "model.safetensors": b"weights" * 100,
    "sub/a b+c#d.txt": b"stray",
    "sub/deep/b.bin": b"",
}


@pytest.fixture
def hub(clock: ManualClock) -> Iterator[ModelScopeHub]:
    """Serve one public and one private repository, which ann may read."""
    with ModelScopeHub(clock=clock) as started:
        started.add_token("ms_ann", "ann")
        started.add_token("ms_bob", "bob")
        started.add_repository("org/model", FILES)
        started.add_repository("org/private", FILES, private=True, readers=["ann"])
        yield started


def api(
    hub: ModelScopeHub, rest: str, name: str = "org/model", *, token: str = "", **headers: str
) -> HttpResponse:
    """GET a path below a model's API URL."""
    return send(f"{hub.url}/api/v1/models/{name}/{rest}", token=token, **headers)


def test_a_private_repository_needs_a_readers_token(hub: ModelScopeHub) -> None:
    """A private repository answers 401 without a valid token and 404 to other users."""
    queries = ("commits?Ref=master", "repo/files?Revision=master", "repo?FilePath=config.json")
    for query in queries:
        seen = {
            token: (response.status, response.json["Code"] if response.status != 200 else 200)
            for token in ("", "ms_bob", "ms_forged", "ms_ann")
            for response in [api(hub, query, "org/private", token=token)]
        }
        assert seen == {
            "": (401, 10010200001),
            "ms_bob": (404, 10010205001),
            "ms_forged": (401, 10010200001),
            "ms_ann": (200, 200),
        }
        assert api(hub, query, "org/none").json["Code"] == 10010205001


def basic(token: str) -> str:
    """Return the credential that git sends for a token."""
    return f"Basic {base64.b64encode(f'oauth2:{token}'.encode()).decode()}"


def test_refs_need_the_same_permissions(hub: ModelScopeHub) -> None:
    """Listing a private repository's git refs needs a reader's token as the Basic password."""
    url = f"{hub.url}/org/private.git/info/refs?service=git-upload-pack"
    assert send(url).status == 401
    assert send(url).headers["www-authenticate"].startswith("Basic ")
    assert send(url, Authorization=basic("ms_bob")).status == 404
    assert send(url, Authorization="Basic %%%").status == 401
    response = send(url, Authorization=basic("ms_ann"))
    assert response.status == 200
    assert response.headers["content-type"] == ADVERTISEMENT
    dumb = send(f"{hub.url}/org/model.git/info/refs")
    assert dumb.status == 403


@pytest.mark.needs("git")
def test_git_reads_the_refs(hub: ModelScopeHub) -> None:
    """The real `git ls-remote` lists a private repository's HEAD, branch and tag."""
    repository = hub.find_repository("org/private")
    assert repository is not None
    commit = repository.refs()["refs/heads/master"].commit
    repository.tag("v1", commit)
    url = f"{hub.url}/org/private.git".replace("://", "://oauth2:ms_ann@")
    output = subprocess.run(  # noqa: S603 - the URL is the test's own
        ["git", "ls-remote", "--symref", url],  # noqa: S607 - whichever git the machine has
        check=True,
        capture_output=True,
        text=True,
        timeout=30,
        env={"PATH": os.environ["PATH"], "GIT_TERMINAL_PROMPT": "0", "GIT_CONFIG_NOSYSTEM": "1"},
    ).stdout
    assert output.splitlines() == [
        "ref: refs/heads/master\tHEAD",
        f"{commit}\tHEAD",
        f"{commit}\trefs/heads/master",
        f"{repository.refs()['refs/tags/v1'].tag_object}\trefs/tags/v1",
        f"{commit}\trefs/tags/v1^{{}}",
    ]
