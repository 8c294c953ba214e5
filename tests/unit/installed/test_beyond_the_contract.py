"""What our worker does where the contract leaves a choice, on the specification's worlds."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest

from spec_tests import contract
from spec_tests.conditions import served
from spec_tests.scenario import World
from spec_tests.targets import Implementation, ProgramExited
from spec_tests.targets.in_process import InProcess
from spec_tests.warming import PrefetchWorld
from spec_tests.worlds import WorldOptions

CONCURRENCY = "model-store-download-concurrency"


@pytest.fixture
def warming(implementation: Implementation) -> Iterator[PrefetchWorld]:
    """Give a worker with a seeded concurrency, a node without a plugin, and a grant."""
    seeds = {"GPUSTACK_MODEL_STORE_DOWNLOAD_CONCURRENCY": "5"}
    options = WorldOptions(worker=True, plugins=False, seeds=seeds)
    with InProcess(implementation).world(options) as world:
        warming = PrefetchWorld(world)
        warming.register("node-a")
        warming.store()
        warming.binding()
        yield warming


def spec(world: World, section: str, key: str) -> object:
    return world.node.store()["spec"][section].get(key)


def test_other_settings_arrive_beside_an_invalid_one(warming):
    """One bad value holds up no other, and without a stored value the seed applies again."""
    world = warming.world
    world.set_setting(CONCURRENCY, "6")
    world.set_setting(CONCURRENCY, "65")
    world.set_setting("model-artifact-no-proxy", "after.example")
    world.expect("noProxy", partial(spec, world, "hub", "noProxy"), "after.example")
    assert spec(world, "download", "concurrency") == 6
    world.set_setting(CONCURRENCY, None)
    world.expect("concurrency", partial(spec, world, "download", "concurrency"), 5)


def test_a_bad_seed_is_named_by_its_variable_and_not_quoted(implementation):
    """Its value may hold a password."""
    seeds = {"GPUSTACK_MODEL_ARTIFACT_HTTPS_PROXY": "http://user:word@proxy.example"}
    options = WorldOptions(nodes=(), worker=True, seeds=seeds)
    with pytest.raises(ProgramExited) as end, InProcess(implementation).world(options):
        pass
    assert "GPUSTACK_MODEL_ARTIFACT_HTTPS_PROXY" in end.value.log
    assert "user:word" not in end.value.log


def test_refusals_come_at_once_and_name_their_field(warming):
    """So do those that the contract does not ask for: of a store's watermarks, of a blank image."""
    world = warming.world
    hub = {"huggingFace": {"repository": "acme/tiny"}}
    claim = {"persistentVolumeClaim": {"claimName": "weights"}}
    create = partial(world.unresolved, "a", world.default_repository())
    for field, given in (
        ("spec.source", {"source": {**hub, **claim}}),
        ("repository", {"source": {"huggingFace": {"repository": "a/b/c"}}}),
        ("revision", {"source": {"huggingFace": {"repository": "a", "revision": "a b"}}}),
        ("allowPatterns", {"source": claim, "allowPatterns": ["*"]}),
        ("ignorePatterns", {"ignorePatterns": [""]}),
        ("expectedDigest", {"expectedDigest": "abc"}),
    ):
        assert field in warming.refused(create, spec=given)
    for high, low in ((70, 70), (96, 50), (60, 0)):
        marks = {"highPercent": high, "lowPercent": low}
        assert "watermarks" in warming.refused(warming.store, "bad", watermarks=marks)
    settings = f"/apis/gpustack.ai/v1/namespaces/{contract.OPERATOR_NAMESPACE}/settings"
    code, _ = served(world, settings).admin.request(
        "PATCH",
        f"{settings}/model-prefetch-warmup-image",
        {"spec": {"value": ""}},
        content_type="application/merge-patch+json",
    )
    assert code == 422


def test_waiting_pods_follow_the_image_and_go_with_the_artifact(warming):
    """A corrected image reaches Pods that exist; a deleted artifact shows in three conditions."""
    world = warming.world
    wanted = "registry.example/busybox:1.36"
    artifact = world.artifact()
    warming.prefetch(artifact)
    warming.rendered(1)

    def images() -> list[str]:
        return [pod["spec"]["containers"][0]["image"] for pod in warming.pods()]

    world.set_setting("model-prefetch-warmup-image", wanted)
    world.expect("images", images, [wanted], within_seconds=120)
    world.delete(artifact)
    for kind, status in (("Progressing", "False"), ("Degraded", "True"), ("Available", "False")):
        warming.wait(kind, status)
    world.expect("images", images, [])


def test_a_changed_prefetch_warms_a_lapsed_copy_again(warming):
    """Its owner has asked anew."""
    artifact = warming.world.artifact()
    warming.prefetch(artifact, retention={"ttlAfterLastUse": "48h"})
    warming.report("node-a", warming.entry(artifact, unused_hours=90))
    warming.wait("Lapsed", "True")
    warming.report("node-a")
    warming.world.expect("Pods", warming.pods, [])
    warming.change("ModelPrefetch", "warm", retention={"ttlAfterLastUse": "72h"})
    warming.rendered(1)
    warming.wait("Lapsed", "False")
