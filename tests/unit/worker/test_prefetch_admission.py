"""Admission of bindings and prefetches: lookups and concurrent requests."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from gpustack_delivery.decisions.admission import Denial
from gpustack_delivery.errors import Unreachable
from gpustack_delivery.ports import ListPage, ListSelection
from gpustack_delivery.vocabulary.consumers import INSTANCE_TYPES, MODEL_DEPLOYMENTS
from gpustack_delivery.vocabulary.resources import (
    MODEL_PREFETCHES,
    MODEL_STORE_BINDINGS,
    NODES,
    Json,
)
from gpustack_delivery.worker.lookups import LookupGroup, Lookups
from gpustack_delivery.worker.prefetch_admission import PrefetchAdmission
from gpustack_delivery.worker.reviews import REVIEW_VERSION, Review
from spec_tests.waiting import eventually
from tests.unit.decisions.warm import OTHER, SIZE
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import SteppedClock
from tests.unit.worker.prefetch_harness import (
    add,
    add_artifact,
    add_prefetch,
    cluster,
    prefetch_spec,
)

BINDING: Json = {"storeRefs": [{"name": "pool"}], "quota": {"bytes": 3 * SIZE}}


@pytest.fixture
def kube() -> EmulatedKube:
    """Return two GPU nodes, and a grant of three copies over the pool."""
    kube = cluster("node-a", "node-b")
    add(kube, MODEL_STORE_BINDINGS, "binding", BINDING)
    return kube


def review(spec: Json, *, old: Json | None = None, name: str = "warm", **facts: Any) -> Review:
    """Return a review of an object's spec, of one to be created without an old one."""
    wire = {"namespace": "team-a", "name": name, "object": {"spec": spec}, **facts}
    wire |= {"oldObject": {"spec": old}} if old else {}
    return Review.from_wire({"apiVersion": REVIEW_VERSION, "request": wire})


def lookups(kube: EmulatedKube, clock: SteppedClock | None = None) -> LookupGroup:
    """Return a group of lookups with eight seconds."""
    return Lookups(kube, clock or SteppedClock()).open(8)


def validated(kube: EmulatedKube, spec: Json, *, old: Json | None = None) -> str:
    """Return the field that is refused first, "" for none."""
    admission = PrefetchAdmission(kube, SteppedClock())
    return field(admission.validate_prefetch(review(spec, old=old), lookups(kube)))


def field(denials: tuple[Denial, ...]) -> str:
    """Return the first field."""
    return denials[0].field if denials else ""


def test_the_namespaces_other_prefetches_count(kube: EmulatedKube) -> None:
    """By what they would warm now, or by what they have; those on their way out do not."""
    add_artifact(kube, "other", digest=OTHER)
    add_prefetch(kube, "second", artifactRef={"name": "other"})
    add_prefetch(kube, "warm", artifactRef={"name": "other"})
    assert validated(kube, prefetch_spec()) == "spec"
    add_prefetch(kube, "second", artifactRef={"name": "other"}, placement={"instanceTypes": ["x"]})
    assert validated(kube, prefetch_spec()) == "", "it means no node"
    body = kube.stored(MODEL_PREFETCHES, "second", "team-a")
    kube.put(MODEL_PREFETCHES, body | {"status": {"desiredNodes": 2}})
    assert validated(kube, prefetch_spec()) == "spec", "it has not let go yet"
    body["metadata"]["deletionTimestamp"] = "2026-09-25T06:00:00Z"
    kube.put(MODEL_PREFETCHES, body | {"status": {"desiredNodes": 2}})
    assert validated(kube, prefetch_spec()) == ""


def test_invalid_prefetches_use_no_budget(kube: EmulatedKube) -> None:
    """A broken prefetch, or one of an artifact that is missing, does not lock its namespace."""
    add_prefetch(kube, "broken", retention={"ttlAfterLastUse": "9" * 30 + "h"})
    add_prefetch(kube, "orphan", artifactRef={"name": "gone"})
    assert validated(kube, prefetch_spec()) == ""


def test_an_unchanged_spec_is_not_validated_again(kube: EmulatedKube) -> None:
    """An old prefetch can still be labelled and deleted."""
    spec = prefetch_spec(artifactRef={"name": "gone"})
    assert validated(kube, spec, old=spec) == ""
    assert kube.calls == []


def test_derived_targets_come_from_deployments_and_kinds(kube: EmulatedKube) -> None:
    """Read when they are needed; a cluster without these kinds has no such targets."""
    derived = prefetch_spec(placement={}, minReady=1)
    kube.missing = {"modeldeployments", "instancetypes"}
    assert validated(kube, derived) == "spec.minReady"
    kube.missing = set()
    kind = {"generalGroup": "generic"}
    add(kube, INSTANCE_TYPES, "small", kind, namespace="")
    serving = {"model": {"artifactRef": {"name": "model"}}, "roles": [{"instanceType": "small"}]}
    add(kube, MODEL_DEPLOYMENTS, "serving", serving)
    assert validated(kube, derived) == "spec.minReady"
    labels = {"feature.gpustack.ai/acceleratable": "false"}
    kube.put(NODES, {"metadata": {"name": "node-c", "labels": labels}})
    assert validated(kube, derived) == ""


