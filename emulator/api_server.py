"""The HTTP front of `Api`: authentication, routing, authorization, decoding and encoding."""

import json
import logging
import uuid
from collections.abc import Callable, Mapping, Sequence
from email.utils import formatdate
from typing import Any, Protocol

import msgspec
import yaml

from emulator import k8s_wire, tables
from emulator.access.authentication import ANONYMOUS
from emulator.aggregation import Aggregation
from emulator.api import Api
from emulator.contracts import Caller, Json, Outcome, Patch, Target
from emulator.decoding import (
    JSON,
    PROTOBUF,
    YAML,
    check_patch_options,
    decode_object,
    decode_patch,
    delete_options,
    list_options,
    media_type,
    write_options,
)
from emulator.discovery.handler import Discovery
from emulator.errors import ApiError, bad_request, failure, internal, not_allowed, not_emulated
from emulator.http_server import Request, Response
from emulator.routes import Route, parse
from emulator.watching import WatchBody

_LOG = logging.getLogger(__name__)
_PLAIN_404 = b"404 page not found\n"
_TEXT = "text/plain; charset=utf-8"
_UNSERVED_PATHS = frozenset(("debug", "logs", "metrics", "statusz", "flagz"))
_UNNAMED = frozenset(("update", "patch"))
_NO_MUTATING_POLICIES = (
    "the extension server's admission plugins are not ready; those of k8s.io/apiserver 0.36 wait "
    "for MutatingAdmissionPolicy, which is not emulated, so disable that plugin"
)


class Authenticator(Protocol):
    """Finds out who sent a request."""

    def authenticate(self, request: Request) -> Caller:
        """Return the caller. Raises ApiError 401, or 403 for a forbidden impersonation."""


Connector = Callable[[Caller, Target, Route, Request], Response]
"""Handles a subresource that is a connection, such as nodes/proxy or pods/log."""


