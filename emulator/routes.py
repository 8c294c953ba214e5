"""Parses a request line into resource, name and verb."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import parse_qs, unquote

from emulator.contracts import Access, Caller

_VERBS = {
    "GET": "get",
    "HEAD": "get",
    "POST": "create",
    "PUT": "update",
    "PATCH": "patch",
    "DELETE": "delete",
}
_NAMESPACE_PARTS = frozenset(("status", "finalize"))
_TRUE = frozenset(("true", "1", ""))


@dataclass(frozen=True, slots=True)
class Route:
    """A parsed request line. `plural` is empty for a path outside the resources."""

    verb: str
    path: str
    query: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    group: str = ""
    version: str = ""
    namespace: str = ""
    plural: str = ""
    name: str = ""
    subresource: str = ""
    rest: str = ""  # what follows a subresource, as for a proxied path

    def access(self, caller: Caller) -> Access:
        """Return the authorization attributes of this request."""
        if not self.plural:
            return Access(caller, self.verb, path=self.path)
        return Access(
            caller=caller,
            verb=self.verb,
            group=self.group,
            version=self.version,
            plural=self.plural,
            subresource=self.subresource,
            namespace=self.namespace,
            name=self.name,
            field_selector=self.parameter("fieldSelector"),
        )

    def parameter(self, name: str) -> str:
        """Return a query parameter's first value, "" when it is not there."""
        return self.query.get(name, ("",))[0]

    def flag(self, name: str) -> bool | None:
        """Return a boolean query parameter, None when it is not there."""
        if name not in self.query:
            return None
        return self.parameter(name).lower() in _TRUE


def parse(method: str, path: str, query: str) -> Route:
    """Parse a request line as the API server does."""
    parameters: dict[str, tuple[str, ...]] = {}
    if query:
        found = parse_qs(query, keep_blank_values=True)
        parameters = {name: tuple(values) for name, values in found.items()}
    verb = _VERBS.get(method, "")
    parts = [unquote(part) for part in path.strip("/").split("/") if part]
    outside = Route(method.lower(), "/" + "/".join(parts), parameters)
    if len(parts) > 2 and parts[0] == "api":
        group = ""
        version = parts[1]
        rest = parts[2:]
    elif len(parts) > 3 and parts[0] == "apis":
        group = parts[1]
        version = parts[2]
        rest = parts[3:]
    else:
        return outside
    legacy_watch = rest[0] == "watch" and len(rest) > 1
    if legacy_watch:
        rest = rest[1:]
    namespace = ""
    if (
        rest[0] == "namespaces"
        and len(rest) > 2
        and not (len(rest) == 3 and rest[2] in _NAMESPACE_PARTS)
    ):
        namespace = rest[1]
        rest = rest[2:]
    padded = [*rest, "", ""]
    plural, name, subresource = padded[:3]
    if not namespace and not group and plural == "namespaces":
        namespace = name
    return Route(
        verb=_request_verb(verb, name, parameters, legacy_watch=legacy_watch),
        path=outside.path,
        query=parameters,
        group=group,
        version=version,
        namespace=namespace,
        plural=plural,
        name=name or _selected_name(verb, parameters),
        subresource=subresource,
        rest="/".join(rest[3:]),
    )


def _request_verb(
    verb: str, name: str, parameters: Mapping[str, tuple[str, ...]], *, legacy_watch: bool
) -> str:
    if verb == "get" and legacy_watch:
        return "watch"
    if verb == "get" and not name:
        watched = parameters.get("watch", ("false",))[0].lower() in _TRUE
        return "watch" if watched else "list"
    if verb == "delete" and not name:
        return "deletecollection"
    return verb


def _selected_name(verb: str, parameters: Mapping[str, tuple[str, ...]]) -> str:
    """Return the name that a list's field selector requires, which is used for authorization."""
    selector = parameters.get("fieldSelector", ("",))[0]
    if verb != "get" or "," in selector or not selector.startswith("metadata.name="):
        return ""
    return selector.removeprefix("metadata.name=").removeprefix("=")
