"""Every kind of damage heals by itself, and what is not damage discards nothing."""

import errno
import json
import os
import stat
from dataclasses import replace

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.api_types.node_store import NodeModelStore
from gpustack_delivery.api_types.resources import NODE_MODEL_STORES
from gpustack_delivery.cli.doctor.statuses import complaints
from gpustack_delivery.store.checks import comparing
from gpustack_delivery.store.checks.unreadable import LASTING_SECONDS
from spec_tests.waiting import eventually
from tests.unit.node.harness import COMMIT, NODE, read_files
from tests.unit.store.ingesting import noise

FILES = {"d/small": b"small", "d/large": noise(20_000), "other": noise(20_000, 1)}
DAMAGED = "gpustack_model_manager_damaged_trees_total"


def touch(path, seconds):
    """Give a file a time so many seconds after its last real change."""
    os.utime(path, (path.stat().st_ctime + seconds,) * 2)


def rewrite(path):
    path.write_bytes(path.read_bytes()[::-1])
    touch(path, 5)  # later than the download even if the kernel's clock has not ticked since


def restore_another(path):
    """Change a file's content and backdate its mtime, as `cp -p` or `rsync -a` would."""
    sealed_ns = (path.parents[2] / "marker").stat().st_ctime_ns
    eventually(lambda: path.touch() or path.stat().st_ctime_ns > sealed_ns, "the kernel's tick")
    path.write_bytes(path.read_bytes()[::-1])
    touch(path, -86_400)


def everywhere(change):
    """Return a function that applies `change` to everything under `published`, like `chmod -R`."""

    def changed(path):
        top = next(parent for parent in path.parents if parent.name == "published")
        for found in top.rglob("*"):
            change(found)

    return changed


def chmod(added=0, removed=0):
    return lambda path: path.chmod((stat.S_IMODE(path.stat().st_mode) | added) & ~removed)


def case(name, change, *, fetched=False, discarded=False, root=False):
    marks = [pytest.mark.needs("root")] if root else []
    return pytest.param(change, fetched, fetched or discarded, id=name, marks=marks)


CHANGES = [
    case("content", rewrite, fetched=True),
    case("size", lambda path: os.truncate(path, 3), fetched=True),
    case("missing", lambda path: path.unlink(), fetched=True),
    case("extra file", lambda path: path.with_name("new").write_bytes(b"x"), discarded=True),
    case("extra folder", lambda path: path.with_name("new").mkdir(), discarded=True),
    case("symlink", lambda path: (path.unlink(), path.symlink_to("../other")), fetched=True),
    case("fifo", lambda path: (path.unlink(), os.mkfifo(path)), fetched=True),
    case("mode", chmod(added=0o4022)),
    case("all modes wider", everywhere(chmod(added=0o020))),
    case("all modes narrower", everywhere(chmod(removed=0o055))),
    case("all write-protected", everywhere(chmod(removed=0o200))),
    case("mode and content", lambda p: (everywhere(chmod(0o020))(p), rewrite(p)), fetched=True),
    case("owner", everywhere(lambda path: os.chown(path, 1234, 1234)), root=True),
    case("later time", lambda path: touch(path, 86_400)),
    case("earlier time", lambda path: touch(path, -86_400)),
]


def assert_intact(folder):
    assert read_files(folder) == FILES
    found = {path: path.lstat() for path in (folder, *folder.rglob("*"))}
    assert len(found) == len(FILES) + 2
    assert {info.st_mode for info in found.values()} == {0o100644, 0o40755}
    assert {info.st_uid for info in found.values()} == {os.geteuid()}


def published(node):
    digest = node.start_with_mount(FILES)
    node.wait_for_attempts()
    node.hub.fetched.clear()
    return digest


@pytest.mark.parametrize("pod_stays", [True, False], ids=["with a Pod", "without"])
@pytest.mark.parametrize("name", ["d/small", "d/large"])
@pytest.mark.parametrize(
    ("change", "fetched", "discarded"),
    [*CHANGES, case("content with an earlier time", restore_another, fetched=True)],
)
def test_the_next_pod_gets_an_intact_tree(node, change, fetched, discarded, name, *, pod_stays):
    """Only a file whose content has changed is downloaded again."""
    digest = published(node)
    if not pod_stays:
        node.unpublish()
    change(node.tree(digest) / name)
    node.mount(digest, "u2")
    assert_intact(node.tree(digest))
    expected = [name] if fetched else []
    assert node.hub.fetched == expected
    assert node.metric(DAMAGED) == discarded


