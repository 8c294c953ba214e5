"""OpenAPI v2, written from v3: for the API server's merged document and for older clients.

Version 2 cannot express all of version 3. As in the API server's conversion of CRDs, what is
dropped only makes a schema more lenient.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from gpustack_delivery.api_types.resources import Json

_V3_PREFIX: Final = "#/components/schemas/"
_V2_PREFIX: Final = "#/definitions/"
_V3_ONLY: Final = frozenset({"default", "nullable", "oneOf", "anyOf", "not"})
_TYPE_KEYWORDS: Final = frozenset(
    {"type", "format", "items", "properties", "additionalProperties", "required"}
)
_JSON: Final = "application/json"


def swagger(documents: Iterable[Mapping[str, Any]]) -> Json:
    """Merge OpenAPI v3 documents into one v2 document; schemas of the same name must be equal."""
    paths: Json = {}
    definitions: Json = {}
    for document in documents:
        paths |= {path: _item(item) for path, item in document["paths"].items()}
        schemas = document["components"]["schemas"]
        definitions |= {name: _schema(schema) for name, schema in schemas.items()}
    return {
        "swagger": "2.0",
        "info": {"title": "gpustack-delivery", "version": "v1"},
        "paths": dict(sorted(paths.items())),
        "definitions": dict(sorted(definitions.items())),
    }


def _schema(schema: Any) -> Any:
    if isinstance(schema, list):
        return [_schema(value) for value in schema]
    if not isinstance(schema, dict):
        return schema
    # Version 3 wraps a reference with sibling keys in `allOf`; version 2 has the bare reference.
    wrapped = schema.get("allOf")
    if isinstance(wrapped, list) and len(wrapped) == 1 and "$ref" in wrapped[0]:
        return _schema(wrapped[0])
    found = {key: value for key, value in schema.items() if key not in _V3_ONLY and key != "allOf"}
    if schema.get("nullable") or schema.get("x-kubernetes-preserve-unknown-fields"):
        # Version 2 would reject null or undeclared fields.
        found = {key: value for key, value in found.items() if key not in _TYPE_KEYWORDS}
    if schema.get("x-kubernetes-int-or-string"):
        found.pop("type", None)
    converted: Json = {}
    for key, value in found.items():
        if key == "$ref":
            converted[key] = value.replace(_V3_PREFIX, _V2_PREFIX)
        elif key == "properties":
            converted[key] = {name: _schema(below) for name, below in value.items()}
        elif key in {"items", "additionalProperties"}:
            converted[key] = _schema(value)
        else:
            converted[key] = value
    return converted


def _item(item: Mapping[str, Any]) -> Json:
    converted: Json = {}
    for method, operation in item.items():
        if method == "parameters":
            converted[method] = [_parameter(one) for one in operation]
        else:
            converted[method] = _operation(operation)
    return converted


def _operation(operation: Mapping[str, Any]) -> Json:
    converted = {key: value for key, value in operation.items() if key != "requestBody"}
    converted["produces"] = [_JSON]
    parameters = [_parameter(one) for one in operation.get("parameters", [])]
    body = operation.get("requestBody")
    if body:
        content = body["content"]
        converted["consumes"] = sorted(content)
        schemas = [_schema(media.get("schema")) for media in content.values()]
        parameters.append({"in": "body", "name": "body", "required": True, "schema": schemas[0]})
    if parameters:
        converted["parameters"] = parameters
    converted["responses"] = {
        code: _response(response) for code, response in operation.get("responses", {}).items()
    }
    return converted


def _parameter(parameter: Mapping[str, Any]) -> Json:
    converted = {key: value for key, value in parameter.items() if key != "schema"}
    converted |= _schema(parameter.get("schema") or {})
    return converted


def _response(response: Mapping[str, Any]) -> Json:
    converted = {"description": response.get("description", "")}
    content = response.get("content") or {}
    if _JSON in content:
        converted["schema"] = _schema(content[_JSON]["schema"])
    return converted
