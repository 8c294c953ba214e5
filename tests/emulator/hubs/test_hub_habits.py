"""The emulated hubs reproduce the HTTP quirks of the real ones."""

import gzip
from pathlib import Path

import huggingface_hub
import pytest

from emulator.hubs import HuggingFaceHub, HuggingFaceQuirks, ModelScopeHub, ModelScopeQuirks
from tests.emulator.hubs.conftest import send

DATA = b"0123456789" * 200
FILES = {"model.bin": DATA, "config.json": DATA}


def test_a_redirect_is_signed_for_the_range_that_was_asked(hub: HuggingFaceHub) -> None:
    """A signed URL serves only the range it was requested with, or any range if there was none."""
    hub.add_repository("org/model", FILES)
    url = f"{hub.url}/org/model/resolve/main/model.bin"
    bound = send(url, Range="bytes=0-9").headers["location"]
    free = send(url).headers["location"]
    assert send(bound, Range="bytes=0-9").status == 206
    assert send(bound, Range="bytes=10-19").status == send(bound).status == 403
    assert send(free, Range="bytes=10-19").status == 206


@pytest.mark.parametrize(
    ("path", "quirks", "span"),
    [
        ("model.bin", ModelScopeQuirks(), "bytes 3-5/2000"),
        ("config.json", ModelScopeQuirks(), "bytes 3-5/2000"),
        ("model.bin", ModelScopeQuirks(redirects=False, ignores_ranges=True), None),
    ],
)
def test_model_scope_sends_a_range_with_200(
    path: str, quirks: ModelScopeQuirks, span: str | None
) -> None:
    """A range request gets status 200; only Content-Range shows that the body is partial."""
    with ModelScopeHub(quirks=quirks) as hub:
        hub.add_repository("org/model", FILES)
        url = f"{hub.url}/api/v1/models/org/model/repo?Revision=master&FilePath={path}"
        response = send(send(url, "HEAD").headers.get("location", url), Range="bytes=3-5")
    assert response.status == 200
    assert response.headers.get("content-range") == span
    assert response.body == (b"345" if span else DATA)


def test_a_git_blob_is_served_through_the_resolve_cache(tmp_path: Path) -> None:
    """A request for a small file is redirected to a relative URL, which `huggingface_hub` follows.

    That URL ignores the Range header if the client accepts gzip.
    """
    with HuggingFaceHub(quirks=HuggingFaceQuirks(resolve_cache=True, compresses=True)) as hub:
        hub.add_repository("org/model", FILES)
        moved = send(f"{hub.url}/org/model/resolve/main/config.json")
        assert moved.status == 307
        url = hub.url + moved.headers["location"]
        assert send(url, Range="bytes=3-5").body == b"345"
        assert gzip.decompress(send(url, Range="bytes=3-5", Accept_Encoding="gzip").body) == DATA
        path = huggingface_hub.hf_hub_download(
            "org/model", "config.json", endpoint=hub.url, cache_dir=tmp_path, token=False
        )
        huggingface_hub.close_session()
    assert Path(path).read_bytes() == DATA
