"""The documents under /openapi/v3 and /openapi/v2.

A group's document is built on demand and cached. Its hash is computed from the resources, so the
index needs no documents.
"""

import hashlib
import json
import threading
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

import msgspec

from emulator.api import Api
from emulator.contracts import Json, Resource
from emulator.k8s_wire import openapi_v2_document
from emulator.openapi import operations
from emulator.openapi.schemas import REFERENCE, object_schemas

_SCALE = Resource("autoscaling", "v1", "scales", "Scale")


@dataclass(frozen=True, slots=True)
class Document:
    """An encoded OpenAPI document, and the hash of the resources that it describes."""

    content: bytes
    hash: str


class Documents:
    """Builds and caches the OpenAPI documents of one API server. Thread-safe."""

    def __init__(self, api: Api, version: str) -> None:
        """`version` is the server's gitVersion, for the info of the documents."""
        self._api = api
        self._version = version
        self._lock = threading.Lock()
        self._made: dict[str, Document] = {}

    def index(self) -> dict[str, Json]:
        """Return the entries of /openapi/v3, by group version."""
        return {
            key: {"serverRelativeURL": f"/openapi/v3/{key}?hash={_hash(parts)}"}
            for key, parts in self._groups().items()
        }

    def group(self, key: str) -> Document | None:
        """Return the OpenAPI v3 document for a key such as apis/apps/v1, or None."""
        parts = self._groups().get(key)
        if parts is None:
            return None
        wanted = _hash(parts)
        with self._lock:
            document = self._made.get(key)
            if document is None or document.hash != wanted:
                content = msgspec.json.encode(self._document(parts))
                document = self._made[key] = Document(content, wanted)
            return document

    def swagger(self) -> Json:
        """Return the OpenAPI v2 document: the definitions of everything, without paths."""
        definitions: Json = {}
        for parts in self._groups().values():
            for resource, schema in parts:
                definitions |= object_schemas(resource, schema)
        info = {"title": "Kubernetes", "version": self._version}
        document = {"swagger": "2.0", "info": info, "paths": {}, "definitions": definitions}
        found: Json = json.loads(json.dumps(document).replace(REFERENCE, "#/definitions/"))
        return found

    def swagger_protobuf(self) -> bytes:
        """Return the OpenAPI v2 document as protobuf, without definitions.

        Clients ask for it where they look for merge keys of kinds they do not know; custom
        resources have none there on a real server either.
        """
        encoded: bytes = openapi_v2_document("Kubernetes", self._version)
        return encoded

    def _document(self, parts: Sequence[tuple[Resource, Json | None]]) -> Json:
        paths: Json = {}
        schemas: Json = {}
        for resource, schema in parts:
            paths |= operations.paths(resource)
            schemas |= object_schemas(resource, schema)
            if "scale" in resource.subresources:
                schemas |= object_schemas(_SCALE, None)
        return {
            "openapi": "3.0.0",
            "info": {"title": "Kubernetes", "version": self._version},
            "paths": dict(sorted(paths.items())),
            "components": {"schemas": dict(sorted(schemas.items()))},
        }

    def _groups(self) -> dict[str, list[tuple[Resource, Json | None]]]:
        groups: dict[str, list[tuple[Resource, Json | None]]] = {}
        for resource in self._api.resources():
            root = "apis" if resource.group else "api"
            key = f"{root}/{resource.api_version}"
            groups.setdefault(key, []).append((resource, self._api.schema(resource)))
        return groups


def _hash(parts: Sequence[tuple[Resource, Json | None]]) -> str:
    content = [(asdict(resource), schema) for resource, schema in parts]
    return (
        hashlib.sha512(msgspec.json.encode(content, order="sorted", enc_hook=_plain))
        .hexdigest()
        .upper()
    )


def _plain(value: Any) -> Any:
    return sorted(value)  # the only such values are frozen sets of subresources
