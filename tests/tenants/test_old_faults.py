"""The histories find the faults of 0.6.0. Each test puts one back, and expects a history to fail.

A test begins with a seed that shows its fault early. After a change to the steps it goes on to the
next seeds, which is slow: `pytest -rP` then prints the seed to write down.
"""

import pytest

from gpustack_delivery.decisions.entitlement import Entitlement, entitlement
from gpustack_delivery.decisions.prefetches import allotment
from gpustack_delivery.node import gate
from gpustack_delivery.node.csi import mounting
from gpustack_delivery.node.plugin import Plugin
from gpustack_delivery.sources import huggingface
from gpustack_delivery.store.owner.handler import Handler
from gpustack_delivery.worker.admission import pods
from gpustack_delivery.worker.controllers import shares
from gpustack_delivery.worker.controllers.imports.grants import Grants
from tests.mutants.seams import Mutation, Patch, do_nothing, never, replacing, wrapping
from tests.tenants.history import POOLS, history

pytestmark = pytest.mark.slow
STEPS = 60


def remembers_rights(patch: Patch) -> None:
    recorded = set()

    def judge(artifact, *objects, **settings):
        right = artifact.metadata.namespace, artifact.status.digest
        if found := entitlement(artifact, *objects, **settings):
            recorded.add(right)
        return found or (Entitlement.CONFIRMED if right in recorded else None)

    patch.setattr(gate, "entitlement", judge)


def opens_imports_to_all(patch: Patch) -> None:
    imported = set()

    @wrapping(Handler, "_publish")
    def records(publish, handler, digest, replaces):
        imported.add(digest)
        publish(handler, digest, replaces)

    def judge(artifact, *objects, trusts_digests):
        return entitlement(artifact, *objects, trusts_digests=artifact.status.digest in imported)

    records(patch)
    patch.setattr(gate, "entitlement", judge)


@replacing(gate, "entitlement")
def ignores_grants(artifact, artifacts, _grants, *, trusts_digests):
    return entitlement(artifact, artifacts, (), trusts_digests=trusts_digests)


def leaves_rights_to_the_next_tenant(patch: Patch) -> None:
    patch.setattr(Grants, "_reconcile", do_nothing)


def mounts_while_cut_off(patch: Patch) -> None:
    patch.setattr(Plugin, "_cut_off", do_nothing)


def names_nodes_to_anybody(patch: Patch) -> None:
    patch.setattr(pods, "is_entitled", lambda _status: True)


def prefetches_by_digest_alone(patch: Patch) -> None:
    patch.setattr(shares, "is_withheld", never)
    patch.setattr(shares, "is_entitled", lambda _status: True)
    patch.setattr(allotment, "entitled_digest", lambda one: one and one.status.digest)


@wrapping(shares.Shares, "_nodes_of")
def prefetches_on_any_pool(nodes_of, controller, _store_names):
    return nodes_of(controller, POOLS)


@replacing(allotment._Budget, "take")
def prefetches_beyond_the_quota(_budget, _request, _node, **_options):
    return True


def takes_a_listing_for_access(patch: Patch) -> None:
    patch.setattr(huggingface, "prove_weights", lambda *_, **__: None)


@replacing(mounting, "mount_credential")
def sends_any_secret(permit, secret):
    return permit.source.credential(secret)


FAULTS = [
    (remembers_rights, "model", 85),
    (opens_imports_to_all, "model", 24),
    (ignores_grants, "denial", 289),
    (leaves_rights_to_the_next_tenant, "warm-up", 5568),
    (mounts_while_cut_off, "model on a cut-off node", 211),
    (names_nodes_to_anybody, "node's name", 240),
    (prefetches_by_digest_alone, "pin", 273),
    (prefetches_on_any_pool, "pin", 183),
    (prefetches_beyond_the_quota, "quota", 225),
    (takes_a_listing_for_access, "model", 56),
    (sends_any_secret, "Secret", 82),
]


def shows(kind: str, seed: int) -> bool:
    with history(seed) as played:
        return any(fault.kind == kind for fault in played.run(STEPS))


@pytest.mark.parametrize(("fault", "kind", "first_seed"), FAULTS)
def test_a_history_finds(fault: Mutation, kind: str, first_seed: int, monkeypatch: Patch) -> None:
    fault(monkeypatch)
    seed = next((one for one in range(first_seed, first_seed + 100) if shows(kind, one)), None)
    print("found by seed", seed)  # noqa: T201 - to be written down
    assert seed is not None
