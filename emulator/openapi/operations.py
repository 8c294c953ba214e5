"""Generates the OpenAPI paths of a resource, with the parameters that clients look for.

kubectl decides from these whether it may leave field validation and dry runs to the server.
"""

from emulator.contracts import Json, Resource
from emulator.openapi.schemas import META, reference, schema_name

_JSON = "application/json"
_YAML = "application/yaml"
_PATCHES = (
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
)
_STRATEGIC = "application/strategic-merge-patch+json"


def _parameter(name: str, kind: str, description: str, place: str = "query") -> Json:
    parameter: Json = {"name": name, "in": place, "description": description}
    if place == "path":
        parameter["required"] = True
    return parameter | {"schema": {"type": kind, "uniqueItems": True}}


_WRITE = [
    _parameter(
        "dryRun", "string", "With All the request goes through every stage but is not stored."
    ),
    _parameter("fieldManager", "string", "The name under which written fields are owned."),
    _parameter(
        "fieldValidation", "string", "What unknown and duplicate fields do: Ignore, Warn or Strict."
    ),
]
_FORCE = _parameter("force", "boolean", "An apply takes over fields that other managers own.")
_READ = [
    _parameter("resourceVersion", "string", "The version that the response may not be older than.")
]
_DELETE = [
    _WRITE[0],
    _parameter("gracePeriodSeconds", "integer", "Seconds before the object is deleted."),
    _parameter(
        "propagationPolicy",
        "string",
        "What happens to dependents: Orphan, Background or Foreground.",
    ),
]
_LIST = [
    _parameter("allowWatchBookmarks", "boolean", "The watch may send bookmarks."),
    _parameter("continue", "string", "Where the previous page ended."),
    _parameter("fieldSelector", "string", "Restricts the objects by their fields."),
    _parameter("labelSelector", "string", "Restricts the objects by their labels."),
    _parameter("limit", "integer", "The most objects of one page."),
    *_READ,
    _parameter("resourceVersionMatch", "string", "How resourceVersion is applied to a list."),
    _parameter("sendInitialEvents", "boolean", "The watch starts with every object there is."),
    _parameter("timeoutSeconds", "integer", "How long the call may last."),
    _parameter("watch", "boolean", "Watch for changes instead of listing."),
]
_NAME = _parameter("name", "string", "The name of the object.", "path")
_NAMESPACE = _parameter("namespace", "string", "The namespace of the object.", "path")
_PRETTY = _parameter("pretty", "string", "Indent the response.")


def paths(resource: Resource) -> dict[str, Json]:
    """Return the path items of a resource and of its status and scale."""
    if resource.group:
        root = f"/apis/{resource.group}/{resource.version}"
    else:
        root = f"/api/{resource.version}"
    if resource.namespaced:
        place = [_NAMESPACE]
        collection = f"{root}/namespaces/{{namespace}}/{resource.plural}"
    else:
        place = []
        collection = f"{root}/{resource.plural}"
    found = {
        collection: _item(
            resource, {"get": "list", "post": "create", "delete": "deletecollection"}, place
        ),
        f"{collection}/{{name}}": _item(
            resource,
            {"get": "get", "put": "update", "delete": "delete", "patch": "patch"},
            [_NAME, *place],
        ),
    }
    if resource.namespaced:
        found[f"{root}/{resource.plural}"] = _item(resource, {"get": "list"}, [])
    for subresource in sorted(resource.subresources & {"status", "scale"}):
        found[f"{collection}/{{name}}/{subresource}"] = _item(
            resource,
            {"get": "get", "put": "update", "patch": "patch"},
            [_NAME, *place],
            subresource,
        )
    return {path: item for path, item in found.items() if item.keys() - {"parameters"}}


def _item(
    resource: Resource, methods: dict[str, str], parameters: list[Json], part: str = ""
) -> Json:
    item: Json = {
        method: _operation(resource, method, verb, part)
        for method, verb in methods.items()
        if part or verb in resource.verbs
    }
    return {**item, "parameters": [*parameters, _PRETTY]}


def _operation(resource: Resource, method: str, verb: str, part: str) -> Json:
    response = _response_schema(resource, verb, part)
    subject = resource.kind
    if part:
        subject = f"{part} of {resource.kind}"
    parameters = {
        "create": _WRITE,
        "update": _WRITE,
        "patch": [*_WRITE, _FORCE],
        "get": _READ,
        "list": _LIST,
        "delete": _DELETE,
        "deletecollection": _LIST,
    }[verb]
    operation: Json = {
        "description": f"{verb} {subject}",
        "operationId": f"{verb}{resource.kind}{part.capitalize()}",
        "parameters": parameters,
        "responses": {
            "200": {"description": "OK", "content": {_JSON: {"schema": reference(response)}}},
            "401": {"description": "Unauthorized"},
        },
        "x-kubernetes-action": {"create": "post", "update": "put"}.get(verb, verb),
        "x-kubernetes-group-version-kind": {
            "group": resource.group,
            "kind": resource.kind,
            "version": resource.version,
        },
    }
    media_types = {"post": (_JSON, _YAML), "put": (_JSON, _YAML), "patch": _patch_types(resource)}
    body = media_types.get(method)
    if body:
        if method == "patch":
            wanted = reference(f"{META}Patch")
        else:
            wanted = reference(response)
        content = {media_type: {"schema": wanted} for media_type in body}
        operation["requestBody"] = {"content": content, "required": True}
    return operation


def _response_schema(resource: Resource, verb: str, part: str) -> str:
    if part == "scale":
        return "io.k8s.api.autoscaling.v1.Scale"
    if verb == "list":
        return f"{schema_name(resource)}List"
    if "delete" in verb:
        return f"{META}Status"
    return schema_name(resource)


def _patch_types(resource: Resource) -> tuple[str, ...]:
    if resource.custom:
        return _PATCHES
    return (*_PATCHES, _STRATEGIC)
