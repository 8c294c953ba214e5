"""Content negotiation, and Table, PartialObjectMetadata and List responses."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from emulator.contracts import Json, ListResult, Resource
from emulator.decoding import JSON, PROTOBUF, YAML
from emulator.errors import bad_request, failure
from emulator.kinds.kind import Kind

META = "meta.k8s.io/v1"
_SHAPES = ("Table", "PartialObjectMetadata", "PartialObjectMetadataList")


@dataclass(frozen=True, slots=True)
class ResponseFormat:
    """A response's media type, and the kind to convert it to, such as Table ("" for none)."""

    media: str = JSON
    shape: str = ""


def accepted(header: str | None) -> ResponseFormat:
    """Return the first supported format in an Accept header. Raises ApiError 406."""
    if not header:
        return ResponseFormat()
    for clause in header.split(","):
        media, given = _media_range(clause)
        shape = given.get("as", "")
        if shape and not (
            shape in _SHAPES and given.get("g") == "meta.k8s.io" and given.get("v") == "v1"
        ):
            continue
        if media in (JSON, YAML) or (media == PROTOBUF and shape.startswith("Partial")):
            return ResponseFormat(media, shape)
        if media in ("*/*", "application/*"):
            return ResponseFormat(JSON, shape)
    raise not_acceptable()


def _media_range(clause: str) -> tuple[str, dict[str, str]]:
    """Split one entry of an Accept header into its media type and its parameters."""
    media, *parts = clause.split(";")
    parameters = {}
    for part in parts:
        name, _, value = part.strip().partition("=")
        parameters[name] = value
    return media.strip(), parameters


def not_acceptable() -> Exception:
    listed = ", ".join((JSON, YAML, PROTOBUF))
    return failure(406, "NotAcceptable", f"only the following media types are accepted: {listed}")


def listed(resource: Resource, result: ListResult) -> Json:
    """Return one page of a list request's results as a List object, such as a PodList."""
    metadata = _page_metadata(result)
    if resource.custom:
        metadata.setdefault("continue", "")
    items: Sequence[Json] = result.items
    if not resource.custom:
        # Items of built-in lists omit kind and apiVersion.
        items = [_without_type(item) for item in items]
    return {
        "kind": resource.list_kind or f"{resource.kind}List",
        "apiVersion": resource.api_version,
        "metadata": metadata,
        "items": items,
    }


def _without_type(object_: Json) -> Json:
    return {name: value for name, value in object_.items() if name not in ("kind", "apiVersion")}


def partial(object_: Json) -> Json:
    return {"kind": "PartialObjectMetadata", "apiVersion": META, "metadata": object_["metadata"]}


def partial_list(result: ListResult) -> Json:
    return {
        "kind": "PartialObjectMetadataList",
        "apiVersion": META,
        "metadata": _page_metadata(result),
        "items": [partial(one) for one in result.items],
    }


def _page_metadata(result: ListResult) -> Json:
    metadata: Json = {"resourceVersion": result.resource_version}
    if result.continue_token:
        metadata["continue"] = result.continue_token
    if result.remaining is not None:
        metadata["remainingItemCount"] = result.remaining
    return metadata


class TableBuilder:
    """Builds the Table responses that `kubectl get` prints, for one kind and request."""

    def __init__(self, kind: Kind, now: float, include: str) -> None:
        """Prepare a kind's columns. Raises ApiError 400 if `include` is invalid.

        `include` is the request's includeObject parameter, and `now` is seconds since the epoch.
        """
        if include not in ("", "Metadata", "Object", "None"):
            raise bad_request(
                f"Unable to convert to Table as requested: includeObject: Invalid value: "
                f'"{include}": '
                "must be 'Metadata', 'Object', 'None', or empty"
            )
        self._columns = kind.columns()
        self._now = now
        self._include = include or "Metadata"

    def table(self, metadata: Json, objects: Sequence[Json], *, heading: bool = True) -> Json:
        """Return a Table. A watch includes the column definitions only in its first event."""
        definitions = None
        if heading:
            definitions = [column.to_wire() for column in self._columns]
        return {
            "kind": "Table",
            "apiVersion": META,
            "metadata": metadata,
            "columnDefinitions": definitions,
            "rows": list(self._rows(objects)),
        }

    def page(self, result: ListResult) -> Json:
        return self.table(_page_metadata(result), result.items)

    def one(self, object_: Json, *, heading: bool = True) -> Json:
        version = object_["metadata"].get("resourceVersion")
        metadata = {}
        if version:
            metadata["resourceVersion"] = version
        return self.table(metadata, [object_], heading=heading)

    def _rows(self, objects: Sequence[Json]) -> Iterator[Json]:
        for object_ in objects:
            cells: list[Any] = [column.cell(object_, self._now) for column in self._columns]
            yield {"cells": cells, "object": self._object(object_)}

    def _object(self, object_: Json) -> Json | None:
        match self._include:
            case "Object":
                return object_
            case "None":
                return None
        return partial(object_)
