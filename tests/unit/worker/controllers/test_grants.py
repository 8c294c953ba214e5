"""A ModelGrant ends with its namespace, and with nothing else."""

import pytest

from gpustack_delivery.api_types.grant import GrantSpec
from gpustack_delivery.api_types.resources import MODEL_GRANTS, NAMESPACES
from gpustack_delivery.worker.controllers.imports.grants import Grants
from tests.unit.decisions.builders import DIGEST
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.worker.harness import ControllerHarness

GRANT = GrantSpec("team-a", DIGEST).to_object()


def running(kube: EmulatedKube) -> ControllerHarness:
    run = ControllerHarness(kube)
    run.controllers.append(Grants(run.context))
    return run


def granting(**metadata: object) -> EmulatedKube:
    """Return a cluster with a grant for team-a, which a worker has seen."""
    kube = EmulatedKube()
    kube.create(MODEL_GRANTS, GRANT | {"metadata": {"name": "grant", **metadata}})
    with running(kube):
        return kube


def make_namespace_anew(kube: EmulatedKube) -> None:
    kube.put(NAMESPACES, {"metadata": {"name": "team-a", "uid": "next"}})


def test_a_grant_gets_no_owner() -> None:
    """Argo CD would not prune it, so removing it from git would withdraw nothing."""
    (grant,) = granting().all(MODEL_GRANTS)
    assert "ownerReferences" not in grant["metadata"]


def test_a_grant_that_another_object_owns_ends_with_its_namespace() -> None:
    owner = {"apiVersion": "example.com/v1", "kind": "Team", "name": "a", "uid": "a"}
    kube = granting(ownerReferences=[owner])
    with running(kube) as run:
        kube.remove(NAMESPACES, "team-a")
        run.settle()
        assert kube.all(MODEL_GRANTS) == []


@pytest.mark.parametrize("is_made_anew", [True, False])
def test_a_new_leader_ends_the_grant_of_a_namespace_that_is_gone(*, is_made_anew: bool) -> None:
    kube = granting()
    kube.remove(NAMESPACES, "team-a")
    if is_made_anew:
        make_namespace_anew(kube)
    with running(kube):
        assert kube.all(MODEL_GRANTS) == []


def test_a_restored_grant_belongs_to_the_restored_namespace() -> None:
    (saved,) = granting().all(MODEL_GRANTS)
    del saved["metadata"]["resourceVersion"]
    kube = EmulatedKube()
    make_namespace_anew(kube)
    kube.create(MODEL_GRANTS, saved)
    with running(kube):
        assert kube.stored(MODEL_GRANTS, "grant")["status"] == {"namespaceUID": "next"}


def test_a_stale_cache_of_namespaces_ends_no_grant() -> None:
    kube = EmulatedKube()
    with running(kube) as run:
        run.informers.namespace_uids.stop()
        make_namespace_anew(kube)
        kube.create(MODEL_GRANTS, GRANT)
        run.advance(60)
        assert [one["status"] for one in kube.all(MODEL_GRANTS)] == [{"namespaceUID": "next"}]
