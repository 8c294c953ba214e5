"""Serves the non-resource paths: discovery, version, health, OpenAPI and OIDC."""

import hashlib
import threading
from collections.abc import Sequence
from email.utils import formatdate
from urllib.parse import parse_qs

import msgspec

from emulator.access.tokens import Signer
from emulator.aggregation import Aggregation
from emulator.api import Api
from emulator.contracts import Json
from emulator.discovery.lists import resource_list
from emulator.discovery.merging import Group, Version, merged
from emulator.errors import ApiError, failure
from emulator.features import Features, full_version
from emulator.http_server import Request, Response
from emulator.openapi.documents import Documents

_AGGREGATED = "application/json;g=apidiscovery.k8s.io;v={version};as=APIGroupDiscoveryList"
_OPENAPI_V2_PROTOBUF = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf"
# kubectl and older clients send the form with `@`, which is not a valid Content-Type.
_OPENAPI_V2_PROTOBUF_TYPES = {
    _OPENAPI_V2_PROTOBUF,
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
}
_TEXT = "text/plain; charset=utf-8"
_HEALTH_CHECKS = ("ping", "log", "etcd")


def _accepted(request: Request) -> list[str]:
    """Return the media types of the Accept header, in order."""
    return (request.headers.get("Accept") or "*/*").replace(" ", "").split(",")


class Discovery:
    """The handler of the non-resource paths. Thread-safe."""

    def __init__(
        self,
        api: Api,
        kubernetes: str,
        address: str,
        keys: Signer,
        aggregation: Aggregation | None = None,
    ) -> None:
        """`address` is the server's host:port; `aggregation` adds the extension servers."""
        self._api = api
        self._keys = keys
        self._aggregation = aggregation
        self._kubernetes = kubernetes
        self._address = address
        self._documents = Documents(api, full_version(kubernetes))
        self._lock = threading.Lock()
        self._index = b""
        self._changed = 0

    def handle(self, request: Request) -> Response | None:
        """Answer a GET or HEAD of a known non-resource path; return None for other requests."""
        if request.method not in {"GET", "HEAD"}:
            return None
        head, *rest = request.path.strip("/").split("/")
        handler = {
            "": self._root,
            ".well-known": self._issuer,
            "api": self._core,
            "apis": self._groups,
            "healthz": self._health,
            "livez": self._health,
            "openapi": self._openapi,
            "openid": self._key_set,
            "readyz": self._health,
            "version": self._version,
        }.get(head)
        if handler is None:
            return None
        return handler(rest, request)

    def _root(self, rest: Sequence[str], request: Request) -> Response | None:
        paths = {"/.well-known/openid-configuration", "/api", "/api/v1", "/apis", "/apis/"}
        for group in self._merged():
            paths |= {f"/apis/{group.name}"}
            paths |= {f"/apis/{group.name}/{version.name}" for version in group.versions}
        paths |= {f"/{kind}" for kind in ("healthz", "livez", "readyz")}
        paths |= {"/openapi/v2", "/openapi/v3", "/openapi/v3/", "/openid/v1/jwks", "/version"}
        return _json({"paths": sorted(paths)})

    def _version(self, rest: Sequence[str], request: Request) -> Response | None:
        if rest:
            return None
        minor = Features.of(self._kubernetes).minor
        version: Json = {"major": "1", "minor": str(minor)}
        if minor >= 33:
            version |= {
                "emulationMajor": "1",
                "emulationMinor": str(minor),
                "minCompatibilityMajor": "1",
                "minCompatibilityMinor": str(minor - 1),
            }
        version |= {
            "gitVersion": full_version(self._kubernetes),
            "gitCommit": "0" * 40,
            "gitTreeState": "clean",
            "buildDate": "1970-01-01T00:00:00Z",
            "goVersion": "go1.26.6",
            "compiler": "gc",
            "platform": "linux/amd64",
        }
        return _json(version)

    def _health(self, rest: Sequence[str], request: Request) -> Response | None:
        kind = request.path.strip("/").split("/")[0]
        check = "/".join(rest)
        if check and check not in _HEALTH_CHECKS:
            return None
        text = "ok"
        if "verbose" in parse_qs(request.query, keep_blank_values=True) and not check:
            lines = [f"[+]{name} ok" for name in _HEALTH_CHECKS]
            text = "\n".join([*lines, f"{kind} check passed", ""])
        headers = [("Content-Type", _TEXT), *_COMMON_HEADERS, ("X-Content-Type-Options", "nosniff")]
        return Response(200, headers, text.encode())

    def _issuer(self, rest: Sequence[str], request: Request) -> Response | None:
        if rest != ["openid-configuration"]:
            return None
        return _json(
            {
                "issuer": self._keys.issuer,
                "jwks_uri": f"https://{self._address}/openid/v1/jwks",
                "response_types_supported": ["id_token"],
                "subject_types_supported": ["public"],
                "id_token_signing_alg_values_supported": ["RS256"],
            }
        )

    def _key_set(self, rest: Sequence[str], request: Request) -> Response | None:
        if rest != ["v1", "jwks"]:
            return None
        media_type = "application/jwk-set+json"
        if not {media_type, "*/*", "application/*"} & set(_accepted(request)):
            raise _not_acceptable(media_type)
        return _json(self._keys.key_set(), media_type)

    def _openapi(self, rest: Sequence[str], request: Request) -> Response | None:
        if rest == ["v2"]:
            if not _OPENAPI_V2_PROTOBUF_TYPES.isdisjoint(_accepted(request)):
                return _cacheable(self._documents.swagger_protobuf(), _OPENAPI_V2_PROTOBUF, request)
            swagger = self._documents.swagger()
            if self._aggregation is not None:
                self._aggregation.specifications.add_to(swagger)
            return _cacheable(msgspec.json.encode(swagger), "application/json", request)
        if rest[:1] != ["v3"]:
            return None
        if len(rest) == 1:
            index = self._documents.index()
            if self._aggregation is not None:
                index |= self._aggregation.specifications.index()
            listed = {"paths": dict(sorted(index.items()))}
            return self._with_last_modified(msgspec.json.encode(listed), request)
        if self._aggregation is not None:
            self._aggregation.specifications.wait()
        document = self._documents.group("/".join(rest[1:]))
        if document is None:
            return None
        return _cacheable(document.content, "application/json", request, document.hash)

    def _with_last_modified(self, content: bytes, request: Request) -> Response:
        """Return the OpenAPI v3 index with Last-Modified, or 304 if the client has it."""
        with self._lock:
            if content != self._index:
                # Last-Modified has whole seconds, so each change must advance it by at least one.
                now = int(self._api.clock.now())
                self._index = content
                self._changed = max(now, self._changed + 1)
            changed = formatdate(self._changed, usegmt=True)
        headers = [("Accept-Ranges", "bytes"), ("Last-Modified", changed), *_COMMON_HEADERS]
        if request.headers.get("If-Modified-Since") == changed:
            return Response(304, headers)
        return Response(200, [("Content-Type", _TEXT), *headers], content)

    def _core(self, rest: Sequence[str], request: Request) -> Response | None:
        core = [resource for resource in self._api.resources() if not resource.group]
        if not rest:
            aggregated = _aggregated(request, [Group("", [Version("v1", core)])])
            if aggregated is not None:
                return aggregated
            address = {"clientCIDR": "0.0.0.0/0", "serverAddress": self._address}
            return _json(
                {"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": [address]}
            )
        if rest != ["v1"]:
            return None
        listed = {"kind": "APIResourceList", "groupVersion": "v1", "resources": resource_list(core)}
        return _json(listed)

    def _groups(self, rest: Sequence[str], request: Request) -> Response | None:
        groups = self._merged()
        if not rest:
            aggregated = _aggregated(request, groups)
            if aggregated is not None:
                return aggregated
            listed = [group.entry() for group in groups]
            return _json({"kind": "APIGroupList", "apiVersion": "v1", "groups": listed})
        found = next((group for group in groups if group.name == rest[0]), None)
        if found is None:
            return None
        if len(rest) == 1:
            return _json({"kind": "APIGroup", "apiVersion": "v1", **found.entry()})
        served = next((one.resources for one in found.versions if one.name == rest[1]), ())
        if not served or len(rest) > 2:
            return None
        return _json(
            {
                "kind": "APIResourceList",
                "apiVersion": "v1",
                "groupVersion": served[0].api_version,
                "resources": resource_list(served),
            }
        )

    def _merged(self) -> list[Group]:
        if self._aggregation is None:
            return merged(self._api.resources(), ())
        return merged(self._api.resources(), self._aggregation.remote_versions())