class ApiServer:
    """Serves an `Api` over HTTP, as a handler for `http_server.Server`."""

    def __init__(
        self,
        api: Api,
        authenticator: Authenticator | None = None,
        discovery: Discovery | None = None,
        aggregation: Aggregation | None = None,
        *,
        connectors: Mapping[tuple[str, str, str], Connector] | None = None,
    ) -> None:
        """Omitted parts are not served; without an authenticator every request is anonymous."""
        self._api = api
        self._authenticator = authenticator
        self._discovery = discovery
        self._aggregation = aggregation
        self._connectors = connectors or {}
        self._common_headers = [
            ("Cache-Control", "no-cache, private"),
            ("X-Kubernetes-Pf-Flowschema-Uid", str(uuid.uuid4())),
            ("X-Kubernetes-Pf-Prioritylevel-Uid", str(uuid.uuid4())),
        ]

    def handle(self, request: Request) -> Response:
        audit = request.headers.get("Audit-Id") or self._api.new_uid()
        try:
            response = self._dispatch(request, audit)
        except ApiError as error:
            if error.is_gap:
                self._report_gap(request, error.message)
            for listener in self._api.error_listeners:
                listener(request, error)
            response = _error_response(error)
        except Exception as error:  # noqa: BLE001 - log any bug and respond with 500
            _LOG.exception("method=%s path=%s the emulator failed", request.method, request.path)
            self._report_gap(request, f"the emulator failed with {type(error).__name__}")
            response = _error_response(
                internal("Internal Server Error: the emulator failed, see its log")
            )
        date = formatdate(self._api.clock.now(), usegmt=True)
        response.headers[:0] = [("Audit-Id", audit), *self._common_headers, ("Date", date)]
        return response

    def _report_gap(self, request: Request, message: str) -> None:
        for listener in self._api.gap_listeners:
            listener(f"{request.method} {request.path}: {message}")

    def _dispatch(self, request: Request, audit: str) -> Response:
        caller = ANONYMOUS
        if self._authenticator:
            caller = self._authenticator.authenticate(request)
        route = parse(request.method, request.path, request.query)
        self._api.authorize(route.access(caller))
        forwarded = None
        if self._aggregation:
            forwarded = self._aggregation.forward(caller, request, audit)
        if forwarded is not None:
            if _is_waiting_for_policies(forwarded):
                self._report_gap(request, _NO_MUTATING_POLICIES)
            return forwarded
        if not route.plural:
            return self._non_resource(request)
        resource = self._api.resource(route.group, route.version, route.plural)
        namespace = route.namespace if resource.namespaced else ""
        name = ""
        if route.verb not in ("list", "watch"):
            name = route.name
        target = Target(resource, namespace, name, route.subresource)
        connector = self._connectors.get((route.group, route.plural, route.subresource))
        if connector is not None:
            return connector(caller, target, route, request)
        return self._resource(caller, target, route, request)

    def _non_resource(self, request: Request) -> Response:
        if self._discovery:
            response = self._discovery.handle(request)
            if response is not None:
                return response
        first = request.path.split("/")[1]
        if first in _UNSERVED_PATHS:
            raise not_emulated(f"/{first}")
        return _plain_not_found()

    def _resource(self, caller: Caller, target: Target, route: Route, request: Request) -> Response:
        accept = request.headers.get("Accept")
        if accept == PROTOBUF and not target.resource.custom:
            raise not_emulated("whole objects in protobuf responses, so accept JSON as well")
        form = tables.accepted(accept)
        encoder = _ResponseEncoder(self._api, target, route, form)
        _check_verb(target, route)
        self._api.check_verb(target, route.verb)
        match route.verb:
            case "get":
                return encoder.object(
                    Outcome(self._api.get(target, route.parameter("resourceVersion")))
                )
            case "list":
                return encoder.page(self._api.list(target, list_options(route)))
            case "watch":
                return encoder.stream(self._api.watch(target, list_options(route)))
            case "deletecollection":
                options = delete_options(route, request.body, _content_type(request))
                return encoder.page(
                    self._api.delete_collection(caller, target, list_options(route), options)
                )
            case "delete":
                options = delete_options(route, request.body, _content_type(request))
                return encoder.object(self._api.delete(caller, target, options))
        return encoder.object(self._write(caller, target, route, request))

    def _write(self, caller: Caller, target: Target, route: Route, request: Request) -> Outcome:
        content_type = _content_type(request)
        if route.verb == "patch":
            options = write_options(route, "PatchOptions")
            check_patch_options(route, content_type)
            patch = Patch(content_type, decode_patch(request.body, content_type))
            return self._api.patch(caller, target, patch, options)
        kind = "CreateOptions" if route.verb == "create" else "UpdateOptions"
        write_options(route, kind)
        body, field_errors = decode_object(request.body, content_type, target.resource)
        options = write_options(route, kind, field_errors)
        if route.verb == "create":
            return self._api.create(caller, target, body, options)
        return self._api.update(caller, target, body, options)


