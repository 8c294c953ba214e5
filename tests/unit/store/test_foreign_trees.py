"""A foreign tree is neither served nor deleted, until an administrator removes it.

A tree is foreign if its `marker` file names a kind or source that this plugin does not know.
"""

import errno
import json
import shlex
import shutil
from dataclasses import replace

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.node_store import NodeStoreStatus
from gpustack_delivery.cli.doctor.finding import check
from gpustack_delivery.cli.doctor.node import _cache
from gpustack_delivery.decisions.node.reporting import reported_foreign_trees
from gpustack_delivery.errors import HostError
from gpustack_delivery.store import files
from gpustack_delivery.store.checks.foreign import ForeignTrees
from gpustack_delivery.store.checks.unreadable import LASTING_SECONDS
from gpustack_delivery.store.markers import read_marker, unknown_kind
from spec_tests.waiting import eventually
from tests.unit.node.harness import read_files
from tests.unit.store.ingesting import noise

FILES = {"kernel.bin": noise(20_011), "index.json": b"{}"}
SIZE = sum(map(len, FILES.values()))
# What only our plugin writes into a marker.
OWN_FIELDS = ("audience", "writer", "sealedNanoseconds", "timesChecksum")
KINDS = [
    pytest.param({"source": "Forge", "kind": "Kernel"}, id="built on this node"),
    pytest.param({"source": "Peer", "kind": "Kernel"}, id="from a peer"),
]


def rewrite_marker(directory, fields, without=OWN_FIELDS):
    record = json.loads((directory / "marker").read_text())
    kept = {name: value for name, value in record.items() if name not in without}
    (directory / "marker").write_text(json.dumps(kept | fields))


def unused_model(node):
    digest = node.start_with_mount(FILES)
    node.wait_for_attempts()
    node.unpublish()
    node.hub.fetched.clear()
    return digest


def start_on_foreign_tree(node, digest, fields=None):
    """Give a tree's marker an unknown source and restart the plugin; return the folder's files."""
    node.stop()
    directory = node.tree(digest).parent
    rewrite_marker(directory, fields or {"source": "Forge"})
    content = read_files(directory)
    node.start()
    return content


def run(node, *words):
    return main([*words, f"--cache-root={node.cache}"])


@pytest.mark.parametrize("fields", KINDS)
def test_a_foreign_tree_is_counted_and_survives_a_start_and_a_full_disk(node, fields):
    digest = unused_model(node)
    content = start_on_foreign_tree(node, digest, fields)
    node.disk.used_bytes = node.disk.total_bytes
    node.clock.advance(3 * 86_400)
    assert node.collect().nothing_to_remove
    assert read_files(node.tree(digest).parent) == content

    def reported():
        return reported_foreign_trees(NodeStoreStatus.from_wire(node.status()))

    node.advance_until(lambda: reported() == digest[:19])
    assert node.model(digest) == {}
    assert node.status()["capacity"]["storedBytes"] == SIZE


@pytest.mark.parametrize("fields", KINDS)
def test_a_foreign_tree_is_not_mounted_downloaded_or_offered_to_peers(node, fields):
    digest = unused_model(node)
    content = start_on_foreign_tree(node, digest, fields)
    code, message = node.publish(digest)
    assert code != "OK"
    assert f"gc --remove {digest}" in message
    assert not node.plugin._attempts.running()
    assert not node.hub.fetched
    assert node.plugin._cache.trees.directory(digest) is None
    assert read_files(node.tree(digest).parent) == content


def test_a_finished_download_does_not_replace_a_foreign_tree(node):
    digest = unused_model(node)
    directory = node.tree(digest).parent
    download = shutil.copytree(directory, node.cache / "partial" / "download")
    marker = read_marker(download, digest)
    rewrite_marker(directory, {"source": "Forge"})
    content = read_files(directory)
    with pytest.raises(HostError, match="unknown kind"):
        node.plugin._cache.trees._move_in(download, marker)
    assert read_files(directory) == content


def test_a_loaded_tree_that_becomes_foreign_is_not_taken_for_damaged(node):
    digest = unused_model(node)
    rewrite_marker(node.tree(digest).parent, {"source": "Forge"}, without=())
    node.advance_until(lambda: node.clock.advance(300) or not node.model(digest))
    assert read_files(node.tree(digest)) == FILES
    assert node.metric("gpustack_model_manager_damaged_trees_total") == 0


