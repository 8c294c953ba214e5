"""`worker.gpustack.ai/v1`: proxies requests for the five kinds to their stored version.

An authorized request goes to `v1alpha1` with the client's query, patch and options, and the
response is converted back. The API server's validation, webhooks and conflicts thus apply
unchanged. A status in a body is ignored, since the stored kinds have a `status` subresource and
this API does not.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec

from gpustack_delivery.api_types.resources import STORED_VERSION, Json, Resource
from gpustack_delivery.httpd import Request, Response
from gpustack_delivery.net.transport import USER_AGENT
from gpustack_delivery.ports import ApiForwarder, Clock, ForwardedReply, ForwardedRequest
from gpustack_delivery.worker.public_api.request_info import (
    RequestInfo,
    ResponseFormat,
    negotiate_format,
)
from gpustack_delivery.worker.public_api.rewriting import (
    APPLY_PATCH,
    delete_options,
    media_type,
    published,
    stored_object,
    stored_patch,
)
from gpustack_delivery.worker.public_api.statuses import JSON, StatusError, bad_request, unavailable
from gpustack_delivery.worker.public_api.tables import (
    TableLayout,
    check_include,
    layouts,
)
from gpustack_delivery.worker.public_api.watching import BOOKMARK, PublicWatchBody, UpstreamWatch
from gpustack_delivery.worker.public_api.writes.as_caller import TIMEOUT_SECONDS, CallerWrites

_JSON: Final = "application/json"
_FORWARDED_HEADERS: Final = ("Warning", "Retry-After")


class ModelsApi:
    """Serves our CRDs' kinds as `v1`, by proxying requests to their stored version `v1alpha1`."""

    def __init__(
        self,
        forwarder: ApiForwarder,
        clock: Clock,
        is_available: Callable[[str], bool] = lambda _node: True,
    ) -> None:
        self._layouts = layouts(is_available)
        self._forwarder = forwarder
        self._clock = clock

    def handle(
        self,
        info: RequestInfo,
        request: Request,
        writes: CallerWrites,
        may_create: Callable[[], bool],
    ) -> Response:
        """Forward an authorized request to the stored API version, and convert the response.

        Writes go to the main resource and never to `status`, so the stored status is preserved.

        Rule: VW-RES-01.

        Args:
            info: the parsed request; never a subresource.
            may_create: checks the create permission, which applying a new object needs.

        Raises:
            StatusError: the request cannot be forwarded.
            KubeError: the API server is unreachable.
        """
        wanted = negotiate_format(request.headers.get("Accept") or "")
        layout = None
        if wanted is ResponseFormat.TABLE:
            layout = self._layouts.get(info.served.resource.plural)
        upstream_format = wanted
        hidden: tuple[str, ...] = ()
        if layout:
            check_include(info.parameter("includeObject"))
            # The table is built here, from whole objects.
            upstream_format = ResponseFormat.OBJECT
            hidden = ("includeObject",)
        headers = {
            "Accept": _accept(upstream_format, info.verb),
            "User-Agent": request.headers.get("User-Agent") or USER_AGENT,
        }
        content_type = request.headers.get("Content-Type") or ""
        body = b""
        if info.verb in {"create", "update", "patch"}:
            body = self._body(info, request, content_type, may_create)
        elif info.verb == "delete":
            body = delete_options(request.body, content_type)
        if request.method != "GET":
            headers["Content-Type"] = content_type if info.verb == "patch" else _JSON
        path = _stored_path(info)
        if info.verb == "watch":
            forwarded = ForwardedRequest(request.method, path, headers)
            upstream = UpstreamWatch(self._forwarder, self._clock, forwarded, info, hidden)
            return self._watch(upstream, info, layout)
        query = info.query_without(*hidden)
        if query:
            path += f"?{query}"
        forwarded = ForwardedRequest(request.method, path, headers, body)
        if request.method == "GET":
            reply = self._forwarder.forward(forwarded, timeout_seconds=TIMEOUT_SECONDS)
        else:
            reply = writes.forward(forwarded, _stored_resource(info), info.namespace)
        return self._buffered_response(reply, info, layout)

    def _body(
        self,
        info: RequestInfo,
        request: Request,
        content_type: str,
        may_create: Callable[[], bool],
    ) -> bytes:
        if info.verb != "patch":
            return msgspec.json.encode(stored_object(request.body, content_type))
        patch = stored_patch(request.body, content_type)
        if media_type(content_type) == APPLY_PATCH and not may_create():
            metadata = patch.get("metadata") or {}
            if not isinstance(metadata, dict):
                raise bad_request("metadata must be an object")
            # With a UID an apply can only update, never create.
            uid = self._stored(info)["metadata"]["uid"]
            patch["metadata"] = metadata | {"uid": metadata.get("uid") or uid}
        return msgspec.json.encode(patch)

    def _stored(self, info: RequestInfo) -> Json:
        path = _stored_path(info)
        forwarded = ForwardedRequest("GET", path, {"Accept": _JSON})
        reply = self._forwarder.forward(forwarded, timeout_seconds=TIMEOUT_SECONDS)
        raw = reply.read()
        if reply.status == 404:
            message = f'"{info.name}" does not exist, and applying it needs the right to create'
            raise StatusError(403, "Forbidden", message)
        if reply.status >= 300:
            raise unavailable("the object cannot be read now; try again")
        body: Json = msgspec.json.decode(raw)
        return body

    def _buffered_response(
        self, reply: ForwardedReply, info: RequestInfo, layout: TableLayout | None
    ) -> Response:
        raw = reply.read()
        headers = list(JSON)
        for name in _FORWARDED_HEADERS:
            value = reply.header(name)
            if value:
                headers.append((name, value))
        try:
            body = published(msgspec.json.decode(raw))
        except msgspec.DecodeError, AttributeError, TypeError, ValueError:
            # Probably a proxy's error page, or a server that is shutting down.
            raise unavailable(f"the API server answered {reply.status} without JSON") from None
        if layout and reply.status < 300 and info.verb in {"get", "list"}:
            items = body.get("items") if info.verb == "list" else [body]
            body = layout.table(
                items or [],
                body.get("metadata") or {},
                info.parameter("includeObject"),
                self._clock.now(),
            )
        return Response(reply.status, headers, msgspec.json.encode(body))

    def _watch(
        self, upstream: UpstreamWatch, info: RequestInfo, layout: TableLayout | None
    ) -> Response:
        reply = upstream.open()
        if reply.status >= 300:
            return self._buffered_response(reply, info, None)
        bookmarks = (info.parameter("allowWatchBookmarks") or "false").lower() not in {"false", "0"}
        show = partial(self._format_event, layout, info.parameter("includeObject"))
        events = PublicWatchBody(upstream, reply, show, bookmarks=bookmarks)
        return Response(200, list(JSON), events, live=True)

    def _format_event(
        self, layout: TableLayout | None, include: str | None, kind: str, body: Json
    ) -> Json:
        """Return a watch event's object, as a Table if one was requested."""
        if layout is None or kind == "ERROR":
            return body
        objects = [] if kind == BOOKMARK else [body]
        return layout.table(objects, body.get("metadata") or {}, include, self._clock.now())


def _accept(wanted: ResponseFormat, verb: str) -> str:
    """Return an Accept header that makes the API server respond with JSON.

    The client's header is not forwarded, because Go clients prefer protobuf for metadata.
    """
    match wanted:
        case ResponseFormat.OBJECT:
            return _JSON
        case ResponseFormat.TABLE:
            return f"{_JSON};as=Table;g=meta.k8s.io;v=v1,{_JSON}"
    kind = "PartialObjectMetadata"
    if verb == "list":
        kind += "List"
    return f"{_JSON};as={kind};g=meta.k8s.io;v=v1"


def _stored_resource(info: RequestInfo) -> Resource:
    return replace(info.served.resource, version=STORED_VERSION)


def _stored_path(info: RequestInfo) -> str:
    return _stored_resource(info).path(info.namespace, info.name)
