"""Admission of bindings and prefetches: lookups and concurrent requests."""

import itertools
import threading
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from gpustack_delivery.api_types.consumers import INSTANCE_TYPES, MODEL_DEPLOYMENTS
from gpustack_delivery.api_types.resources import (
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    NODES,
    Json,
)
from gpustack_delivery.decisions.admission import Denial
from gpustack_delivery.errors import UnreachableError
from gpustack_delivery.ports import ListPage, ListSelection
from gpustack_delivery.worker.admission.lookups import LookupGroup, Lookups
from gpustack_delivery.worker.admission.prefetches import PrefetchAdmission
from gpustack_delivery.worker.admission.reviews import REVIEW_VERSION, Review
from spec_tests.waiting import eventually
from tests.unit.decisions.builders import OTHER, SIZE
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import SteppedClock
from tests.unit.worker.controllers.prefetch_harness import (
    add,
    add_artifact,
    add_prefetch,
    cluster,
    prefetch_spec,
)

BINDING: Json = {"storeRefs": [{"name": "pool"}], "quota": {"bytes": 3 * SIZE}}


@pytest.fixture
def kube() -> EmulatedKube:
    """A cluster with two GPU nodes, and a ModelStoreBinding whose quota fits three model copies."""
    kube = cluster("node-a", "node-b")
    add(kube, MODEL_STORE_BINDINGS, "binding", BINDING)
    return kube


def review(spec: Json, *, old: Json | None = None, name: str = "warm", **facts: Any) -> Review:
    """Return the admission review of a prefetch's update, or of its creation without `old`."""
    wire = {"namespace": "team-a", "name": name, "object": {"spec": spec}, **facts}
    if old:
        wire["oldObject"] = {"spec": old}
    return Review.from_wire({"apiVersion": REVIEW_VERSION, "request": wire})


def lookups(kube: EmulatedKube, clock: SteppedClock | None = None) -> LookupGroup:
    """Return a `LookupGroup` for the API reads of one review, with an eight-second deadline."""
    return Lookups(kube, clock or SteppedClock()).open(8)


def denied_field(kube: EmulatedKube, spec: Json, *, old: Json | None = None) -> str:
    """Validate a prefetch spec; return the first denied field, or "" if it is admitted."""
    admission = PrefetchAdmission(kube, SteppedClock())
    return field(admission.validate_prefetch(review(spec, old=old), lookups(kube)))


def field(denials: tuple[Denial, ...]) -> str:
    """Return the field of the first denial."""
    return denials[0].field if denials else ""


def test_other_prefetches_count_against_the_budget_unless_terminating(kube: EmulatedKube) -> None:
    add_artifact(kube, "other", digest=OTHER)
    add_prefetch(kube, "second", artifactRef={"name": "other"})
    add_prefetch(kube, "warm", artifactRef={"name": "other"})
    assert denied_field(kube, prefetch_spec()) == "spec"
    add_prefetch(kube, "second", artifactRef={"name": "other"}, placement={"instanceTypes": ["x"]})
    assert denied_field(kube, prefetch_spec()) == "", "it selects no node"
    body = kube.stored(MODEL_PREFETCHES, "second", "team-a")
    kube.put(MODEL_PREFETCHES, body | {"status": {"desiredNodes": 2}})
    assert denied_field(kube, prefetch_spec()) == "spec", "its status has two nodes"
    body["metadata"]["deletionTimestamp"] = "2026-09-25T06:00:00Z"
    kube.put(MODEL_PREFETCHES, body | {"status": {"desiredNodes": 2}})
    assert denied_field(kube, prefetch_spec()) == ""


def test_invalid_prefetches_use_no_budget(kube: EmulatedKube) -> None:
    """A prefetch that is invalid, or whose artifact is missing, does not block a new one."""
    add_prefetch(kube, "broken", retention={"ttlAfterLastUse": "9" * 30 + "h"})
    add_prefetch(kube, "orphan", artifactRef={"name": "gone"})
    assert denied_field(kube, prefetch_spec()) == ""