def test_a_foreign_tree_is_kept_while_its_marker_cannot_be_read(node, monkeypatch):
    digest = unused_model(node)
    content = start_on_foreign_tree(node, digest)
    directory = node.tree(digest).parent
    content_of = files.content_of

    def read(path):
        if path == directory / "marker":
            raise OSError(errno.EIO, "Input/output error")
        return content_of(path)

    monkeypatch.setattr(files, "content_of", read)
    trees = node.plugin._cache.trees
    for _ in range(12):
        node.clock.advance(LASTING_SECONDS / 5)
        trees.load()
    assert read_files(directory) == content
    assert trees.foreign.kinds == {digest: "source: Forge"}


def test_a_pod_that_still_mounts_a_foreign_tree_is_left_alone(node, capsys):
    digest = node.start_with_mount(FILES)
    node.wait_for_attempts()
    start_on_foreign_tree(node, digest)
    (mount,) = (one for one in node.mounts.table() if one.target == node.target())
    assert not node.plugin._cache.shows_damage(mount, {digest})
    assert node.plugin._cache.shows_damage(replace(mount, root=f"{mount.root}//deleted"), {digest})
    assert run(node, "gc", "--remove", digest) == 1
    assert "a Pod mounts it" in capsys.readouterr().out
    assert node.unpublish()[0] == "OK"
    assert read_files(node.tree(digest)) == FILES


@pytest.mark.parametrize("plugin_runs", [True, False])
def test_commands_leave_a_foreign_tree_alone(node, tmp_path, capsys, *, plugin_runs):
    digest = unused_model(node)
    export = str(tmp_path / "export")
    assert run(node, "export", export) == 0
    content = start_on_foreign_tree(node, digest)
    if not plugin_runs:
        node.stop()
    assert run(node, "verify", "--repair") == 0
    for words in (
        ("verify", "--repair", digest),
        ("import", export),
        ("export", str(tmp_path / "other"), digest),
    ):
        capsys.readouterr()
        assert run(node, *words) != 0
        assert "unknown kind (source: Forge)" in "".join(capsys.readouterr())
    assert run(node, "gc", "--dry-run", "--high=2", "--low=1", "-o", "json") == 0
    (item,) = json.loads(capsys.readouterr().out)["items"]
    assert item["kind"] == "tree of an unknown kind"
    assert item["removed"] is False
    assert item["sizeBytes"] == SIZE
    assert read_files(node.tree(digest).parent) == content


def test_the_command_that_doctor_prints_removes_a_foreign_tree(node):
    digest = unused_model(node)
    start_on_foreign_tree(node, digest)
    finding = check("cache", lambda: _cache(node.cache))
    assert finding.warning
    assert f"{digest} (source: Forge)" in finding.message
    (command,) = finding.commands
    assert main(shlex.split(command)[1:]) == 0
    assert not node.tree(digest).exists()
    eventually(lambda: "unknown kind" not in node.condition("Ready")["message"], "the status")
    assert node.status()["capacity"]["storedBytes"] == 0
    node.mount(digest)


@pytest.mark.parametrize("source", ["Hua", "Pear", "H\0b", 7, ["Hub"]])
def test_a_damaged_source_in_our_own_marker_heals(node, source):
    digest = unused_model(node)
    node.stop()
    rewrite_marker(node.tree(digest).parent, {"source": source}, without=())
    node.start()
    node.mount(digest)
    assert read_marker(node.tree(digest).parent, digest)


@pytest.mark.parametrize(
    ("record", "kind"),
    [
        ({}, None),
        ({"source": "", "kind": ""}, None),
        ({"source": "Hub", "kind": "Model"}, None),
        ({"source": "Forge", "writer": 3}, "source: Forge"),
        ({"source": "Hub", "kind": "Adapter"}, "kind: Adapter"),
        ({"source": "Hue"}, "source: Hue"),
    ],
)
def test_an_unknown_kind_in_a_marker_is_told_apart_from_damage(record, kind):
    assert unknown_kind(record) == kind


def test_a_foreign_tree_is_no_longer_counted_once_it_is_removed(tmp_path):
    trees = ForeignTrees(tmp_path)
    trees.kinds = {f"sha256:{'0' * 64}": "Forge"}
    trees.refresh(())
    assert not trees.kinds
