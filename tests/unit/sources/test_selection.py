"""Limits and checks hold for the files that patterns select, not for those beside them."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import responses
from hypothesis import given, settings
from hypothesis import strategies as st

from gpustack_delivery.api_types.patterns import FileSelection, Patterns
from gpustack_delivery.decisions.artifacts.needed_files import describe_patterns
from gpustack_delivery.errors import SourceError
from gpustack_delivery.net.http import BODY_LIMIT_BYTES, Http
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.sources.buckets.client import Buckets
from gpustack_delivery.sources.folders import read_folder
from gpustack_delivery.sources.huggingface import HuggingFace
from gpustack_delivery.sources.modelscope import PAGE_ENTRIES, ModelScope
from gpustack_delivery.sources.oci import Registries

COMMIT = "c" * 40
HEX = "ab" * 32
REPOSITORY = "hub.example/model"
MODELS = f"https://hub.example/api/models/{REPOSITORY}"
LISTING = f"https://hub.example/api/v1/models/{REPOSITORY}/repo/files"
MANY = [f"data/{number}" for number in range(6)]
Web = responses.RequestsMock


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gpustack_delivery.api_types.patterns.MAX_FILES", 5)
    monkeypatch.setattr("gpustack_delivery.api_types.patterns.MAX_WALKED", 20)
    monkeypatch.setattr("gpustack_delivery.api_types.patterns._NAMES_PER_LEVEL", 2)


def hugging_face(http: Http, web: Web, good: list[str], bad: list[str]) -> SourceClient:
    tree = [{"type": "file", "path": path, "size": 1, "oid": COMMIT} for path in good]
    web.get(f"{MODELS}/tree/{COMMIT}", json=tree + [{"type": "link", "path": p} for p in bad])
    return HuggingFace("https://hub.example", http)


def blobs(paths: list[str], digest: str = HEX) -> list[dict[str, Any]]:
    return [{"Type": "blob", "Path": path, "Size": 1, "Sha256": digest} for path in paths]


def model_scope(http: Http, web: Web, good: list[str], bad: list[str]) -> SourceClient:
    web.get(LISTING, json={"Code": 200, "Data": {"Files": blobs(good) + blobs(bad, "")}})
    return ModelScope("https://hub.example", http)


def bucket(http: Http, web: Web, good: list[str], bad: list[str]) -> SourceClient:
    lines = [f"{HEX}  {path}\n" for path in good + bad] + [f"{0:064}  {path}\n" for path in bad]
    web.get("https://hub.example/model/SHA256SUMS", body="".join(lines))
    items = "".join(f"<Contents><Key>{key}</Key><Size>1</Size></Contents>" for key in good)
    web.get("https://hub.example/model/", body=f"<ListBucketResult>{items}</ListBucketResult>")
    return Buckets("https://hub.example", http)


def registry(http: Http, web: Web, good: list[str], bad: list[str], **notes: str) -> SourceClient:
    layers = [
        {
            "mediaType": "x.raw" if path in good else "x.tar",
            "size": 1,
            "digest": f"sha256:{HEX}",
            "annotations": {"org.cncf.model.filepath": path, **(notes if path in bad else {})},
        }
        for path in good + bad
    ]
    web.get(f"https://hub.example/v2/model/manifests/{COMMIT}", json={"layers": layers})
    return Registries("https://hub.example", http)


def listed(hub: SourceClient, patterns: Patterns) -> list[str]:
    return [e.path for e in hub.list_tree(REPOSITORY, COMMIT, None, FileSelection(patterns))]


@pytest.mark.parametrize("source", [hugging_face, model_scope, bucket, registry])
@pytest.mark.parametrize(
    ("good", "bad", "why"), [(MANY, [], "over 5 files"), ([], ["data/odd"], "data/odd")]
)
def test_only_selected_files_can_fail_a_listing(
    http: Http,
    web: Web,
    source: Callable[..., SourceClient],
    good: list[str],
    bad: list[str],
    why: str,
) -> None:
    hub = source(http, web, ["w.gguf", *good], bad)
    assert listed(hub, Patterns(allow=("*.gguf",))) == ["w.gguf"]
    assert listed(hub, Patterns(ignore=("data/",))) == ["w.gguf"]
    with pytest.raises(SourceError, match=why):
        listed(hub, Patterns())


@pytest.mark.parametrize("source", [hugging_face, model_scope, bucket])
def test_an_endless_listing_fails_whatever_the_patterns(
    http: Http, web: Web, source: Callable[..., SourceClient]
) -> None:
    hub = source(http, web, [str(number) for number in range(21)], [])
    with pytest.raises(SourceError, match="over 20 files and folders, selected or not"):
        listed(hub, Patterns(allow=("0",)))


def test_a_revision_that_names_too_many_files_resolves(http: Http, web: Web) -> None:
    web.get(f"{MODELS}/revision/main", body=bytes(BODY_LIMIT_BYTES + 1))
    web.get(f"{MODELS}/revision/main", body=json.dumps({"sha": COMMIT}))
    assert HuggingFace("https://hub.example", http).resolve(REPOSITORY, "main", None) == COMMIT
    assert str(web.calls[-1].request.url).endswith("?expand=sha")


def test_a_folder_that_model_scope_cannot_list_is_not_opened(http: Http, web: Web) -> None:
    """A folder that exceeds ModelScope's listing limit does no harm if the patterns ignore it."""
    full = blobs([f"data/{number}" for number in range(PAGE_ENTRIES)])
    for files in (full, [*blobs(["w.gguf"]), {"Type": "tree", "Path": "data"}]):
        web.get(LISTING, json={"Code": 200, "Data": {"Files": files}})
    assert listed(ModelScope("https://hub.example", http), Patterns(ignore=("data/",))) == [
        "w.gguf"
    ]