def test_nodes_come_from_the_informer_once_synced(kube: EmulatedKube) -> None:
    """Before, they are listed for each review."""
    admission = PrefetchAdmission(kube, SteppedClock())
    assert admission.validate_prefetch(review(prefetch_spec()), lookups(kube)) == ()
    assert kube.count("list nodes") == 1
    admission.start()
    try:
        eventually(lambda: kube.count("watch nodes"))
        assert admission.validate_prefetch(review(prefetch_spec()), lookups(kube)) == ()
        assert kube.count("list nodes") == 2, "the copy's own list, and no other"
    finally:
        admission.stop()


class Author(threading.Thread):
    """A client that creates a prefetch, which is stored if it is admitted."""

    def __init__(
        self, kube: EmulatedKube, admission: PrefetchAdmission, asking: LookupGroup, name: str
    ) -> None:
        super().__init__(daemon=True)
        self._kube = kube
        self._admission = admission
        self._lookups = asking
        self._name = name
        self.refused: str | None = None

    def run(self) -> None:
        """Create it."""
        made = review(prefetch_spec(artifactRef={"name": self._name}), name=self._name)
        try:
            self.refused = field(self._admission.validate_prefetch(made, self._lookups))
        except Unreachable as fault:
            self.refused = str(fault)
        if not self.refused:
            add_prefetch(self._kube, self._name, artifactRef={"name": self._name})


def paused(kube: EmulatedKube, clock: SteppedClock, authors: Sequence[Author]) -> bool:
    """Say whether all who are not done wait for another's prefetch, and nothing is looked up."""

    def looking() -> bool:
        return any(thread.name == "look-up" for thread in threading.enumerate())

    calls, alive = len(kube.calls), sum(author.is_alive() for author in authors)
    rest = not looking() and clock.waiting == alive and not looking()
    return rest and len(kube.calls) == calls


@pytest.fixture
def clock() -> SteppedClock:
    """Return time that stands still."""
    return SteppedClock()


def test_concurrent_prefetches_cannot_exceed_the_budget(
    kube: EmulatedKube, clock: SteppedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of six that each fit alone one is stored, and the others are refused by what it takes."""
    listed, together, read = itertools.count(), threading.Barrier(6), kube.list_page

    def list_page(selection: ListSelection, continue_token: str = "") -> ListPage:
        page = read(selection, continue_token)
        if selection.resource is MODEL_PREFETCHES and next(listed) < 6:
            together.wait(20)  # nobody is judged before everybody has seen that nothing is stored
        return page

    monkeypatch.setattr(kube, "list_page", list_page)
    admission = PrefetchAdmission(kube, clock)
    names = [f"model-{number}" for number in range(6)]
    for number, name in enumerate(names):
        add_artifact(kube, name, digest=f"sha256:{number:064}")
    authors = [Author(kube, admission, lookups(kube, clock), name) for name in names]
    for author in authors:
        author.start()

    while any(author.is_alive() for author in authors):
        eventually(lambda: paused(kube, clock, authors), "their wait")
        clock.advance(0.5)
    assert sorted(author.refused or "" for author in authors) == ["", *["spec"] * 5]
    assert len(kube.all(MODEL_PREFETCHES)) == 1


@pytest.mark.parametrize("stored", [True, False])
def test_an_admitted_prefetch_is_waited_for(
    kube: EmulatedKube, clock: SteppedClock, *, stored: bool
) -> None:
    """The wait ends when it is stored or its admission expires."""
    admission = PrefetchAdmission(kube, clock)
    add_artifact(kube, "other", digest=OTHER)
    assert field(admission.validate_prefetch(review(prefetch_spec()), lookups(kube))) == ""
    author = Author(kube, admission, lookups(kube, clock), "other")
    author.start()
    eventually(lambda: paused(kube, clock, [author]), "its wait")
    clock.advance(4)
    eventually(lambda: paused(kube, clock, [author]), "its wait after another look")
    assert author.is_alive()
    if stored:
        add_prefetch(kube)
    clock.advance(1)
    author.join(20)
    assert author.refused == ("spec" if stored else "")


def test_a_change_notification_ends_the_wait(kube: EmulatedKube, clock: SteppedClock) -> None:
    """The review is validated again without the clock advancing."""
    admission, shared = PrefetchAdmission(kube, clock), Lookups(kube, clock)
    add_artifact(kube, "other", digest=OTHER)
    assert admission.validate_prefetch(review(prefetch_spec()), shared.open(8)) == ()
    author = Author(kube, admission, shared.open(8), "other")
    author.start()
    eventually(lambda: paused(kube, clock, [author]), "its wait")
    add_prefetch(kube)
    shared.notify_change()
    author.join(20)
    assert author.refused == "spec"


def test_the_wait_ends_at_the_reviews_deadline(kube: EmulatedKube, clock: SteppedClock) -> None:
    """A review that still depends on another one fails with a retryable error."""
    admission = PrefetchAdmission(kube, clock)
    add_artifact(kube, "other", digest=OTHER)
    assert admission.validate_prefetch(review(prefetch_spec()), lookups(kube)) == ()
    author = Author(kube, admission, Lookups(kube, clock).open(0.25), "other")
    author.start()
    eventually(lambda: paused(kube, clock, [author]), "its wait")
    clock.advance(0.25)
    author.join(20)
    assert author.refused == "other prefetches of this namespace are being stored"


def test_an_admission_stops_counting_once_listed(kube: EmulatedKube, clock: SteppedClock) -> None:
    """A stored one counts as long as it is stored; another namespace's, and a dry run, never."""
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
