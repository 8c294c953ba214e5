"""Collection and reservations on a real cache: what goes, what stays, and who is admitted."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest

from gpustack_delivery.node.attempts import Attempts
from gpustack_delivery.node.collector import CollectionResult
from gpustack_delivery.vocabulary.resources import NODE_MODEL_STORES
from spec_tests.waiting import eventually
from tests.unit.node.stage import NODE, Stage

KIB = 1024
GRACE = 601.0
DAY = 24 * 3600.0


def size_of(root: Path) -> int:
    """Return the bytes of every model file under a cache, whatever moves meanwhile."""
    total = 0
    for part in ("published/*/tree/**/*", "partial/*/*/tree/**/*"):
        with suppress(FileNotFoundError):
            total += sum(p.stat().st_size for p in root.glob(part) if p.is_file())
    return total


def small_disk(stage: Stage, total: int) -> None:
    """Give the cache a small filesystem of its own that fills with what lies in it."""
    stage.disk.total_bytes = total
    stage.disk.devices = {stage.cache: "8:2"}
    stage.mounts.device = "8:2"
    stage.disk.measure = lambda: size_of(stage.cache)


def model(stage: Stage, name: str, size: int = 10 * KIB) -> str:
    """Put an artifact whose files have a size."""
    content = name.encode().ljust(size, b".")
    return stage.artifact(name, repository=f"org/{name}", files={"weights": content})


def use(stage: Stage, digest: str, name: str) -> None:
    """Mount and unmount a model, so that it lies in the cache unreferenced."""
    stage.mounted(digest, name, name=name)
    # An attempt notes the use after it has published: not when time has been moved meanwhile.
    plugin = stage.plugin
    assert plugin is not None
    eventually(lambda: plugin._attempts.running() == (), "the attempt's end")
    assert stage.unpublish(name) == ("OK", "")


def collect(stage: Stage) -> CollectionResult:
    """Run a collection now."""
    assert stage.plugin is not None
    return stage.plugin._collector.collect()


def published(stage: Stage, *digests: str) -> list[bool]:
    """Say which digests are published."""
    return [stage.tree(digest).exists() for digest in digests]


@pytest.mark.parametrize("how", ["unmounted before it", "mounts that it ended"])
def test_the_grace_outlives_a_restart(stage: Stage, how: str) -> None:
    """The grace period continues after a restart, also for trees that a reboot unmounted."""
    small_disk(stage, 100 * KIB)
    stage.configure(watermarks={"highPercent": 60, "lowPercent": 1})
    stage.start()
    digest = model(stage, "a")
    use(stage, digest, "a")
    stage.clock.advance(3600 - stage.clock.now() % 60)
    stage.mounted(digest, "a", name="a")
    stage.clock.advance(50)
    if how == "unmounted before it":
        assert stage.unpublish("a") == ("OK", "")
    else:
        stage.clock.advance(GRACE)
    stage.stop()
    stage.mounts.mounts.clear()
    stage.start()
    stage.clock.advance(GRACE - 40)
    stage.disk.used_bytes = 90 * KIB
    eventually(lambda: collect(stage).skipped == "", "a collection")
    assert published(stage, digest) == [True]
    stage.clock.advance(40)
    assert collect(stage).skipped == ""
    assert published(stage, digest) == [False]


def test_a_held_tree_is_not_removed(stage: Stage) -> None:
    """It is protected between the lookup and the bind mount."""
    small_disk(stage, 100 * KIB)
    stage.configure(watermarks={"highPercent": 2, "lowPercent": 1})
    stage.disk.total_bytes = 10_000 * KIB
    digest = model(stage, "a")
    stage.start()
    use(stage, digest, "a")
    stage.clock.advance(GRACE)
    assert stage.plugin is not None
    with stage.plugin._cache.trees.hold(digest) as tree:
        assert tree is not None
        stage.disk.used_bytes = 9_000 * KIB  # from here on the plugin's own rounds want it, too
        collect(stage)
        assert tree.is_dir()
    collect(stage)
    assert published(stage, digest) == [False]


def test_a_tree_delivered_again_has_its_grace(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The plugin is killed after the publication; the use on record is the damaged tree's."""
    small_disk(stage, 100 * KIB)
    stage.configure(watermarks={"highPercent": 60, "lowPercent": 1})
    digest = model(stage, "a")
    stage.start()
    use(stage, digest, "a")
    stage.clock.advance(3 * DAY)
    monkeypatch.setattr(Attempts, "_record_outcome", lambda *_: None)
    (stage.tree(digest) / "weights").unlink()
    assert stage.publish(digest, "b", name="a")[0] == "ABORTED"
    eventually(lambda: published(stage, digest) == [True], "the publication")
    stage.stop()
    stage.start()
    stage.disk.used_bytes = 90 * KIB
    eventually(lambda: collect(stage).skipped == "", "a collection")
    assert published(stage, digest) == [True]


