"""After a restart, the specification's tests go on only when the new worker acts."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from conformance import embedded
from gpustack_delivery.kube.leader import Elector
from gpustack_delivery.worker.options import WorkerOptions
from spec_tests import contract
from spec_tests.scenario import World
from spec_tests.targets.in_process import InProcess
from spec_tests.worlds import WorldOptions


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch, implementation) -> Iterator[World]:
    """Yield a test cluster whose worker, like a Go worker, keeps its 15-second Lease on exit."""
    monkeypatch.setattr(Elector, "_release", lambda _: None)
    monkeypatch.setattr(
        embedded, "WorkerOptions", lambda **given: replace(WorkerOptions(**given), lease_seconds=15)
    )
    with InProcess(implementation).world(WorldOptions(nodes=(), worker=True)) as world:
        yield world


def test_a_restart_lasts_until_the_new_worker_has_won_its_election(world: World) -> None:
    """`restart_worker` returns once the new worker leads, so a new artifact resolves at once.

    Its wait sends no hub request and leaves no artifact behind.
    """
    began = world.now()
    world.restart_worker()
    assert 15 <= world.now() - began <= 30
    assert world.hub_requests() == []
    assert world.api.list(contract.API, "ModelArtifact") == []
    began = world.now()
    world.artifact()
    assert world.now() - began <= 1


def test_a_default_status_is_no_sign_of_the_new_worker(world: World, monkeypatch) -> None:
    """`restart_worker` keeps waiting while an artifact has only its CRD's default status."""
    pending = {"type": "Resolved", "status": "False", "reason": "Pending"}
    get = world.api.get
    default = {"status": {"observedGeneration": -1, "conditions": [pending]}}
    monkeypatch.setattr(world.api, "get", lambda *what, **where: default | get(*what, **where))
    began = world.now()
    world.restart_worker()
    assert world.now() - began >= 15
