"""Parses a request's resource, verb and response format.

A path or query that the API server could interpret differently is rejected or normalized, so that
the forwarded request is the one that was authorized.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final
from urllib.parse import parse_qsl, unquote, urlencode

from gpustack_delivery.api_types.resources import GROUP, Resource
from gpustack_delivery.decisions.addresses import object_name_problem
from gpustack_delivery.httpd import Request
from gpustack_delivery.worker.public_api.access import RequestedAccess
from gpustack_delivery.worker.public_api.statuses import StatusError, no_such_path, wrong_method

VERSION: Final = "v1"
SETTINGS: Final = Resource("gpustack.ai", VERSION, "settings", "Setting")
PROGRESS: Final = "progress"

_ON_OBJECTS: Final[Mapping[str, str]] = {
    "GET": "get",
    "PUT": "update",
    "PATCH": "patch",
    "DELETE": "delete",
}
_ON_COLLECTIONS: Final[Mapping[str, str]] = {"GET": "list", "POST": "create"}
_ALL: Final = ("create", "delete", "get", "list", "patch", "update", "watch")


@dataclass(frozen=True, slots=True)
class PublicResource:
    """One resource of the public API with its verbs and short name."""

    resource: Resource
    verbs: tuple[str, ...]
    short_name: str = ""


def _kind(plural: str, kind: str, short_name: str, *, namespaced: bool = True) -> PublicResource:
    return PublicResource(Resource(GROUP, VERSION, plural, kind, namespaced), _ALL, short_name)


SERVED: Final[Mapping[str, tuple[PublicResource, ...]]] = {
    GROUP: (
        _kind("modelartifacts", "ModelArtifact", "mart"),
        _kind("modelprefetches", "ModelPrefetch", "mpf"),
        _kind("modelstorebindings", "ModelStoreBinding", "msb"),
        _kind("modelstores", "ModelStore", "ms", namespaced=False),
        # Clients can only read or delete it (NS-OWN-09): the worker writes its spec, and the plugin
        # writes its status.
        PublicResource(
            Resource(GROUP, VERSION, "nodemodelstores", "NodeModelStore", namespaced=False),
            ("delete", "get", "list", "watch"),
            "nms",
        ),
    ),
    SETTINGS.group: (PublicResource(SETTINGS, ("get", "list", "patch", "update", "watch")),),
}


class ResponseFormat(Enum):
    """The representation that the Accept header selects."""

    OBJECT = "object"
    TABLE = "Table"
    METADATA = "metadata"


@dataclass(frozen=True, slots=True)
class RequestInfo:
    """A request's resource, verb and query."""

    served: PublicResource
    verb: str
    namespace: str = ""
    name: str = ""
    subresource: str = ""
    query: tuple[tuple[str, str], ...] = ()

    @property
    def action(self) -> RequestedAccess:
        """Return the RBAC attributes (verb, resource, name) to authorize this request by.

        Rule: VW-AUT-01.
        """
        resource = self.served.resource
        name = self.name
        selector = self.parameter("fieldSelector")
        if selector and not name and self.verb in {"list", "watch"}:
            # RBAC takes the name from a field selector.
            key, _, selected = selector.partition("=")
            if key == "metadata.name" and not object_name_problem(selected):
                name = selected
        return RequestedAccess(
            self.verb, resource.group, resource.plural, self.subresource, self.namespace, name
        )

    @property
    def timeout_seconds(self) -> int:
        """Return the `timeoutSeconds` parameter; 0 if it is missing or malformed."""
        text = self.parameter("timeoutSeconds")
        if text and re.fullmatch(r"[0-9]{1,9}", text):
            return int(text)
        return 0

    def parameter(self, name: str) -> str | None:
        """Return a query parameter, or None if it is absent or, which is the same, empty."""
        return next((value for key, value in self.query if key == name), None) or None

    def query_without(self, *names: str) -> str:
        """Return the query to forward, without these parameters."""
        kept = [(key, value) for key, value in self.query if key not in names]
        if self.verb == "watch":
            kept.append(("watch", "true"))
        return urlencode(kept)


def parse(request: Request) -> RequestInfo:
    """Parse a request's path, method and query.

    Only the resources and verbs in `SERVED` are accepted. The only subresource is an artifact's
    `progress`, so no status can be written through this API.

    Rules: VW-RES-01, NS-OWN-09.

    Raises:
        StatusError: the resource or the verb is not served.
    """
    parts = request.path.split("/")[1:]
    if len(parts) < 4 or parts[0] != "apis" or parts[2] != VERSION:
        raise no_such_path()
    group = parts[1]
    rest = [unquote(part) for part in parts[3:]]
    namespace = ""
    if rest[0] == "namespaces" and len(rest) >= 3:
        namespace = _name(rest[1])
        rest = rest[2:]
    served = _served(group, rest[0])
    if len(rest) > 3 or (namespace and not served.resource.namespaced):
        raise no_such_path()
    name = _name(rest[1]) if len(rest) > 1 else ""
    subresource = rest[2] if len(rest) > 2 else ""
    if subresource and (served.resource.plural, subresource) != ("modelartifacts", PROGRESS):
        raise no_such_path()
    if served.resource.namespaced and not namespace and (name or request.method != "GET"):
        raise no_such_path()
    query = parse_qsl(request.query, keep_blank_values=True)
    verb = _verb(request.method, query, named=bool(name))
    allowed = ("get",) if subresource else served.verbs
    if verb not in allowed:
        raise wrong_method(_methods(allowed, named=bool(name)))
    kept = tuple((key, value) for key, value in query if key not in {"watch", "pretty"})
    return RequestInfo(served, verb, namespace, name, subresource, kept)


def negotiate_format(accept: str) -> ResponseFormat:
    """Return the first supported format in an Accept header.

    Raises:
        StatusError: there is none.
    """
    for clause in (accept or "*/*").split(","):
        media, *parameters = (part.strip() for part in clause.split(";"))
        named = {}
        for parameter in parameters:
            key, _, value = parameter.partition("=")
            named[key] = value
        if media not in {"application/json", "application/*", "*/*"}:
            continue
        wanted = named.get("as", "")
        if not wanted:
            return ResponseFormat.OBJECT
        if named.get("g") == "meta.k8s.io" and named.get("v") == "v1":
            if wanted == ResponseFormat.TABLE.value:
                return ResponseFormat.TABLE
            if wanted.startswith("PartialObjectMetadata"):
                return ResponseFormat.METADATA
    raise StatusError(
        406, "NotAcceptable", "only the following media types are accepted: application/json"
    )


def _served(group: str, plural: str) -> PublicResource:
    for served in SERVED.get(group, ()):
        if served.resource.plural == plural:
            return served
    raise no_such_path()


def _name(text: str) -> str:
    if object_name_problem(text):
        raise no_such_path()
    return text


def _verb(method: str, query: Sequence[tuple[str, str]], *, named: bool) -> str | None:
    if named:
        return _ON_OBJECTS.get(method)
    verb = _ON_COLLECTIONS.get(method)
    watch = next((value for key, value in query if key == "watch"), "false")
    # The API server treats every other value as true.
    if verb == "list" and watch.lower() not in {"false", "0"}:
        return "watch"
    return verb


def _methods(verbs: Sequence[str], *, named: bool) -> list[str]:
    known = _ON_OBJECTS if named else _ON_COLLECTIONS
    return [method for method, verb in known.items() if verb in verbs]
