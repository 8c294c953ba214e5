"""Derives the public API's OpenAPI v3 documents from the API server's document for the CRDs.

The CRDs are the only source of the schemas: a `v1` document is the stored version's document,
renamed and reduced to the kinds and verbs that are served here. Settings and `progress` have no
CRD, so their schemas are defined in this module. Settings reuse the paths of a stored kind.
"""

import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from gpustack_delivery.api_types.resources import GROUP, STORED_VERSION, Json, Resource
from gpustack_delivery.decisions.artifacts.progress import KIND as PROGRESS_KIND
from gpustack_delivery.worker.public_api.request_info import (
    PROGRESS,
    SERVED,
    SETTINGS,
    VERSION,
    PublicResource,
)

_REFERENCE: Final = "#/components/schemas/"
_META: Final = "io.k8s.apimachinery.pkg.apis.meta.v1."
_GVK: Final = "x-kubernetes-group-version-kind"
_ACTION: Final = "x-kubernetes-action"
_VERBS: Final = {"post": "create", "put": "update"}
_JSON: Final = "application/json"
_BODIES: Final = frozenset(
    {
        _JSON,
        "application/yaml",
        "application/merge-patch+json",
        "application/json-patch+json",
        "application/apply-patch+yaml",
    }
)
_SETTING_BODIES: Final = _BODIES - {"application/json-patch+json"}
# The namespaced kind whose paths Settings reuse.
_SETTINGS_TEMPLATE: Final = next(
    one for one in SERVED[GROUP] if one.resource.plural == "modelartifacts"
)


def documents(stored: Mapping[str, Any]) -> dict[str, Json]:
    """Return the public API's OpenAPI v3 documents, by their path below `/openapi/v3`.

    Args:
        stored: the API server's document of the stored version.
    """
    return {
        f"apis/{GROUP}/{VERSION}": _document(stored, SERVED[GROUP], _BODIES),
        f"apis/{SETTINGS.group}/{VERSION}": _document(
            stored, SERVED[SETTINGS.group], _SETTING_BODIES
        ),
    }


def _document(
    stored: Mapping[str, Any], kinds: tuple[PublicResource, ...], bodies: frozenset[str]
) -> Json:
    schemas: Json = dict((stored.get("components") or {}).get("schemas") or {})
    paths: Json = {}
    for served in kinds:
        if served.resource == SETTINGS:
            before = _SETTINGS_TEMPLATE.resource
        else:
            before = served.resource
        rename = _renaming(before, served.resource)
        for path, item in (stored.get("paths") or {}).items():
            kept = _path_item(path, item, before, served, bodies)
            if kept:
                paths[_public_path(path, before, served.resource)] = rename(kept)
        if before == served.resource:
            found = (_schema_name(before, STORED_VERSION, suffix) for suffix in ("", "List"))
            for name in found:
                if name in schemas:
                    schemas[rename(name)] = rename(schemas[name])
    if kinds == SERVED[GROUP]:
        paths |= _progress_path(paths)
    schemas |= own_schemas()
    return {
        "openapi": "3.0.0",
        "info": {"title": "gpustack-delivery", "version": VERSION},
        "paths": dict(sorted(paths.items())),
        "components": {"schemas": dict(sorted(_referenced_schemas(paths, schemas).items()))},
    }


def _referenced_schemas(root: Any, schemas: Mapping[str, Any]) -> Json:
    """Return the OpenAPI schemas that `root` refers to, directly or through other schemas."""
    found: Json = {}
    pending = list(_references(root))
    while pending:
        name = pending.pop()
        if name in schemas and name not in found:
            found[name] = schemas[name]
            pending.extend(_references(schemas[name]))
    return found


