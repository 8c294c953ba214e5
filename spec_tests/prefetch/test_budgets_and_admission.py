"""prefetch#budgets-and-admission: quota accounting and admission."""

from __future__ import annotations

from typing import Final

import pytest

from emulator.hubs.broken_bodies import Stall
from spec_tests.contract import one_file, pseudo_random
from spec_tests.pods import Artifact
from spec_tests.scenario import Worlds
from spec_tests.warming import PrefetchWorld

NODES: Final = ("node-a", "node-b")
TREE_10K: Final = one_file("model.bin", pseudo_random(10_000, seed=3))


@pytest.fixture
def warming(worlds: Worlds) -> PrefetchWorld:
    """Give a worker, two nodes whose plugins deliver, and a store over both."""
    warming = PrefetchWorld(worlds(nodes=NODES, worker=True))
    warming.store()
    return warming


@pytest.fixture
def granted(worlds: Worlds) -> PrefetchWorld:
    """Give a worker, two nodes without plugins, and a grant of 30,000 bytes over both."""
    warming = PrefetchWorld(worlds(nodes=NODES, worker=True, plugins=False))
    warming.label("node-a", {"pool": "a"})
    warming.store()
    warming.binding(quota=30_000)
    return warming


def artifact_10k(
    warming: PrefetchWorld, name: str = "ten", seed: int = 3, namespace: str = "team-a"
) -> Artifact:
    """Create an artifact of ten thousand bytes."""
    tree = one_file("model.bin", pseudo_random(10_000, seed=seed))
    repository = warming.world.repository(f"acme/{name}-{namespace}", tree)
    return warming.world.artifact(name, repository=repository, namespace=namespace)


def until_used(warming: PrefetchWorld, wanted: int | None, namespace: str = "team-a") -> None:
    """Wait until a grant's measured figure is the wanted one."""
    warming.world.until(
        lambda: warming.used(namespace=namespace) == wanted, f"{wanted} used", within_seconds=120
    )


@pytest.mark.rule("MP-BUD-01", "MP-BUD-03")
def test_usage_counts_each_digest_once_per_node(
    warming: PrefetchWorld,
) -> None:
    """Zero at first, then full size times holders; two artifacts of one tree count once."""
    warming.binding()
    until_used(warming, 0)
    first = artifact_10k(warming)
    warming.prefetch(first)
    until_used(warming, 20_000)
    twin = warming.world.artifact(
        "twin", repository=warming.world.repository("acme/twin", TREE_10K)
    )
    assert twin.digest == first.digest
    warming.prefetch(twin, "second")
    warming.wait("Available", "True", "second")
    warming.world.advance(60)
    assert warming.used() == 20_000


@pytest.mark.rule("MP-BUD-01")
def test_an_entry_counts_in_full_in_any_state(warming: PrefetchWorld) -> None:
    """A copy that is still downloading counts with its full size."""
    warming.binding()
    artifact = artifact_10k(warming)
    warming.world.hub.faults.add(Stall(offset=100))
    warming.prefetch(artifact)
    until_used(warming, 20_000)
    states = {warming.world.nodes[node].entry(artifact.digest)["state"] for node in NODES}
    assert states == {"Downloading"}
    warming.world.hub.faults.clear()
    warming.world.hub.faults.release()


@pytest.mark.rule("MP-BUD-01")
def test_a_copy_on_a_non_target_node_counts(warming: PrefetchWorld) -> None:
    """A node that holds the digest by a consumer's mount is charged as well."""
    warming.label("node-a", {"pool": "a"})
    warming.binding()
    artifact = artifact_10k(warming)
    warming.prefetch(artifact, placement={"nodeSelector": {"matchLabels": {"pool": "a"}}})
    until_used(warming, 10_000)
    warming.world.nodes["node-b"].mount(artifact)
    until_used(warming, 20_000)


@pytest.mark.rule("MP-BUD-02")
def test_a_shared_tree_counts_fully_in_each_namespace(warming: PrefetchWorld) -> None:
    """A tree that two namespaces prefetch counts in full for each."""
    warming.binding()
    warming.binding(namespace="team-b")
    warming.prefetch(artifact_10k(warming))
    warming.prefetch(artifact_10k(warming, namespace="team-b"), namespace="team-b")
    until_used(warming, 20_000)
    until_used(warming, 20_000, "team-b")


@pytest.mark.rule("MP-BUD-03", "MP-BUD-04")
def test_usage_is_unknown_while_an_artifact_is_unresolved(granted: PrefetchWorld) -> None:
    """The figure is absent, not zero, and OverQuota is Unknown, until the artifact resolves."""
    repository = granted.world.repository("acme/later", TREE_10K)
    granted.world.hub.remove_repository("acme/later")
    later = granted.world.unresolved("later", repository)
    granted.prefetch(later)
    granted.wait("OverQuota", "Unknown", "grant", "ModelStoreBinding")
    assert granted.used() is None
    granted.world.hub.add_repository("acme/later", TREE_10K.contents())
    granted.world.advance(600)
    granted.wait("OverQuota", "False", "grant", "ModelStoreBinding")
    assert granted.used() == 0


