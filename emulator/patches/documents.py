"""JSON patch and JSON merge patch on plain documents, with the refusals of a Kubernetes API server.

Pure: the document that comes in is never changed. Two leniencies of the real server are kept
because clients lean on them: `replace` of a missing member adds it, and `test` of a missing member
against null holds.
"""

import copy
from functools import reduce
from typing import Any

from jsonpatch import JsonPatchException, apply_patch
from jsonpointer import JsonPointer, JsonPointerException

from emulator.contracts import Json
from emulator.errors import ApiError, bad_request, failure

_GO_TYPES = {
    dict: "object",
    list: "array",
    str: "string",
    bool: "bool",
    int: "number",
    float: "number",
}


def rejected() -> ApiError:
    """Return the real server's generic 422 for a JSON patch that cannot be applied."""
    message = "the server rejected our request due to an error in our request"
    return failure(422, "Invalid", message, {})


def json_patch(document: Json, operations: Any) -> Json:
    """Return `document` after the operations of an RFC 6902 patch. Raises ApiError 400 or 422."""
    if operations is None:
        return copy.deepcopy(document)
    if not isinstance(operations, list):
        raise _undecodable(operations, "[]handlers.jsonPatchOp")
    if not all(isinstance(one, dict) and isinstance(one.get("path"), str) for one in operations):
        raise rejected()
    try:
        patched = reduce(_operate, operations, copy.deepcopy(document))
    except JsonPatchException, JsonPointerException:
        raise rejected() from None
    if not isinstance(patched, dict):
        raise rejected()
    return patched


def merge_patch(document: Json, patch: Any) -> Json:
    """Return `document` after an RFC 7386 merge patch. Raises ApiError 400 when it is no object."""
    if not isinstance(patch, dict):
        raise _undecodable(patch, "map[string]interface {}")
    merged: Json = _merge(document, patch)
    return merged


def _undecodable(patch: Any, wanted: str) -> ApiError:
    found = _GO_TYPES.get(type(patch), "null")
    message = f"json: cannot unmarshal {found} into Go value of type {wanted}"
    return bad_request(f"error decoding patch: {message}")


def _merge(target: Any, patch: Any) -> Any:
    if not isinstance(patch, dict):
        return copy.deepcopy(patch)
    merged = dict(target) if isinstance(target, dict) else {}
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = _merge(merged.get(key), value)
    return merged


def _operate(document: Any, operation: Json) -> Any:
    """Apply one operation in place, with the real server's leniencies; return the document."""
    kind = operation.get("op")
    if kind in ("replace", "test"):
        parent, name = JsonPointer(operation["path"]).to_last(document)
        if isinstance(parent, dict) and name is not None and name not in parent:
            if kind == "replace":
                operation = operation | {"op": "add"}
            elif operation.get("value") is None:
                return document
    return apply_patch(document, [operation], in_place=True)
