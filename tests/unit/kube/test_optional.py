"""The informer of an optional CRD is empty while the CRD is missing, and fills once it exists."""

from collections.abc import Iterator
from contextlib import contextmanager

from gpustack_delivery.api_types.consumers import INSTANCE_TYPES, InstanceType
from gpustack_delivery.errors import NotFoundError
from gpustack_delivery.kube.informer import Informer
from gpustack_delivery.kube.optional import RELIST_SECONDS, OptionalKinds
from gpustack_delivery.ports import ListSelection
from spec_tests.waiting import eventually
from tests.unit.emulated_kube import EmulatedKube, gone
from tests.unit.fakes import SteppedClock


@contextmanager
def running_informer(kube: EmulatedKube, clock: SteppedClock) -> Iterator[Informer[InstanceType]]:
    """Run an informer of InstanceTypes."""
    source = OptionalKinds(kube, clock)
    informer = Informer(source, clock, ListSelection(INSTANCE_TYPES), InstanceType.from_wire)
    informer.start()
    try:
        assert informer.wait_synced(20)
        yield informer
    finally:
        informer.stop()


def test_a_missing_kind_is_an_empty_cache() -> None:
    kube = EmulatedKube()
    clock = SteppedClock()
    kube.missing = {"instancetypes"}
    with running_informer(kube, clock) as informer:
        assert informer.items() == {}
        clock.settle(1)
        assert kube.count("watch") == 0
        kube.missing = set()
        kube.put(INSTANCE_TYPES, {"metadata": {"name": "a100"}, "spec": {}})
        clock.advance(RELIST_SECONDS)
        eventually(informer.items)


def test_a_removed_kind_empties_the_cache() -> None:
    kube = EmulatedKube()
    clock = SteppedClock()
    kube.put(INSTANCE_TYPES, {"metadata": {"name": "a100"}, "spec": {}})
    source = OptionalKinds(kube, clock)
    kube.next_errors = [NotFoundError("no such resource", code=404)]
    watch = source.watch(ListSelection(INSTANCE_TYPES), "100")
    watch.close()
    assert list(watch) == []
    with running_informer(kube, clock) as informer:
        assert informer.get("a100")
        eventually(lambda: kube.watches, "a watch")
        kube.missing = {"instancetypes"}
        kube.break_watches(gone())
        clock.settle(1)  # a 410 right after a list causes a backoff
        clock.advance(1)
        eventually(lambda: not informer.items())