@pytest.mark.parametrize(("change", "fetched", "discarded"), CHANGES)
def test_the_next_pod_gets_an_intact_view(node, change, fetched, discarded):
    digest = published(node)
    node.mount(digest, "u2", layout="HuggingFaceCache")
    change(next(node.cache.glob(f"published/*/views/**/{COMMIT}/d/large")))
    node.mount(digest, "u3", layout="HuggingFaceCache")
    view = node.cache / node.mounts.mounts[-1].root
    assert_intact(next(view.glob(f"*/snapshots/{COMMIT}")))
    assert {path.stat().st_mode for path in (view, *view.rglob("*"))} == {0o100644, 0o40755}


def test_a_touched_file_is_hashed_once(node, monkeypatch):
    digest = published(node)
    touch(node.tree(digest) / "other", 60)
    node.mount(digest, "u2")
    node.restart()
    monkeypatch.delattr(comparing, "_read")
    assert node.publish(digest, "u3") == ("OK", "")


def test_a_time_in_the_future_hides_no_later_change(node):
    digest = published(node)
    touch(node.tree(digest) / "other", 86_400)
    for pod in ("u2", "u3"):
        node.mount(digest, pod, layout="HuggingFaceCache")
    assert len(list(node.cache.glob("published/*/views/*"))) == 1
    rewrite(node.tree(digest) / "d/large")
    node.mount(digest, "u4")
    assert_intact(node.tree(digest))


def test_a_reused_file_with_a_time_in_the_future_hides_no_later_change(node):
    """Damage is still detected after a repair has reused a file whose mtime is in the future."""
    digest = published(node)
    touch(node.tree(digest) / "other", 86_400)
    for pod in ("u2", "u3"):
        rewrite(node.tree(digest) / "d/large")
        node.mount(digest, pod)
        node.wait_for_attempts()
        assert_intact(node.tree(digest))
    (marker,) = node.plugin._cache.trees.markers()
    assert marker.sealed_ns < (node.tree(digest) / "other").stat().st_mtime_ns


def restart_with_marker(node, digest, **fields):
    node.stop()
    path = node.tree(digest).parent / "marker"
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))
    node.start()


def test_a_clock_that_was_set_back_hides_no_change(node):
    digest = published(node)
    restart_with_marker(node, digest, sealedNanoseconds=2**62)
    rewrite(node.tree(digest) / "d/large")
    node.mount(digest, "u2")
    assert_intact(node.tree(digest))


def test_content_with_an_earlier_time_is_noticed_in_a_tree_of_an_earlier_release(node, monkeypatch):
    digest = published(node)
    for name in FILES:
        touch(node.tree(digest) / name, -1)  # such a release left the time of the download
    with monkeypatch.context() as patch:
        patch.delattr(comparing, "_read")
        restart_with_marker(node, digest, timesChecksum=0)
        assert node.publish(digest, "u2") == ("OK", "")
    restore_another(node.tree(digest) / "d/large")
    node.mount(digest, "u3")
    assert_intact(node.tree(digest))


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EDQUOT])
def test_a_filesystem_that_refuses_the_owner_still_gets_models(node, monkeypatch, code):
    """A download succeeds although `fchown` fails, as it may on NFS with various errors."""

    def refuse(*_):
        raise OSError(code, os.strerror(code))

    other_user = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other_user)
    monkeypatch.setattr(os, "fchown", refuse)
    assert read_files(node.tree(published(node))) == FILES


@pytest.fixture
def bad_sectors(monkeypatch):
    """Return an empty set; integrity checks get EIO when they read a path that is added to it."""
    paths = set()
    read = comparing._read

    def failing(file, buffer):
        if any(
            path.exists() and os.path.samestat(path.stat(), os.fstat(file.fileno()))
            for path in paths.copy()  # a test may clear it while the scrubber reads
        ):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(file, buffer)

    monkeypatch.setattr(comparing, "_read", failing)
    return paths


