"""List and watch for CRDs that may not be installed.

Other projects define ModelDeployments, Instances and InstanceTypes, and `helm upgrade` does not add
the CRD of ModelGrants. A 404 for the whole kind is treated as an empty list and checked again
periodically.
"""

from collections.abc import Iterator
from typing import Final

from gpustack_delivery.errors import GoneError, NotFoundError
from gpustack_delivery.ports import Clock, Kube, ListPage, ListSelection, Watch, WatchEvent
from gpustack_delivery.waiting import ClockEvent

RELIST_SECONDS: Final = 30.0
_NO_VERSION: Final = "0"


class OptionalKinds:
    """Lists and watches for an informer, and treats a kind without its CRD as having no objects."""

    def __init__(self, kube: Kube, clock: Clock) -> None:
        self._kube = kube
        self._clock = clock

    def list_page(self, selection: ListSelection, continue_token: str) -> ListPage:
        """Return one page of a collection, or an empty page if the kind is not installed."""
        try:
            return self._kube.list_page(selection, continue_token)
        except NotFoundError:
            return ListPage((), _NO_VERSION)

    def watch(self, selection: ListSelection, resource_version: str) -> Watch:
        """Open a watch; for a missing kind, one that soon forces a relist."""
        if resource_version == _NO_VERSION:
            return _EmptyWatch(self._clock)
        try:
            return self._kube.watch(selection, resource_version)
        except NotFoundError:
            return _EmptyWatch(self._clock)


class _EmptyWatch:
    """A watch without events that expires with 410 Gone."""

    def __init__(self, clock: Clock) -> None:
        self._closed = ClockEvent(clock)

    def __iter__(self) -> Iterator[WatchEvent]:
        if self._closed.wait(RELIST_SECONDS):
            return
        raise GoneError("the kind was missing; it may be there now", code=410)
        yield  # makes this a generator, so the wait starts with the iteration

    def close(self) -> None:
        """End the watch at once, without the 410."""
        self._closed.set()
