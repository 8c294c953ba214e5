"""The whole path: publish, download, mount, unpublish, restart."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gpustack_delivery.errors import Unreachable
from spec_tests.waiting import eventually
from tests.unit.node.stage import FILES, Stage


def test_mounts_wait_until_the_artifacts_are_read(stage: Stage) -> None:
    """Unavailable, not refused, while the API is unreachable; ready only afterwards."""
    digest = stage.artifact()
    stage.kube.trouble.extend(Unreachable("away", code=503) for _ in range(40))
    stage.start(synced=False)
    assert stage.publish(digest)[0] == "UNAVAILABLE"
    assert stage.https("/readyz")[0] == 503
    assert stage.https("/livez")[0] == 200
    stage.kube.trouble.clear()

    def ready() -> bool:
        stage.clock.advance(60)
        return stage.https("/readyz")[0] == 200

    eventually(ready, "readiness")


def test_unpublish_needs_the_target_alone_and_always_succeeds(stage: Stage) -> None:
    """Mounted, again, never mounted, a file, a full directory, outside of everything."""
    digest = stage.artifact()
    stage.start()
    stage.mounted(digest)
    eventually(lambda: stage.model(digest).get("referenced"), "the reference")
    assert stage.unpublish(volume_id="another") == ("OK", "")
    assert not stage.mounts.mounts
    assert not stage.target().exists()
    eventually(lambda: stage.model(digest) and not stage.model(digest).get("referenced"))
    assert stage.unpublish() == ("OK", "")
    assert stage.unpublish("never") == ("OK", "")
    stage.target("file").write_text("x")
    assert stage.unpublish("file") == ("OK", "")
    full = stage.target("full")
    full.mkdir()
    (full / "data").write_text("x")
    assert stage.unpublish("full") == ("OK", "")
    assert (full / "data").read_text() == "x"
    assert stage.unpublish(target_path="/etc") == ("OK", "")


def test_references_survive_a_restart_and_follow_the_mounts(stage: Stage) -> None:
    """Kept, dropped and adopted as the live mount table says."""
    digest = stage.artifact()
    stage.start()
    for pod in ("u1", "u2"):
        stage.mounted(digest, pod)
    stage.stop()
    assert len(stage.mounts.mounts) == 2
    stage.mounts.unmount(stage.target("u1"))
    target = stage.target("u3")
    target.mkdir()
    stage.mounts.bind_read_only(stage.tree(digest), target)
    stage.start()
    eventually(lambda: stage.model(digest).get("referenced"))
    records = sorted(path.read_text() for path in (stage.cache / "ledger" / "refs").glob("*.json"))
    assert len(records) == 2
    assert str(stage.target("u1")) not in "".join(records)
    assert stage.unpublish("u2") == ("OK", "")
    assert stage.plugin is not None
    assert stage.plugin._cache.references.digests() == {digest}, "the adopted mount is in use"
    assert stage.unpublish("u3") == ("OK", "")
    eventually(lambda: stage.model(digest) and not stage.model(digest).get("referenced"))


@pytest.mark.parametrize("change", [{"read_only": False}, {"device": "9:9"}, {"root": "/etc"}])
def test_another_mount_at_the_target_is_replaced(stage: Stage, change: dict[str, object]) -> None:
    """A writable one, the same path on another filesystem, or another folder."""
    digest = stage.artifact()
    stage.start()
    stage.mounted(digest)
    stage.mounts.mounts = [replace(stage.mounts.mounts[0], **change)]  # type: ignore[arg-type]
    assert stage.publish(digest) == ("OK", "")
    (mount,) = stage.mounts.mounts
    assert (mount.read_only, mount.device) == (True, "8:1")


@pytest.mark.parametrize("call", ["bind", "table"])
def test_a_mount_that_fails_leaves_no_reference(stage: Stage, call: str) -> None:
    """Internal, nothing mounted, no target directory; the next call succeeds."""
    digest = stage.artifact()
    stage.start()
    stage.mounted(digest, "u1")
    stage.mounts.fail = call
    assert stage.publish(digest, "u2")[0] == "INTERNAL"
    stage.mounts.fail = ""
    assert not stage.target("u2").exists()
    assert len(list((stage.cache / "ledger" / "refs").iterdir())) == 1
    assert stage.publish(digest, "u2") == ("OK", "")


@pytest.mark.parametrize("gone", ["marker", "manifest.json", "tree/config.json", "."])
def test_a_damaged_tree_is_delivered_again_before_it_is_mounted(stage: Stage, gone: str) -> None:
    """Whatever is missing of it; the Pod that mounted the old tree keeps its mount."""
    digest = stage.artifact()
    stage.start()
    stage.mounted(digest, "u1")
    stage.tree(digest).chmod(0o755)
    (stage.tree(digest).parent / gone).rename(stage.root / "elsewhere")
    if gone != ".":
        stage.tree(digest).chmod(0o555)
    if gone == "manifest.json":  # a running plugin has it in memory
        stage.stop()
        stage.start()
    assert stage.publish(digest, "u2")[0] == "ABORTED"
    stage.mounted(digest, "u2")
    assert (stage.tree(digest) / "config.json").read_bytes() == FILES["config.json"]
    assert len(stage.mounts.at(stage.target("u1"))) == 1


def test_a_percent_sign_reaches_an_event_as_one(stage: Stage) -> None:
    """kubelet uses the message as a format string, which would give `100%!d(MISSING)one`."""
    digest = stage.artifact()
    stage.start()
    message = stage.publish(digest, name="100%done")[1]
    assert "there is no '100％done'" in message
