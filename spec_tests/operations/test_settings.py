"""operations#where-the-configuration-comes-from: defaults from the worker's environment."""

import pytest

from spec_tests.judging import WITH_ADDITION
from spec_tests.scenario import Worlds
from spec_tests.targets import ProgramExited
from spec_tests.warming import PrefetchWorld

pytestmark = pytest.mark.worker

CONCURRENCY = "GPUSTACK_MODEL_STORE_DOWNLOAD_CONCURRENCY"


@pytest.mark.rule("OP-SET-02")
@pytest.mark.parametrize(
    ("variable", "wrong"),
    [
        (CONCURRENCY, "65"),
        ("GPUSTACK_MODEL_STORE_HIGH_WATERMARK", "96"),
        ("GPUSTACK_MODEL_STORE_LOW_WATERMARK", "80"),
        ("GPUSTACK_MODEL_STORE_DOWNLOAD_BANDWIDTH", "fast"),
        ("GPUSTACK_MODEL_ARTIFACT_HTTPS_PROXY", "http://user:word@proxy.example"),
        ("GPUSTACK_MODEL_ARTIFACT_REVALIDATE_INTERVAL", "59s"),
    ],
)
@WITH_ADDITION
def test_an_invalid_seed_stops_the_worker(
    worlds: Worlds, variable: str, wrong: str, *, addition: bool
) -> None:
    """The worker is started with an invalid default in its environment. It must exit. Beyond the
    contract, its log must name the variable or the Setting.
    """
    try:
        worlds(nodes=(), worker=True, seeds={variable: wrong})
    except ProgramExited as end:
        log = end.log
    else:
        pytest.fail(f"the worker must refuse to start with {variable}={wrong}, but it started")
    if addition:
        setting = variable.removeprefix("GPUSTACK_").lower().replace("_", "-")
        assert variable in log or setting in log, (
            f"the log must name {variable} or {setting}, but ends with {log[-300:]!r}"
        )


@pytest.mark.rule("OP-SET-02")
def test_a_seed_replaces_the_default(worlds: Worlds) -> None:
    """Environment variables set the defaults of three Settings, and a value is then stored for one.
    Nodes must get those defaults, and the stored value must override its default, also after a
    restart.
    """
    # The high watermark is valid only together with the low one.
    seeds = {
        CONCURRENCY: "5",
        "GPUSTACK_MODEL_STORE_HIGH_WATERMARK": "60",
        "GPUSTACK_MODEL_STORE_LOW_WATERMARK": "50",
    }
    world = worlds(worker=True, plugins=False, seeds=seeds)
    PrefetchWorld(world).register("node-a")

    def configured() -> dict[str, int]:
        spec = world.node.store()["spec"]
        return {"concurrency": spec["download"]["concurrency"], **spec["watermarks"]}

    expected = {"concurrency": 5, "highPercent": 60, "lowPercent": 50}
    assert configured() == expected, f"the node's spec with the environment {seeds}"
    world.set_setting("model-store-download-concurrency", "8")
    expected["concurrency"] = 8
    world.expect("the node's spec after a concurrency of 8 was stored", configured, expected)
    world.restart_worker()
    world.stay_idle(5)
    assert configured() == expected, "the node's spec with a stored value, after a restart"