def test_a_packed_folder_that_may_hold_selected_files_is_not_skipped(http: Http, web: Web) -> None:
    hub = registry(http, web, ["w.gguf"], ["vae"], **{"io.deis.oras.content.unpack": "true"})
    for patterns in (Patterns(ignore=("vae",)), Patterns(ignore=("vae/",)), Patterns(("w.*",))):
        assert listed(hub, patterns) == ["w.gguf"]
    with pytest.raises(SourceError, match="is an archive"):
        listed(hub, Patterns(allow=("*.gguf",)))


def test_an_ignored_folder_on_disk_may_hold_anything(tmp_path: Path) -> None:
    (tmp_path / "w.gguf").write_bytes(b"w")
    (tmp_path / "data").mkdir()
    (tmp_path / "data/.gitattributes").write_text("<!DOCTYPE html><html>")
    (tmp_path / "data/closed").mkdir(mode=0)
    assert [entry.path for entry in read_folder(tmp_path, Patterns(ignore=("data/",)))] == [
        "w.gguf"
    ]


def test_a_selection_remembers_the_unselected_paths_that_warnings_need() -> None:
    patterns = Patterns(("*.safetensors",), ("*.png",))
    taken = FileSelection(patterns)
    for path in (*MANY, "data/z.png", "model.safetensors", "tokenizer.json"):
        taken.takes(path)
    assert len(taken.paths) == 5
    assert describe_patterns(patterns, taken.paths).startswith(
        'the patterns keep weights but leave out "tokenizer.json"'
    )


PATTERNS = st.lists(st.text("ab/*?[]", min_size=1, max_size=4), max_size=2).map(tuple)
NAMES = st.lists(st.sampled_from(["a", "b", "ab"]), min_size=1, max_size=2).map("/".join)


@settings(derandomize=True, deadline=None)
@given(PATTERNS, PATTERNS, NAMES, NAMES)
def test_no_folder_with_a_selected_file_is_passed_over(
    allow: tuple[str, ...], ignore: tuple[str, ...], folder: str, rest: str
) -> None:
    patterns = Patterns(allow, ignore)
    assert patterns.may_keep_below(folder) or not patterns.keeps(f"{folder}/{rest}")
