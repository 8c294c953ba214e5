"""A mount call that is cancelled, loses its tree or lacks a thread mounts nothing."""

from unittest.mock import Mock, PropertyMock

import pytest

from gpustack_delivery.errors import HostError
from gpustack_delivery.node.csi import mounting
from gpustack_delivery.node.csi.call_threads import CallThreads
from gpustack_delivery.node.csi.mounting import Mounter


@pytest.fixture
def digest(node):
    """Return the digest of a published tree, which the Pod u1 mounts."""
    digest = node.start_with_mount()
    node.wait_for_attempts()
    return digest


def assert_not_mounted(node):
    assert [mount.target for mount in node.mounts.table()] == [node.target("u1")]
    assert len(node.reference_files()) == 1


@pytest.mark.parametrize("cancelled", [[True], [False, True]], ids=["at once", "after the check"])
def test_a_cancelled_call_mounts_nothing(node, digest, monkeypatch, cancelled):
    """A cancelled mount call is ABORTED, because nobody would unmount a deleted Pod's volume."""
    monkeypatch.setattr(mounting.Caller, "cancelled", PropertyMock(side_effect=cancelled))
    assert node.publish(digest, "u2") == ("ABORTED", "the mount call was cancelled")
    assert_not_mounted(node)


def test_a_target_that_is_a_symlink_is_refused(node, digest):
    """The kernel would follow the symlink, and mount the tree outside kubelet's directory."""
    (node.root / "outside").mkdir()
    node.target("u2").symlink_to(node.root / "outside")
    code, message = node.publish(digest, "u2")
    assert code == "PERMISSION_DENIED"
    assert "itself a symlink" in message
    assert_not_mounted(node)


def test_a_tree_that_is_discarded_after_its_check_gets_no_view(node, digest, monkeypatch):
    """The mount in the Hugging Face cache layout fails, and a retry downloads the tree again."""
    trees = node.plugin._cache.trees
    view = Mounter._view

    def discard_first(*arguments):
        trees.discard_damaged(trees.marker(digest), "wrong")
        return view(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Mounter, "_view", discard_first)
        code, message = node.publish(digest, "u2", layout="HuggingFaceCache")
    assert code == "UNAVAILABLE"
    assert "was damaged" in message
    assert_not_mounted(node)
    node.mount(digest, "u2", layout="HuggingFaceCache")


def test_a_published_tree_that_never_passes_its_check_ends_the_call(node, digest, monkeypatch):
    """If a cached model keeps failing its check, the mount call gives up with UNAVAILABLE."""
    monkeypatch.setattr(node.plugin._cache.trees.checker, "check", Mock(return_value=False))
    code, message = node.publish(digest, "u2")
    assert code == "UNAVAILABLE"
    assert "was damaged" in message
    assert_not_mounted(node)


def test_a_call_without_a_spare_thread_answers_with_the_progress(node, monkeypatch, caplog):
    digest = node.start_blocked_download()
    node.call_seconds = 120
    monkeypatch.setattr(CallThreads, "extra_thread", Mock(side_effect=HostError("no thread")))
    assert node.publish(digest)[0] == "ABORTED"
    assert "answered without waiting: no thread" in caplog.text
