"""Hub responses with a wrong value in any field raise nothing but SourceError."""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
import responses

from gpustack_delivery.api_types.manifest import Manifest
from gpustack_delivery.api_types.patterns import EVERYTHING, FileSelection
from gpustack_delivery.errors import SourceError
from gpustack_delivery.net.http import Http
from gpustack_delivery.ports import SourceClient
from gpustack_delivery.sources.huggingface import HuggingFace
from gpustack_delivery.sources.modelscope import ModelScope
from tests.unit.api_types.wrong_values import variants

COMMIT = "0" * 40
ANYWHERE = re.compile(".*")
ODD: tuple[object, ...] = (
    None,
    [],
    {},
    "",
    -1,
    1.5,
    10**30,
    True,
    " \ud800",
    "x\n\0",
    [None],
    {"a": []},
    "*" * 64,
)
"""Values of the wrong type; the lone surrogate is valid JSON but not UTF-8."""

FILES: list[Any] = [
    {"type": "file", "path": "a", "size": 3, "oid": "b" * 40},
    {"type": "file", "path": "b", "size": 3, "oid": "b" * 40, "lfs": {"oid": "b" * 64, "size": 3}},
    {"type": "directory", "path": "d"},
]
BLOBS: list[Any] = [
    {"Type": "blob", "Path": "a", "Size": 3, "Sha256": "b" * 64},
    {"Type": "tree", "Path": "d"},
]
OPERATIONS: dict[str, Callable[[SourceClient], object]] = {
    "resolve": lambda hub: hub.resolve("org/model", "branch", None),
    "list": lambda hub: (
        Manifest.of(hub.list_tree("org/model", COMMIT, None, FileSelection())).digest
    ),
    "probe": lambda hub: hub.probe("org/model", COMMIT, None, EVERYTHING),
}


def enveloped(data: object) -> object:
    """Return a ModelScope response."""
    return {"Code": 200, "Data": data}


CASES: list[tuple[type[HuggingFace | ModelScope], str, Any]] = [
    (HuggingFace, "resolve", {"sha": COMMIT}),
    (HuggingFace, "list", FILES),
    (HuggingFace, "probe", FILES),
    (ModelScope, "resolve", enveloped({"Commit": [{"Id": COMMIT}]})),
    (ModelScope, "list", enveloped({"Files": BLOBS})),
    (ModelScope, "probe", enveloped({"Files": BLOBS})),
]


@pytest.mark.parametrize(("kind", "operation", "good"), CASES)
def test_a_wrong_value_anywhere_is_accepted_or_a_hub_fault(
    http: Http, kind: type[HuggingFace | ModelScope], operation: str, good: Any
) -> None:
    hub = kind("https://hub.example", http)
    for body in [*ODD, *(changed for _, changed in variants(good, ODD))]:
        with responses.RequestsMock(assert_all_requests_are_fired=False) as web:
            web.get(ANYWHERE, body=json.dumps(body))
            web.head(ANYWHERE)
            with suppress(SourceError):
                OPERATIONS[operation](hub)
