"""operations#where-the-configuration-comes-from: defaults from the worker's environment."""

from __future__ import annotations

import pytest

from spec_tests.scenario import Worlds
from spec_tests.targets import ProgramExited
from spec_tests.warming import PrefetchWorld

CONCURRENCY = "GPUSTACK_MODEL_STORE_DOWNLOAD_CONCURRENCY"


@pytest.mark.rule("OP-SET-02")
@pytest.mark.parametrize(
    ("variable", "wrong"),
    [
        (CONCURRENCY, "65"),
        ("GPUSTACK_MODEL_STORE_HIGH_WATERMARK", "70"),
        ("GPUSTACK_MODEL_ARTIFACT_HTTPS_PROXY", "http://user:word@proxy.example"),
        ("GPUSTACK_MODEL_ARTIFACT_REVALIDATE_INTERVAL", "59s"),
    ],
)
def test_an_invalid_seed_stops_the_worker_and_is_named(
    worlds: Worlds, variable: str, wrong: str
) -> None:
    """The worker exits at startup, and its log names the variable but not the value."""
    with pytest.raises(ProgramExited) as end:
        worlds(worker=True, plugins=False, seeds={variable: wrong})
    assert variable in str(end.value)
    assert "user:word" not in str(end.value)


@pytest.mark.rule("OP-SET-02")
def test_a_seed_applies_only_without_a_stored_value(worlds: Worlds) -> None:
    """A seed replaces the built-in default, and a stored value overrides both."""
    world = worlds(worker=True, plugins=False, seeds={CONCURRENCY: "5"})
    PrefetchWorld(world).register("node-a")

    def concurrency() -> int:
        return int(world.node.store()["spec"]["download"]["concurrency"])

    assert concurrency() == 5
    world.set_setting("model-store-download-concurrency", "6")
    world.until(lambda: concurrency() == 6, "the stored value", within_seconds=60)
    world.set_setting("model-store-download-concurrency", None)
    world.until(lambda: concurrency() == 5, "the seed again", within_seconds=60)