def _references(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        reference = value.get("$ref")
        if isinstance(reference, str):
            yield reference.removeprefix(_REFERENCE)
        for child in value.values():
            yield from _references(child)
    elif isinstance(value, list):
        for child in value:
            yield from _references(child)


def _path_item(
    path: str,
    item: Mapping[str, Any],
    before: Resource,
    served: PublicResource,
    bodies: frozenset[str],
) -> Json:
    """Return a CRD's OpenAPI path item with only the operations that the public API serves.

    The result is empty if the path does not belong to `before`, the CRD's stored resource.
    """
    kept: Json = {}
    if path in _paths_of(before):
        for method, operation in item.items():
            if not isinstance(operation, dict):
                continue
            action = operation.get(_ACTION, "")
            if _VERBS.get(action, action) in served.verbs:
                kept[method] = _with_supported_media(operation, bodies)
    if kept and "parameters" in item:
        kept["parameters"] = item["parameters"]
    return kept


def _with_supported_media(operation: Json, bodies: frozenset[str]) -> Json:
    """Return an operation with only the media types that this server supports."""
    result = copy.deepcopy(operation)
    body = result.get("requestBody")
    if body:
        body["content"] = {media: at for media, at in body["content"].items() if media in bodies}
    for response in result.get("responses", {}).values():
        content = response.get("content")
        if content:
            response["content"] = {media: at for media, at in content.items() if media == _JSON}
    return result


def _paths_of(resource: Resource) -> frozenset[str]:
    root = f"/apis/{GROUP}/{STORED_VERSION}"
    within = root
    if resource.namespaced:
        within += "/namespaces/{namespace}"
    plural = resource.plural
    return frozenset({f"{root}/{plural}", f"{within}/{plural}", f"{within}/{plural}/{{name}}"})


def _public_path(path: str, before: Resource, after: Resource) -> str:
    head, _, tail = path.removeprefix(f"/apis/{GROUP}/{STORED_VERSION}").partition(before.plural)
    return f"/apis/{after.group}/{VERSION}{head}{after.plural}{tail}"


def _schema_name(resource: Resource, version: str, suffix: str = "") -> str:
    group = ".".join(reversed(resource.group.split(".")))
    return f"{group}.{version}.{resource.kind}{suffix}"


def _renaming(before: Resource, after: Resource) -> Callable[[Any], Any]:
    """Return a function that rewrites a CRD's OpenAPI data to a public group, version and kind."""
    names = {
        _schema_name(before, STORED_VERSION, suffix): _schema_name(after, VERSION, suffix)
        for suffix in ("", "List")
    }

    def rename(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: rename_field(key, child) for key, child in value.items()}
        if isinstance(value, list):
            return [rename(child) for child in value]
        if isinstance(value, str):
            name = value.removeprefix(_REFERENCE)
            if name in names:
                return value.replace(name, names[name])
            return value.replace(before.kind, after.kind)
        return value

    def rename_field(key: str, value: Any) -> Any:
        if key == _GVK:
            return rename_kind(value)
        return rename(value)

    def rename_kind(value: Any) -> Any:
        if isinstance(value, list):
            return [rename_kind(child) for child in value]
        kind = str(value.get("kind", "")).replace(before.kind, after.kind)
        return {"group": after.group, "version": VERSION, "kind": kind}

    return rename


def _progress_path(paths: Mapping[str, Any]) -> Json:
    """Return the OpenAPI path of a ModelArtifact's `progress` subresource."""
    artifact = f"/apis/{GROUP}/{VERSION}/namespaces/{{namespace}}/modelartifacts/{{name}}"
    if artifact not in paths:
        return {}
    kind = Resource(GROUP, VERSION, PROGRESS, PROGRESS_KIND)
    content = {_JSON: {"schema": {"$ref": _REFERENCE + _schema_name(kind, VERSION)}}}
    operation = {
        "description": "read an artifact's delivery progress",
        "operationId": f"read{PROGRESS_KIND}",
        "responses": {"200": {"description": "OK", "content": content}},
        _ACTION: "get",
        _GVK: {"group": GROUP, "version": VERSION, "kind": PROGRESS_KIND},
    }
    item = {"get": operation, "parameters": paths[artifact].get("parameters", [])}
    return {f"{artifact}/{PROGRESS}": item}


def _text(description: str) -> Json:
    return {"type": "string", "description": description}


def _number(description: str) -> Json:
    return {"type": "integer", "format": "int64", "description": description}


def _object(resource: Resource, description: str, properties: Json) -> Json:
    standard: Json = {
        "apiVersion": _text("The version of the schema that the object is written in."),
        "kind": _text("The kind of the object, in CamelCase."),
        "metadata": {"allOf": [{"$ref": f"{_REFERENCE}{_META}ObjectMeta"}]},
    }
    identity = {"group": resource.group, "version": VERSION, "kind": resource.kind}
    return {
        "type": "object",
        "description": description,
        "properties": standard | properties,
        _GVK: [identity],
    }


def own_schemas() -> Json:
    """Return the schemas of the kinds that have no CRD."""
    setting = _object(
        SETTINGS,
        "Setting is one of the operator's Settings; all of them always exist.",
        {
            "spec": {
                "type": "object",
                "description": "The stored value.",
                "properties": {
                    "value": _text("Patch it to null to return to the seed or the default.")
                },
            },
            "status": {
                "type": "object",
                "description": "The effective value.",
                "properties": {
                    "value": _text("The stored value, or else the seed or the default."),
                    "description": _text("What the Setting does, and which values it takes."),
                    "message": _text(
                        "Shown as PROBLEM: a bad value in the Secret, one that has vanished from "
                        "it, or a misspelled seed."
                    ),
                },
            },
        },
    )
    name = _schema_name(SETTINGS, VERSION)
    listed = {
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {"allOf": [{"$ref": f"{_REFERENCE}{_META}ListMeta"}]},
            "items": {"type": "array", "items": {"$ref": _REFERENCE + name}},
        },
        _GVK: [{"group": SETTINGS.group, "version": VERSION, "kind": f"{SETTINGS.kind}List"}],
    }
    progress = Resource(GROUP, VERSION, PROGRESS, PROGRESS_KIND)
    return {
        name: setting,
        f"{name}List": listed,
        _schema_name(progress, VERSION): _object(
            progress,
            f"{PROGRESS_KIND} counts an artifact's delivery over nodes, at each request.",
            _PROGRESS_PROPERTIES,
        ),
    }


_PROGRESS_PROPERTIES: Final[Json] = {
    "timestamp": _text("When it was counted."),
    "manifestDigest": _text("The digest that is counted; empty when there is none."),
    "sizeBytes": _number("The size of the whole content, 0 while unknown."),
    "ready": _number("Nodes on which the model is ready."),
    "downloading": _number("Nodes that are downloading the model."),
    "failed": _number("Nodes whose last attempt failed."),
    "downloadingBytes": _number("What the downloading nodes have received together."),
    "downloadingPercent": _number("Their mean progress; absent when none downloads."),
    "live": _number("How many of them reported live progress."),
    "failureReasons": {
        "type": "array",
        "description": "How many nodes failed for each reason.",
        "items": {
            "type": "object",
            "properties": {"reason": _text("The reason."), "count": _number("The nodes.")},
        },
    },
    "reason": _text("Why there is nothing to count; absent when there is."),
}