_COMMON_HEADERS = (("Cache-Control", "no-cache, private"),)


def _json(content: Json, media_type: str = "application/json") -> Response:
    headers = [("Content-Type", media_type), *_COMMON_HEADERS]
    return Response(200, headers, msgspec.json.encode(content))


def _cacheable(content: bytes, media_type: str, request: Request, etag: str = "") -> Response:
    """Return content with an ETag, or 304."""
    tag = f'"{etag or hashlib.sha512(content).hexdigest().upper()}"'
    headers = [("Cache-Control", "public"), ("Etag", tag), ("Vary", "Accept")]
    if request.headers.get("If-None-Match") == tag:
        return Response(304, headers)
    return Response(200, [("Content-Type", media_type), *headers], content)


def _not_acceptable(media_type: str) -> ApiError:
    message = f"406: Not Acceptable\n\nAvailable representations: {media_type}"
    return failure(406, "NotAcceptable", message, {})


def _aggregated(request: Request, groups: Sequence[Group]) -> Response | None:
    """Return aggregated discovery if the Accept header prefers it."""
    for requested in _accepted(request):
        for version in ("v2", "v2beta1"):
            media_type = _AGGREGATED.format(version=version)
            if requested == media_type:
                listed = [group.discovered() for group in groups]
                content = {
                    "kind": "APIGroupDiscoveryList",
                    "apiVersion": f"apidiscovery.k8s.io/{version}",
                    "metadata": {},
                    "items": listed,
                }
                return _cacheable(msgspec.json.encode(content), media_type, request)
        if requested.partition(";")[0] in {"application/json", "*/*"} and "as=" not in requested:
            return None
    return None