class _ResponseEncoder:
    """Encodes results in the format that the request accepts."""

    def __init__(self, api: Api, target: Target, route: Route, form: tables.ResponseFormat) -> None:
        self._api = api
        self._target = target
        self._form = form
        self._pretty = route.flag("pretty") is True
        self._tabulator: tables.TableBuilder | None = None
        if form.shape == "Table" and not target.subresource:
            now = api.clock.now()
            self._tabulator = tables.TableBuilder(
                api.kind(target.resource), now, route.parameter("includeObject")
            )

    def object(self, outcome: Outcome) -> Response:
        """Encode one object; a Status is not converted."""
        body = outcome.object
        if body.get("kind") != "Status":
            if self._tabulator is not None:
                body = self._tabulator.one(body)
            elif self._form.shape == "PartialObjectMetadata":
                body = tables.partial(body)
            elif self._form.shape == "PartialObjectMetadataList":
                raise tables.not_acceptable()
        return self._rendered(outcome.code, body, outcome.warnings)

    def page(self, result: Any) -> Response:
        if self._tabulator is not None:
            body = self._tabulator.page(result)
        elif self._form.shape == "PartialObjectMetadataList":
            body = tables.partial_list(result)
        elif self._form.shape:
            raise tables.not_acceptable()
        else:
            body = tables.listed(self._target.resource, result)
        return self._rendered(200, body, ())

    def stream(self, stream: Any) -> Response:
        shape: Callable[[Json], Json] | None = None
        if self._tabulator is not None:
            shape = _Tables(self._tabulator)
        elif self._form.shape:
            shape = tables.partial
        if self._form.media == PROTOBUF:
            headers = [("Content-Type", f"{PROTOBUF};stream=watch")]
            body = WatchBody(stream, shape, k8s_wire.encode_event)
            return Response(200, headers, body, live=True)
        return Response(200, [("Content-Type", JSON)], WatchBody(stream, shape), live=True)

    def _rendered(self, code: int, body: Json, warnings: Sequence[str]) -> Response:
        headers = [("Content-Type", self._form.media), *_warning_headers(warnings)]
        if self._form.media == PROTOBUF:
            return Response(code, headers, k8s_wire.encode(body))
        if self._form.media == YAML:
            text = yaml.safe_dump(body, default_flow_style=False, width=1 << 20)
            return Response(code, headers, text.encode())
        if self._pretty:
            return Response(
                code, headers, json.dumps(body, indent=2, ensure_ascii=False).encode() + b"\n"
            )
        return Response(code, headers, msgspec.json.encode(body) + b"\n")


class _Tables:
    """Converts a watch's objects to Tables. Only the first has column definitions."""

    def __init__(self, tabulator: tables.TableBuilder) -> None:
        self._tabulator = tabulator
        self._heading = True

    def __call__(self, object_: Json) -> Json:
        if "uid" not in object_["metadata"]:
            # A bookmark's Table has only a resourceVersion and no rows.
            return self._tabulator.table(object_["metadata"], [], heading=False)
        table = self._tabulator.one(object_, heading=self._heading)
        self._heading = False
        return table


def _is_waiting_for_policies(response: Response) -> bool:
    """Return whether a response is an extension server's 403 for unready admission plugins."""
    if response.status != 403 or not isinstance(response.body, bytes):
        return False
    return b"not yet ready to handle request" in response.body


def _check_verb(target: Target, route: Route) -> None:
    """Refuse combinations of verb and path that no resource has. Raises ApiError 400, 404, 405."""
    resource = target.resource
    if route.verb in _UNNAMED and not target.name:
        if resource.custom:
            raise bad_request("name must be provided")
        raise _unsupported_method()
    if not route.verb:
        raise not_allowed(resource, "")
    if route.verb not in resource.verbs and not target.subresource:
        raise _unsupported_method()
    if target.name and route.verb == "create" and not target.subresource and not resource.custom:
        raise _unsupported_method()


def _unsupported_method() -> ApiError:
    text = "the server does not allow this method on the requested resource"
    return failure(405, "MethodNotAllowed", text, {})


def _content_type(request: Request) -> str:
    return media_type(request.headers.get("Content-Type"))


def _warning_headers(warnings: Sequence[str]) -> list[tuple[str, str]]:
    quoted = (text.replace("\\", "\\\\").replace('"', '\\"') for text in warnings)
    return [("Warning", f'299 - "{text}"') for text in quoted]


def _plain_not_found() -> Response:
    return Response(
        404, [("Content-Type", _TEXT), ("X-Content-Type-Options", "nosniff")], _PLAIN_404
    )


def _error_response(error: ApiError) -> Response:
    if error.plain:
        return _plain_not_found()
    headers = [("Content-Type", JSON), *_warning_headers(error.warnings)]
    if error.code == 403 and " cannot " in error.message:
        headers.append(("X-Content-Type-Options", "nosniff"))
    if error.retry_after_seconds:
        headers.append(("Retry-After", str(error.retry_after_seconds)))
    return Response(error.code, headers, msgspec.json.encode(error.status) + b"\n")
