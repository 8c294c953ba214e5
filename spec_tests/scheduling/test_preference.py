"""scheduling#placement-of-node-delivered-models: which nodes a Pod asks for."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import pytest

from spec_tests import contract
from spec_tests.consumers import (
    TEMPLATE,
    Created,
    deploy,
    instance,
    preferred,
    rendered,
    report_model,
)
from spec_tests.contract import one_file
from spec_tests.judging import WITH_ADDITION
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import only
from spec_tests.warming import registered

NODES: Final = ("node-a", "node-b", "node-c")
MANY_NODES: Final = tuple(f"node-{number:02d}" for number in range(18))


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a world of three nodes."""
    return registered(worlds, NODES).world


@pytest.fixture
def artifact(world: World) -> Artifact:
    """Give a resolved artifact."""
    return world.artifact()


@pytest.mark.rule("SC-PRF-01")
def test_each_digest_with_a_holder_adds_one_term(world: World, artifact: Artifact) -> None:
    """Two artifacts of one digest share a term, another has its own, an uncached one none."""
    world.artifact("twin")
    other, _ = (
        world.artifact(
            name, repository=world.repository(f"acme/{name}", one_file("a.bin", content))
        )
        for name, content in (("other", b"other"), ("uncached", b"uncached"))
    )
    report_model(world, "node-a", artifact)
    report_model(world, "node-b", other)
    pod = rendered(world, instance(world, artifact.name, "twin", "other", "uncached"))
    assert sorted(preferred(pod)) == [["node-a"], ["node-b"]]


@pytest.mark.rule("SC-PRF-01")
def test_a_term_names_the_16_best_holders(worlds: Worlds) -> None:
    """Of eighteen holders, the least recently used and the last by name are left out."""
    world = registered(worlds, MANY_NODES).world
    artifact = world.artifact()
    oldest, *others, last_by_name, newest, mounting = MANY_NODES
    report_model(world, oldest, artifact, lastUsedTime="2025-12-02T00:00:00Z")
    for node in (*others, last_by_name):
        report_model(world, node, artifact, lastUsedTime="2025-12-03T00:00:00Z")
    report_model(world, newest, artifact, lastUsedTime="2025-12-04T00:00:00Z")
    report_model(world, mounting, artifact, lastUsedTime="2025-12-01T00:00:00Z", referenced=True)
    hosts = only(preferred(rendered(world, deploy(world, artifact.name))), "preferred term")
    assert sorted(hosts) == [*others, newest, mounting]


def lose_driver(world: World, node: str) -> None:
    """Take the driver from a node's CSINode."""
    found = world.api.get("storage.k8s.io/v1", "CSINode", node)
    found["spec"] = {"drivers": []}
    world.api.update(found)
    world.advance(0)


@pytest.mark.rule("SC-PRF-02")
def test_only_ready_nodes_with_a_complete_copy_are_preferred(worlds: Worlds) -> None:
    """A node is preferred only with the driver, Ready=True and a complete copy."""
    world = registered(worlds, ("holder", "no-driver", "not-ready", "downloading", "failed")).world
    artifact = world.artifact()
    for node in world.nodes:
        report_model(world, node, artifact)
    lose_driver(world, "no-driver")
    report_model(world, "not-ready", artifact, ready=False)
    report_model(world, "downloading", artifact, state="Downloading")
    report_model(world, "failed", artifact, state="Failed", reason="SourceUnavailable")
    assert preferred(rendered(world, deploy(world, artifact.name))) == [["holder"]]


@pytest.mark.rule("NS-REQ-04")
@pytest.mark.parametrize("consumer", [deploy, instance])
@WITH_ADDITION
def test_a_holder_is_preferred_and_not_required(
    world: World, artifact: Artifact, consumer: Callable[[World, str], Created], *, addition: bool
) -> None:
    """The Pod prefers the node that holds its digest, and may run on any other."""
    report_model(world, "node-c", artifact)
    pod = rendered(world, consumer(world, artifact.name))
    assert preferred(pod) == [["node-c"]]
    if addition:
        assert_only_preferences(pod, 1)


def assert_only_preferences(pod: dict[str, Any], count: int) -> None:
    """Check that so many preferred terms are all that places a Pod."""
    terms = {kind: len(found) for kind, found in pod["spec"]["affinity"]["nodeAffinity"].items()}
    assert terms == {"preferredDuringSchedulingIgnoredDuringExecution": count}
    assert not pod["spec"].get("nodeSelector")


@pytest.mark.rule("NS-REQ-04")
@pytest.mark.feature("additions")
def test_the_preference_is_added_to_the_templates_affinity(
    world: World, artifact: Artifact
) -> None:
    """The template's own preferences are kept, and no requirement is added."""
    own: dict[str, Any] = {
        "weight": 7,
        "preference": {
            "matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": ["elsewhere"]}
            ]
        },
    }
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [own]}}
    template = {"spec": {**TEMPLATE["spec"], "affinity": affinity}}
    report_model(world, "node-c", artifact)
    pod = rendered(world, deploy(world, artifact.name, template))
    assert sorted(preferred(pod)) == [["elsewhere"], ["node-c"]]
    assert_only_preferences(pod, 2)
    assert contract.DRIVER in str(pod["spec"]["volumes"])