def test_an_unchanged_spec_is_not_validated_again(kube: EmulatedKube) -> None:
    """An update that keeps the spec is admitted without API reads, even if the artifact is gone."""
    spec = prefetch_spec(artifactRef={"name": "gone"})
    assert denied_field(kube, spec, old=spec) == ""
    assert kube.calls == []


def test_without_a_placement_the_targets_come_from_the_deployments_instance_types(
    kube: EmulatedKube,
) -> None:
    """`minReady: 1` is denied until a node matches the InstanceType of a ModelDeployment."""
    derived = prefetch_spec(placement={}, minReady=1)
    kube.missing = {"modeldeployments", "instancetypes"}
    assert denied_field(kube, derived) == "spec.minReady"
    kube.missing = set()
    kind = {"generalGroup": "generic"}
    add(kube, INSTANCE_TYPES, "small", kind, namespace="")
    serving = {"model": {"artifactRef": {"name": "model"}}, "roles": [{"instanceType": "small"}]}
    add(kube, MODEL_DEPLOYMENTS, "serving", serving)
    assert denied_field(kube, derived) == "spec.minReady"
    labels = {"feature.gpustack.ai/acceleratable": "false"}
    kube.put(NODES, {"metadata": {"name": "node-c", "labels": labels}})
    assert denied_field(kube, derived) == ""


def test_nodes_come_from_the_informer_once_synced(kube: EmulatedKube) -> None:
    admission = PrefetchAdmission(kube, SteppedClock())
    assert admission.validate_prefetch(review(prefetch_spec()), lookups(kube)) == ()
    assert kube.count("list nodes") == 1
    admission.nodes.start()
    try:
        eventually(lambda: kube.count("watch nodes"))
        assert admission.validate_prefetch(review(prefetch_spec()), lookups(kube)) == ()
        assert kube.count("list nodes") == 2, "only the informer's list"
    finally:
        admission.nodes.stop()


def test_a_failed_lookup_is_an_error_not_a_denial(kube: EmulatedKube) -> None:
    """A failed list is not treated as an empty one."""
    kube.failing["list modelartifacts"] = UnreachableError("down")
    with pytest.raises(UnreachableError):
        denied_field(kube, prefetch_spec())


class Creator(threading.Thread):
    """A thread that submits a prefetch for admission, and stores it if it is admitted."""

    def __init__(
        self, kube: EmulatedKube, admission: PrefetchAdmission, group: LookupGroup, name: str
    ) -> None:
        super().__init__(daemon=True)
        self._kube = kube
        self._admission = admission
        self._lookups = group
        self._name = name
        self.refused: str | None = None

    def run(self) -> None:
        """Validate the prefetch, and store it or set `refused` to the denied field or the error."""
        made = review(prefetch_spec(artifactRef={"name": self._name}), name=self._name)
        try:
            self.refused = field(self._admission.validate_prefetch(made, self._lookups))
        except UnreachableError as error:
            self.refused = str(error)
        if not self.refused:
            add_prefetch(self._kube, self._name, artifactRef={"name": self._name})


def all_waiting(kube: EmulatedKube, clock: SteppedClock, creators: Sequence[Creator]) -> bool:
    """Return whether every live `Creator` thread waits on the clock, and no API read is running."""

    def lookup_running() -> bool:
        return any(thread.name == "look-up" for thread in threading.enumerate())

    calls = len(kube.calls)
    alive = sum(creator.is_alive() for creator in creators)
    idle = not lookup_running() and clock.waiting == alive and not lookup_running()
    return idle and len(kube.calls) == calls


@pytest.fixture
def clock() -> SteppedClock:
    """A manual clock."""
    return SteppedClock()