def test_pins_outlive_their_node_store(stage: Stage) -> None:
    """A node that registers anew has a store without pins, until the worker has written them."""
    small_disk(stage, 100 * KIB)
    marks = {"highPercent": 60, "lowPercent": 1}
    digest = model(stage, "a")
    stage.configure(watermarks=marks, pinned=[digest])
    stage.start()
    use(stage, digest, "a")
    stage.clock.advance(GRACE)
    stage.disk.used_bytes = 90 * KIB
    assert collect(stage).nothing_to_remove
    stage.stop()
    stage.kube.remove(NODE_MODEL_STORES, NODE)
    stage.configure(watermarks=marks)
    stage.start()
    eventually(lambda: collect(stage).nothing_to_remove, "a collection")
    assert published(stage, digest) == [True]
    stage.clock.advance(GRACE)
    assert not collect(stage).skipped
    assert published(stage, digest) == [False]


@pytest.mark.parametrize("ended", [False, True])
def test_a_tree_that_is_mounted_after_it_was_chosen_stays(stage: Stage, *, ended: bool) -> None:
    """References and uses are checked again at removal: earlier removals may take minutes."""
    small_disk(stage, 100 * KIB)
    stage.configure(watermarks={"highPercent": 60, "lowPercent": 1})
    digest = model(stage, "a")
    stage.start()
    use(stage, digest, "a")
    stage.clock.advance(GRACE)
    measured: list[int] = []

    def measure() -> int:
        # The second measurement of the usage comes between the choice and the removal.
        measured.append(1)
        if len(measured) == 2:
            assert stage.publish(digest, "late", name="a") == ("OK", "")
            assert not ended or stage.unpublish("late") == ("OK", "")
        return 90 * KIB

    assert stage.plugin is not None
    stage.plugin._reporter.stop()
    stage.disk.measure = measure
    assert collect(stage).nothing_to_remove
    assert published(stage, digest) == [True]


@pytest.mark.parametrize("cause", ["references", "configuration", "none"])
def test_a_collection_that_must_not_run_removes_nothing_and_says_why(
    stage: Stage, cause: str
) -> None:
    """Not even a stale partial; under an earlier spec's watermarks least of all."""
    small_disk(stage, 100 * KIB)
    stage.configure(watermarks={"highPercent": 20, "lowPercent": 1})
    stage.hub.gate.clear()
    partial = model(stage, "p")
    digest = model(stage, "a")
    if cause == "none":
        stage.kube.remove(NODE_MODEL_STORES, NODE)
        stage.start()
        assert collect(stage).skipped == "no configuration has been applied yet"
        return
    stage.start()
    eventually(lambda: stage.publish(partial, "p", name="p")[0] == "ABORTED")
    eventually(lambda: stage.hub.fetching == 1)
    stage.clock.advance(400)
    eventually(lambda: stage.hub.fetching == 0)
    stage.hub.gate.set()
    use(stage, digest, "a")
    if cause == "references":
        stage.mounts.fail = "table"
        stage.advance_until(lambda: "collection skipped" in stage.condition("Ready")["message"])
    else:
        stage.configure(generation=2, watermarks={"highPercent": 20, "lowPercent": 20})
        eventually(lambda: stage.condition("Ready").get("reason") == "InvalidConfiguration")
    stage.disk.used_bytes = 90 * KIB
    stage.clock.advance(2 * DAY)
    skipped = collect(stage).skipped
    assert skipped
    assert published(stage, digest) == [True]
    assert (stage.cache / "partial" / partial.removeprefix("sha256:")).exists()
    stage.advance_until(
        lambda: f"collection skipped: {skipped}" in stage.condition("Ready")["message"]
    )
    stage.mounts.fail = ""


def test_a_model_larger_than_the_disk_removes_nothing(stage: Stage) -> None:
    """Emptying the cache would not make it fit."""
    small_disk(stage, 100 * KIB)
    old, huge = model(stage, "old", 30 * KIB), model(stage, "huge", 90 * KIB)
    stage.start()
    use(stage, old, "old")
    stage.clock.advance(GRACE)
    eventually(lambda: "InsufficientCapacity" in stage.publish(huge, "h", name="huge")[1])
    assert published(stage, old) == [True]
