"""JSON patch, merge patch and strategic merge patch on plain documents."""

import copy
from typing import Any

import pytest

from emulator.contracts import Json
from emulator.errors import ApiError
from emulator.patches.documents import json_patch, merge_patch
from emulator.patches.strategic import strategic_merge_patch

DOCUMENT: Json = {"a": {"b": [1, 2]}, "c": None, "d/e": {"~": 1}}


@pytest.mark.parametrize(
    ("operations", "result"),
    [
        ([{"op": "add", "path": "/a/b/1", "value": 9}], {"a": {"b": [1, 9, 2]}}),
        ([{"op": "add", "path": "/a/b/-", "value": 9}], {"a": {"b": [1, 2, 9]}}),
        ([{"op": "remove", "path": "/a/b/0"}], {"a": {"b": [2]}}),
        ([{"op": "replace", "path": "/a/new", "value": 1}], {"a": {"b": [1, 2], "new": 1}}),
        ([{"op": "test", "path": "/missing", "value": None}], {}),
        ([{"op": "test", "path": "/a", "value": {"b": [1.0, 2]}}], {}),
        ([{"op": "replace", "path": "/d~1e/~0", "value": 2}], {"d/e": {"~": 2}}),
        ([{"op": "copy", "from": "/a/b/0", "path": "/a/b/-"}], {"a": {"b": [1, 2, 1]}}),
        ([{"op": "move", "from": "/a/b", "path": "/c"}], {"a": {}, "c": [1, 2]}),
    ],
)
def test_json_patch_follows_rfc_6902_and_leaves_its_input_unchanged(
    operations: list[Json], result: Json
) -> None:
    before = copy.deepcopy(DOCUMENT)
    assert json_patch(DOCUMENT, operations) == DOCUMENT | result
    assert before == DOCUMENT


@pytest.mark.parametrize(
    "operation",
    [
        {"op": "test", "path": "/a/b/0", "value": True},
        {"op": "remove", "path": "/a/missing"},
        {"op": "add", "path": "/x/y", "value": 1},
        {"op": "add", "path": "/a/b/7", "value": 1},
        {"op": "replace", "path": "/a/b/-", "value": 1},
        {"op": "remove", "path": ""},
        {"op": "replace", "path": "", "value": []},
        {"op": "add", "path": "/a"},
        {"op": "move", "from": "/nowhere", "path": "/a"},
        {"op": "explode", "path": "/a"},
        {"op": "move", "from": 1, "path": "/a"},
        {"op": "test", "path": "/missing", "value": 1},
        {"op": "test", "path": "/x/y", "value": None},
        {"op": "replace", "path": "/c/y", "value": 1},
        {"op": "replace", "path": "a", "value": 1},
        {"op": ["add"], "path": "/a", "value": 1},
        {"op": "remove", "path": 1},
        {"path": "/a"},
        "nonsense",
    ],
)
def test_an_inapplicable_json_patch_gets_the_real_servers_generic_422(operation: Any) -> None:
    with pytest.raises(ApiError) as caught:
        json_patch(DOCUMENT, [operation])
    assert caught.value.code == 422
    assert caught.value.reason == "Invalid"
    assert caught.value.status["details"] == {}


POD: Json = {
    "spec": {
        "containers": [
            {"name": "a", "image": "1", "ports": [{"containerPort": 1}]},
            {"name": "b", "image": "1"},
        ],
        "tolerations": [{"key": "x"}],
        "volumes": [{"name": "v", "hostPath": {"path": "/"}}],
    },
    "metadata": {"finalizers": ["f/1"]},
}


def test_strategic_merge_of_other_values() -> None:
    """Unkeyed lists are replaced, finalizers merge, and $retainKeys drops other keys."""
    patch = {
        "metadata": {"finalizers": ["f/2"], "$deleteFromPrimitiveList/finalizers": ["f/1"]},
        "spec": {
            "tolerations": [{"key": "y"}],
            "volumes": [{"name": "v", "$retainKeys": ["name", "emptyDir"], "emptyDir": {}}],
        },
    }
    patched = strategic_merge_patch(POD, patch)
    assert patched["metadata"]["finalizers"] == ["f/2"]
    assert patched["spec"]["tolerations"] == [{"key": "y"}]
    assert patched["spec"]["volumes"] == [{"name": "v", "emptyDir": {}}]


def test_strategic_merge_refuses_a_missing_merge_key_or_an_unknown_directive() -> None:
    with pytest.raises(ApiError, match="does not contain declared merge key: name"):
        strategic_merge_patch(POD, {"spec": {"containers": [{"image": "2"}]}})
    with pytest.raises(ApiError, match="Unknown patch type found: explode"):
        strategic_merge_patch(POD, {"spec": {"$patch": "explode"}})


def test_the_error_for_a_patch_of_the_wrong_json_type_names_that_type() -> None:
    with pytest.raises(ApiError, match="cannot unmarshal object into Go value of type"):
        json_patch({}, {"op": "add"})
    with pytest.raises(ApiError, match="cannot unmarshal array into Go value of type map"):
        merge_patch({}, [])
