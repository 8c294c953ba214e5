"""What our worker does where the contract leaves a choice."""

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
    """Yield a world with a worker, a ModelStoreBinding and a node without a plugin.

    The worker's environment sets the download concurrency to 5.
    """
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


def test_an_invalid_setting_does_not_block_other_settings(warming):
    world = warming.world
    world.set_setting(CONCURRENCY, "6")
    world.set_setting(CONCURRENCY, "65")
    world.set_setting("model-artifact-no-proxy", "after.example")
    world.expect("noProxy", partial(spec, world, "hub", "noProxy"), "after.example")
    assert spec(world, "download", "concurrency") == 6
    world.set_setting(CONCURRENCY, None)
    world.expect("concurrency", partial(spec, world, "download", "concurrency"), 5)


def test_an_invalid_environment_variable_is_logged_without_its_value(implementation):
    """The value may hold a password."""
    seeds = {"GPUSTACK_MODEL_ARTIFACT_HTTPS_PROXY": "http://user:word@proxy.example"}
    options = WorldOptions(nodes=(), worker=True, seeds=seeds)
    with pytest.raises(ProgramExited) as end, InProcess(implementation).world(options):
        pass
    assert "GPUSTACK_MODEL_ARTIFACT_HTTPS_PROXY" in end.value.log
    assert "user:word" not in end.value.log


def test_invalid_objects_are_refused_with_the_name_of_the_field(warming):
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


def test_warm_up_pods_get_a_changed_image_and_are_deleted_with_the_artifact(warming):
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


def test_changing_a_lapsed_prefetch_starts_a_warm_up_pod_again(warming):
    artifact = warming.world.artifact()
    warming.prefetch(artifact, retention={"ttlAfterLastUse": "48h"})
    warming.report("node-a", warming.entry(artifact, unused_hours=90))
    warming.wait("Lapsed", "True")
    warming.report("node-a")
    warming.world.expect("Pods", warming.pods, [])
    warming.change("ModelPrefetch", "warm", retention={"ttlAfterLastUse": "72h"})
    warming.rendered(1)
    warming.wait("Lapsed", "False")