def with_unreadable_file(node, bad_sectors):
    digest = published(node)
    bad_sectors.add(node.tree(digest) / "other")
    node.plugin._scrubber.suspect(digest)
    eventually(lambda: node.condition("ModelsDamaged"), "the report")
    return digest


def test_a_read_error_is_reported_and_retried(node, bad_sectors):
    """The tree is neither mounted nor discarded meanwhile, and its Pod is left alone."""
    digest = with_unreadable_file(node, bad_sectors)
    (line,) = complaints(NodeModelStore.from_wire(node.kube.find(NODE_MODEL_STORES, NODE)))
    assert f"{digest[:19]} (Input/output error)" in line
    assert node.condition("ModelsDamaged")["status"] == "Unknown"
    assert "cannot be read, will try again" in node.publish(digest, "u2")[1]
    assert main(["verify", "--repair", "--cache-root", str(node.cache)]) == 1
    bad_sectors.clear()
    node.advance_until(lambda: not node.condition("ModelsDamaged"), "the retry")
    assert node.publish(digest, "u2") == ("OK", "")
    assert node.metric(DAMAGED) == 0
    assert node.events("ModelDamaged") == []
    assert node.hub.fetched == []


@pytest.mark.parametrize("outage", ["none", "writes", "reads"])
def test_a_lasting_read_error_is_damage_only_if_the_disk_works(node, bad_sectors, outage):
    """A bad sector heals, but an outage of any length discards nothing."""
    digest = with_unreadable_file(node, bad_sectors)
    node.disk.fail_sync = lambda path: outage == "writes" and path.name == "probe.tmp"
    if outage == "reads":
        bad_sectors.add(node.cache / "layout")
    for step in range(6):
        assert step > 4 or node.tree(digest).exists()
        node.clock.advance(LASTING_SECONDS / 5)
        node.publish(digest, "u2")
    assert node.metric(DAMAGED) == (outage == "none")
    bad_sectors.clear()
    node.mount(digest, "u2")
    assert_intact(node.tree(digest))


def test_errors_before_and_after_an_outage_are_not_a_lasting_error(node, bad_sectors):
    """Read errors with a long gap between them do not count as damage, so the tree is kept."""
    digest = with_unreadable_file(node, bad_sectors)
    node.plugin._scrubber.stop()
    for seconds in (0, 0, 0, 0, 0, 2 * LASTING_SECONDS):
        node.clock.advance(seconds)
        assert "cannot be read, will try again" in node.publish(digest, "u2")[1]
    assert node.tree(digest).exists()


def test_the_trees_on_a_disk_that_is_mounted_late_are_kept(node):
    digest = published(node)
    node.unpublish()
    node.stop()
    directory = node.tree(digest).parent
    elsewhere = directory.rename(node.root / "elsewhere")
    node.start()
    elsewhere.rename(directory)
    node.collect()
    assert node.publish(digest) == ("OK", "")
    assert node.hub.fetched == []


def test_collection_keeps_a_mounted_tree_that_is_discarded_meanwhile(node, monkeypatch):
    """A mounted model that moves to the trash during a garbage collection is not deleted.

    The collection read the mount table before the tree was moved to the trash.
    """
    digest = published(node)
    node.plugin._reporter.stop()

    def discard():
        node.plugin._cache.trees.discard_damaged(
            node.plugin._cache.trees.marker(digest), "a file is wrong"
        )
        (trashed,) = node.cache.glob("trash/*/tree")  # the kernel's table follows the rename
        node.mounts.mounts = [replace(mount, root=str(trashed)) for mount in node.mounts.mounts]

    monkeypatch.setattr(node.plugin._collector, "_remove_aged", discard)
    node.disk.used_bytes = node.disk.total_bytes
    node.collect()
    assert read_files(node.cache / node.mounts.mounts[0].root) == FILES


def test_collection_keeps_a_discarded_tree_that_a_mount_is_about_to_bind(node):
    digest = published(node)
    trees = node.plugin._cache.trees
    node.unpublish()
    with trees.hold(digest):
        trees.discard_damaged(trees.marker(digest), "a file is wrong")
        trees.empty_trash(node.mounts, for_space=True)
        assert list(node.cache.glob("trash/*/tree/other"))
