"""Common reads and writes of Kubernetes objects; none of them uses an informer's cache."""

from collections.abc import Iterable, Iterator

from gpustack_delivery.api_types.artifact import ModelArtifact
from gpustack_delivery.api_types.metadata import Metadata
from gpustack_delivery.api_types.resources import MODEL_ARTIFACTS, Json, Resource
from gpustack_delivery.api_types.wire import optional_time, present
from gpustack_delivery.errors import NotFoundError
from gpustack_delivery.ports import Kube, ListPage, ListSelection


def get_or_none(kube: Kube, resource: Resource, name: str, namespace: str = "") -> Json | None:
    """Return an object, or None if it does not exist."""
    try:
        return kube.get(resource, name, namespace)
    except NotFoundError:
        return None


def get_artifact(kube: Kube, name: str, namespace: str) -> ModelArtifact | None:
    """Return a ModelArtifact, or None if it does not exist."""
    body = get_or_none(kube, MODEL_ARTIFACTS, name, namespace)
    return ModelArtifact.from_wire(body) if body else None


def list_all(
    kube: Kube,
    resource: Resource,
    namespace: str = "",
    *,
    field_selector: str = "",
    label_selector: str = "",
) -> Iterator[Json]:
    """Yield the objects of every page of a collection."""
    selection = ListSelection(resource, namespace, label_selector, field_selector)
    for page in list_pages(kube, selection):
        yield from page.items


def list_pages(kube: Kube, selection: ListSelection) -> Iterator[ListPage]:
    """Yield every page of a collection. With a selector, any of them may be empty."""
    page = kube.list_page(selection, "")
    yield page
    while page.continue_token:
        page = kube.list_page(selection, page.continue_token)
        yield page


def event_time(event: Json) -> float:
    """Return when an Event last occurred, in the fields of either Event API; 0 for `{}`."""
    series = (event.get("series") or {}).get("lastObservedTime")
    return optional_time(series or event.get("lastTimestamp") or event.get("eventTime")) or 0.0


def events_by_object(events: Iterable[Json]) -> dict[str, list[Json]]:
    """Group Events by the UID of their object."""
    found: dict[str, list[Json]] = {}
    for event in events:
        found.setdefault(event["involvedObject"].get("uid", ""), []).append(event)
    return found


def last_event(events: Iterable[Json]) -> Json:
    """Return the Event that occurred last, `{}` without any."""
    # Timestamps have whole seconds; names end in the nanoseconds of the first occurrence.
    return max(events, key=lambda one: (event_time(one), one["metadata"]["name"]), default={})


def last_message(events: Iterable[Json]) -> str | None:
    """Return the message of the Event that occurred last, None without any."""
    return last_event(events).get("message") or None


def apply_status(
    kube: Kube, resource: Resource, metadata: Metadata, status: Json, field_manager: str
) -> None:
    """Apply an object's status; the UID keeps the write from reaching a recreated object."""
    identity = {"name": metadata.name, "namespace": metadata.namespace, "uid": metadata.uid}
    body = {"metadata": present(identity), "status": status}
    kube.apply(resource, body, field_manager=field_manager, subresource="status")
