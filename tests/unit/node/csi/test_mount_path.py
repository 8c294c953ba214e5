"""A volume's life in the plugin: mount call, download, mount, unmount, and restarts in between."""

import hashlib
import json
from dataclasses import replace

import pytest

from gpustack_delivery.errors import HostError, UnreachableError
from gpustack_delivery.store.files import record_name
from gpustack_delivery.store.ledger import references
from spec_tests.waiting import eventually
from tests.unit.node.harness import FILES, NodeHarness


def test_the_plugin_is_live_but_not_ready_until_the_artifacts_are_read(node: NodeHarness) -> None:
    """While the API is unreachable, mounts are UNAVAILABLE and /readyz is 503."""
    digest = node.add_artifact()
    node.kube.next_errors.extend(UnreachableError("away", code=503) for _ in range(40))
    node.start(wait=False)
    assert node.publish(digest)[0] == "UNAVAILABLE"
    assert node.https("/readyz")[0] == 503
    assert node.https("/livez")[0] == 200
    node.kube.next_errors.clear()
    node.advance_until(node.is_ready, "readiness")


def test_unpublish_removes_only_an_empty_target_folder(node: NodeHarness) -> None:
    """A file, a folder with content, and a path outside kubelet's directory stay."""
    node.start_with_mount()
    file = node.target("file")
    full = node.target("full")
    outside = node.root / "outside"
    file.touch()
    (full / "data").mkdir(parents=True)
    outside.mkdir()
    for target in (node.target(), file, full, outside):
        assert node.unpublish(target_path=str(target)) == ("OK", "")
    assert not node.target().exists()
    assert all(path.exists() for path in (file, full / "data", outside))


def test_references_survive_a_restart_and_follow_the_mounts(node: NodeHarness) -> None:
    """At the start, references are kept, dropped or created to match the mount table."""
    digest = node.add_artifact()
    node.start()
    for pod in ("u1", "u2"):
        node.mount(digest, pod)
    node.stop()
    assert len(node.mounts.mounts) == 2
    node.mounts.unmount(node.target("u1"))
    target = node.target("u3")
    target.mkdir()
    node.mounts.bind_read_only(node.tree(digest), target)
    node.start()
    eventually(lambda: node.model(digest).get("referenced"))
    records = sorted(path.read_text() for path in (node.cache / "ledger" / "refs").glob("*.json"))
    assert len(records) == 2
    assert str(node.target("u1")) not in "".join(records)
    assert node.unpublish("u2") == ("OK", "")
    assert node.plugin._cache.references.digests() == {digest}, "the adopted mount is in use"
    assert node.unpublish("u3") == ("OK", "")
    eventually(lambda: node.model(digest) and not node.model(digest).get("referenced"))


def recorded_names(node: NodeHarness) -> dict[str, str]:
    """Return the volume ID in each record, by the record's name."""
    return {path.name: json.loads(path.read_text())["volumeID"] for path in node.reference_files()}


def test_a_record_has_the_name_by_which_the_operator_removes_it(node: NodeHarness) -> None:
    """So has one that 0.6.0 named after its target, and it keeps its Pod."""
    digest = node.start_with_mount()
    assert recorded_names(node) == {"csi-u1.json": "csi-u1"}
    node.stop()
    (record,) = node.reference_files()
    content = record.read_text()
    record.rename(record.with_name(record_name(str(node.target("u1")))))
    node.start()
    node.mount(digest, "u2")
    assert recorded_names(node) == {"csi-u1.json": "csi-u1", "csi-u2.json": "csi-u2"}
    assert record.read_text() == content
    assert node.unpublish("u1", volume_id="another") == ("OK", "")
    assert recorded_names(node) == {"csi-u2.json": "csi-u2"}


def test_a_record_keeps_its_earlier_name_until_the_new_one_is_written(node, monkeypatch) -> None:
    def fail(_path, _record):
        raise HostError("the disk is full")

    node.start_with_mount()
    node.stop()
    (record,) = node.reference_files()
    earlier = record.rename(record.with_name(record_name(str(node.target("u1")))))
    monkeypatch.setattr(references, "write_unsynced", fail)
    node.start()
    assert recorded_names(node) == {earlier.name: "csi-u1"}


@pytest.mark.parametrize("volume_id", ["../digests/x", "x" * 300, "x\n"])
def test_a_volume_id_that_is_no_file_name_is_derived(node: NodeHarness, volume_id: str) -> None:
    digest = node.start_with_mount()
    node.mounts.unmount(node.target("u1"))
    assert node.publish(digest, volume_id=volume_id) == ("OK", "")
    derived = "csi-" + hashlib.sha256(f"u1{node.target('u1').parent.name}".encode()).hexdigest()
    assert recorded_names(node) == {f"{derived}.json": derived}


@pytest.mark.parametrize("change", [{"read_only": False}, {"device": "9:9"}, {"root": "/other"}])
def test_another_mount_at_the_target_is_replaced(
    node: NodeHarness, change: dict[str, object]
) -> None:
    """A mount is replaced if it is writable, of another device or of another folder."""
    digest = node.start_with_mount()
    node.mounts.mounts = [replace(node.mounts.mounts[0], **change)]  # type: ignore[arg-type]
    assert node.publish(digest) == ("OK", "")
    (mount,) = node.mounts.mounts
    assert mount.read_only is True
    assert mount.device == "8:1"


def test_only_an_existing_target_needs_the_mount_table(node: NodeHarness) -> None:
    digest = node.start_with_mount()
    node.mounts.fail = "table"
    codes = [node.publish(digest, "u2")[0] for _ in range(2)]
    node.mounts.fail = ""
    assert codes == ["OK", "INTERNAL"]


def test_a_mount_that_fails_leaves_no_reference(node: NodeHarness) -> None:
    """The call is INTERNAL and leaves no target folder; the next call succeeds."""
    digest = node.start_with_mount()
    node.mounts.fail = "bind"
    assert node.publish(digest, "u2")[0] == "INTERNAL"
    node.mounts.fail = ""
    assert not node.target("u2").exists()
    assert len(node.reference_files()) == 1
    assert node.publish(digest, "u2") == ("OK", "")


@pytest.mark.parametrize("gone", ["marker", "manifest.json", "tree/config.json", "."])
def test_a_damaged_tree_is_delivered_again_before_it_is_mounted(
    node: NodeHarness, gone: str
) -> None:
    """A cached model that lacks a file or its metadata is downloaded again for the next Pod.

    A Pod that has already mounted it keeps its mount.
    """
    digest = node.start_with_mount()
    node.tree(digest).chmod(0o755)
    (node.tree(digest).parent / gone).rename(node.root / "elsewhere")
    if gone != ".":
        node.tree(digest).chmod(0o555)
    if gone == "manifest.json":  # a running plugin has it in memory
        node.restart()
    assert node.publish(digest, "u2")[0] == "ABORTED"
    node.mount(digest, "u2")
    assert (node.tree(digest) / "config.json").read_bytes() == FILES["config.json"]
    assert len(node.mounts.at(node.target("u1"))) == 1


def test_a_percent_sign_in_a_message_is_replaced(node: NodeHarness) -> None:
    """kubelet uses the message as a format string, which would give `100%!d(MISSING)one`."""
    digest = node.add_artifact()
    node.start()
    message = node.publish(digest, name="100%done")[1]
    assert "there is no '100％done'" in message