def test_concurrent_prefetches_cannot_exceed_the_budget(
    kube: EmulatedKube, clock: SteppedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of six prefetches that each fit alone, one is stored and five are denied."""
    listed = itertools.count()
    together = threading.Barrier(6)
    read = kube.list_page

    def list_page(selection: ListSelection, continue_token: str = "") -> ListPage:
        page = read(selection, continue_token)
        if selection.resource is MODEL_PREFETCHES and next(listed) < 6:
            together.wait(20)  # all six must see an empty list
        return page

    monkeypatch.setattr(kube, "list_page", list_page)
    admission = PrefetchAdmission(kube, clock)
    names = [f"model-{number}" for number in range(6)]
    for number, name in enumerate(names):
        add_artifact(kube, name, digest=f"sha256:{number:064}")
    creators = [Creator(kube, admission, lookups(kube, clock), name) for name in names]
    for creator in creators:
        creator.start()

    while any(creator.is_alive() for creator in creators):
        eventually(lambda: all_waiting(kube, clock, creators), "their wait")
        clock.advance(0.5)
    assert sorted(creator.refused or "" for creator in creators) == ["", *["spec"] * 5]
    assert len(kube.all(MODEL_PREFETCHES)) == 1


@pytest.mark.parametrize("stored", [True, False])
def test_a_review_waits_until_an_admitted_prefetch_is_stored_or_expires(
    kube: EmulatedKube, clock: SteppedClock, *, stored: bool
) -> None:
    admission = PrefetchAdmission(kube, clock)
    add_artifact(kube, "other", digest=OTHER)
    assert field(admission.validate_prefetch(review(prefetch_spec()), lookups(kube))) == ""
    creator = Creator(kube, admission, lookups(kube, clock), "other")
    creator.start()
    eventually(lambda: all_waiting(kube, clock, [creator]), "its wait")
    clock.advance(4)
    eventually(lambda: all_waiting(kube, clock, [creator]), "its wait after a retry")
    assert creator.is_alive()
    if stored:
        add_prefetch(kube)
    clock.advance(1)
    creator.join(20)
    expected = "spec" if stored else ""
    assert creator.refused == expected


def test_a_change_notification_ends_the_wait(kube: EmulatedKube, clock: SteppedClock) -> None:
    """A review that waits for another prefetch to be stored is decided once it is notified."""
    admission = PrefetchAdmission(kube, clock)
    shared = Lookups(kube, clock)
    add_artifact(kube, "other", digest=OTHER)
    assert admission.validate_prefetch(review(prefetch_spec()), shared.open(8)) == ()
    creator = Creator(kube, admission, shared.open(8), "other")
    creator.start()
    eventually(lambda: all_waiting(kube, clock, [creator]), "its wait")
    add_prefetch(kube)
    shared.notify_change()
    creator.join(20)
    assert creator.refused == "spec"


def test_the_wait_ends_at_the_reviews_deadline(kube: EmulatedKube, clock: SteppedClock) -> None:
    """A review that still waits for another prefetch to be stored fails with a retryable error."""
    admission = PrefetchAdmission(kube, clock)
    add_artifact(kube, "other", digest=OTHER)
    assert admission.validate_prefetch(review(prefetch_spec()), lookups(kube)) == ()
    creator = Creator(kube, admission, Lookups(kube, clock).open(0.25), "other")
    creator.start()
    eventually(lambda: all_waiting(kube, clock, [creator]), "its wait")
    clock.advance(0.25)
    creator.join(20)
    assert creator.refused == "other prefetches of this namespace are being stored"


def test_an_admission_stops_counting_once_listed(kube: EmulatedKube, clock: SteppedClock) -> None:
    """A prefetch that was stored and then deleted uses no quota, and neither does a dry run."""
    admission = PrefetchAdmission(kube, clock)
    add_artifact(kube, "other", digest=OTHER)
    second = review(prefetch_spec(artifactRef={"name": "other"}), name="second")
    assert admission.validate_prefetch(review(prefetch_spec(), dryRun=True), lookups(kube)) == ()
    assert admission.validate_prefetch(replace(second, dry_run=True), lookups(kube)) == ()
    assert admission.validate_prefetch(review(prefetch_spec()), lookups(kube)) == ()
    add_prefetch(kube)
    assert field(admission.validate_prefetch(second, lookups(kube))) == "spec"
    kube.remove(MODEL_PREFETCHES, "warm", "team-a")
    assert admission.validate_prefetch(second, lookups(kube)) == ()
