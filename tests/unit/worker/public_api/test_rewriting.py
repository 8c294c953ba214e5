"""Tests the conversion of objects and patches between the public v1 and the stored v1alpha1."""

import json
from typing import Any

import pytest

from gpustack_delivery.worker.public_api.rewriting import (
    APPLY_PATCH,
    JSON_PATCH,
    PUBLIC,
    STORED,
    decode_body,
    delete_options,
    published,
    stored_object,
    stored_patch,
)
from gpustack_delivery.worker.public_api.statuses import StatusError

MERGE = "application/merge-patch+json"


def managed(version: str) -> dict[str, Any]:
    """Return metadata with two managedFields entries: one of this apiVersion, one of apps/v1."""
    return {"managedFields": [{"apiVersion": version}, {"apiVersion": "apps/v1"}]}


def encoded(body: Any) -> bytes:
    """Encode a body as JSON bytes."""
    return json.dumps(body).encode()


def test_objects_lists_and_rows_are_converted_to_the_public_version() -> None:
    item = {"apiVersion": STORED, "metadata": managed(STORED), "spec": {"apiVersion": STORED}}
    seen = {"apiVersion": PUBLIC, "metadata": managed(PUBLIC), "spec": {"apiVersion": STORED}}
    assert published(item) == seen
    assert published({"apiVersion": STORED, "items": [item]})["items"] == [seen]
    assert published({"kind": "Table", "rows": [{"object": item}]})["rows"] == [{"object": seen}]
    status = {"apiVersion": "v1", "kind": "Status", "metadata": {}}
    assert published(status) == status


def test_objects_must_have_the_public_version() -> None:
    body = {"apiVersion": PUBLIC, "metadata": managed(PUBLIC)}
    stored = {"apiVersion": STORED, "metadata": managed(STORED)}
    assert stored_object(encoded(body), "application/json; charset=utf-8") == stored
    assert stored_object(f"apiVersion: {PUBLIC}".encode(), "application/yaml") == {
        "apiVersion": STORED
    }
    for raw, media, code in (
        (encoded({"apiVersion": STORED}), "application/json", 400),
        (encoded([]), "application/json", 400),
        (b"a: [&x 1, *x]", "application/yaml", 400),
        (b"\xff\x00", "application/json", 400),
        (encoded(body), "application/vnd.kubernetes.protobuf", 415),
    ):
        with pytest.raises(StatusError) as refused:
            stored_object(raw, media)
        assert refused.value.code == code, raw


@pytest.mark.parametrize(
    ("step", "expected"),
    [
        ({"path": "/apiVersion", "value": PUBLIC}, {"path": "/apiVersion", "value": STORED}),
        ({"path": "/spec/x", "value": PUBLIC}, {"path": "/spec/x", "value": PUBLIC}),
        (
            {"path": "", "value": {"apiVersion": PUBLIC}},
            {"path": "", "value": {"apiVersion": STORED}},
        ),
        (
            {"path": "/metadata", "value": managed(PUBLIC)},
            {"path": "/metadata", "value": managed(STORED)},
        ),
        (
            {"path": "/metadata/managedFields", "value": managed(PUBLIC)["managedFields"]},
            {"path": "/metadata/managedFields", "value": managed(STORED)["managedFields"]},
        ),
        (
            {"path": "/metadata/managedFields/0/apiVersion", "value": PUBLIC},
            {"path": "/metadata/managedFields/0/apiVersion", "value": STORED},
        ),
        ({"path": "/metadata/managedFields/0"}, {"path": "/metadata/managedFields/0"}),
    ],
)
def test_json_patches_are_converted(step: Any, expected: Any) -> None:
    op = {"op": "test"}
    assert stored_patch(encoded([op | step]), JSON_PATCH) == [op | expected]


def test_merge_and_apply_patches_are_converted_and_strategic_ones_rejected() -> None:
    assert stored_patch(encoded({"spec": None}), MERGE) == {"spec": None}
    assert stored_patch(encoded({"apiVersion": PUBLIC}), MERGE) == {"apiVersion": STORED}
    assert stored_patch(encoded({"apiVersion": PUBLIC}), APPLY_PATCH) == {"apiVersion": STORED}
    for raw, media, code in (
        (encoded({}), APPLY_PATCH, 400),
        (encoded({}), JSON_PATCH, 400),
        (encoded([{"op": "remove", "path": None}]), JSON_PATCH, 400),
        (encoded([]), MERGE, 400),
        (encoded({}), "application/strategic-merge-patch+json", 415),
    ):
        with pytest.raises(StatusError) as refused:
            stored_patch(raw, media)
        assert refused.value.code == code, media


def test_delete_options_are_converted_to_core_v1() -> None:
    """DeleteOptions get the apiVersion v1; a JSON array or a protobuf body is rejected."""
    options = {"apiVersion": PUBLIC, "kind": "DeleteOptions", "preconditions": {"uid": "u"}}
    assert json.loads(delete_options(encoded(options), "application/json")) == options | {
        "apiVersion": "v1"
    }
    assert delete_options(b"", "") == b""
    for body, media, code in (
        (b"[]", "application/json", 400),
        (b"k8s\x00", "application/vnd.kubernetes.protobuf", 415),
    ):
        with pytest.raises(StatusError) as refused:
            delete_options(body, media)
        assert refused.value.code == code


@pytest.mark.parametrize(
    "raw",
    [
        pytest.param(b"[" * 100_000, id="deep nesting"),
        b"a: 2026-13-45",
        b"a: !!bool x",
        b"a: !!timestamp x",
        b"null: 1",
        rb'a: "\ud800"',
    ],
)
def test_a_body_that_cannot_become_json_is_a_bad_request(raw: bytes) -> None:
    with pytest.raises(StatusError) as raised:
        decode_body(raw)
    assert raised.value.code == 400