@pytest.mark.rule("MP-BUD-04", "MP-BUD-10")
def test_a_late_resolution_can_exceed_the_quota(warming: PrefetchWorld) -> None:
    """An artifact admitted while unresolved makes the binding OverQuota once it is delivered."""
    warming.binding(quota=15_000)
    repository = warming.world.repository("acme/later", TREE_10K)
    warming.world.hub.remove_repository("acme/later")
    later = warming.world.unresolved("later", repository)
    warming.prefetch(later)
    warming.world.hub.add_repository("acme/later", TREE_10K.contents())
    warming.world.advance(600)
    warming.wait("OverQuota", "True", "grant", "ModelStoreBinding")
    until_used(warming, 20_000)


@pytest.mark.rule("MP-BUD-04")
def test_an_exactly_used_quota_is_within_budget(warming: PrefetchWorld) -> None:
    """Usage equal to the quota is not OverQuota."""
    warming.binding(quota=20_000)
    warming.prefetch(artifact_10k(warming))
    until_used(warming, 20_000)
    warming.wait("OverQuota", "False", "grant", "ModelStoreBinding")


@pytest.mark.rule("MP-BUD-05")
def test_a_missing_artifact_is_refused(granted: PrefetchWorld) -> None:
    """A prefetch of a missing artifact is refused, on creation and on update."""
    granted.refused(granted.prefetch, "nothing")
    granted.prefetch(artifact_10k(granted))
    granted.refused(granted.change, "ModelPrefetch", "warm", artifactRef={"name": "nothing"})


@pytest.mark.rule("MP-BUD-06")
def test_a_missing_binding_is_refused(granted: PrefetchWorld) -> None:
    """A prefetch with a missing binding is refused, on creation and on update."""
    artifact = artifact_10k(granted)
    absent = {"name": "absent"}
    granted.refused(granted.prefetch, artifact, bindingRef=absent)
    granted.prefetch(artifact)
    granted.refused(granted.change, "ModelPrefetch", "warm", bindingRef=absent)


@pytest.mark.rule("MP-BUD-07")
def test_targets_outside_the_binding_are_refused(granted: PrefetchWorld) -> None:
    """Every target must be selected by a store of the binding."""
    artifact = artifact_10k(granted)
    granted.store("small", {"pool": "a"})
    granted.binding("narrow", stores=("small",))
    narrow = {"name": "narrow"}
    granted.refused(granted.prefetch, artifact, bindingRef=narrow)
    inside = {"nodeSelector": {"matchLabels": {"pool": "a"}}}
    granted.prefetch(artifact, bindingRef=narrow, placement=inside)


@pytest.mark.rule("MP-BUD-08")
def test_pinning_requires_allow_pinned(granted: PrefetchWorld) -> None:
    """It is refused, on creation and on update, until the binding allows it."""
    artifact = artifact_10k(granted)
    pinned = {"pinned": True}
    granted.refused(granted.prefetch, artifact, retention=pinned)
    granted.prefetch(artifact)
    granted.refused(granted.change, "ModelPrefetch", "warm", retention=pinned)
    granted.change("ModelStoreBinding", "grant", allowPinned=True)
    granted.change("ModelPrefetch", "warm", retention=pinned)
    granted.prefetch(artifact, "other", retention=pinned)


@pytest.mark.rule("MP-BUD-09")
def test_projected_usage_over_the_budget_is_refused(granted: PrefetchWorld) -> None:
    """Size times the widest node count of each distinct digest must fit, to the byte."""
    one = {"nodeSelector": {"matchLabels": {"pool": "a"}}}
    first, second = artifact_10k(granted), artifact_10k(granted, "second", seed=4)
    granted.prefetch(first)
    granted.prefetch(first, "narrower", placement=one)
    granted.refused(granted.prefetch, second, "other")
    granted.prefetch(second, "other", placement=one)
    third = artifact_10k(granted, "third", seed=5)
    granted.refused(granted.prefetch, third, "third", placement=one)
    everywhere = {"nodeSelector": {"matchLabels": None}}
    granted.refused(granted.change, "ModelPrefetch", "other", placement=everywhere)


@pytest.mark.rule("MP-BUD-10")
def test_an_unresolved_artifact_counts_as_zero_at_admission(granted: PrefetchWorld) -> None:
    """An unresolved artifact is admitted, and counts as zero against the budget."""
    huge = one_file("model.bin", pseudo_random(100_000, seed=6))
    repository = granted.world.repository("acme/huge", huge)
    granted.world.hub.remove_repository("acme/huge")
    granted.prefetch(granted.world.unresolved("huge", repository), "huge")
    granted.prefetch(artifact_10k(granted))
    granted.refused(granted.prefetch, artifact_10k(granted, "second", seed=4), "other")
