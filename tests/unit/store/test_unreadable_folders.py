"""A folder that cannot be listed is not mistaken for an empty one."""

import errno
import os
from contextlib import contextmanager, suppress
from functools import partial

import pytest

from gpustack_delivery.errors import ConfigurationError, HostError
from gpustack_delivery.store.checks.judging import State, judge
from gpustack_delivery.store.layout import CacheRoot
from gpustack_delivery.store.owner.client import OwnerClient
from gpustack_delivery.store.owner.requests import RemoveTree
from gpustack_delivery.store.partials import partial_bytes
from gpustack_delivery.store.selecting import published_digests
from gpustack_delivery.store.views import compare_view
from tests.unit.fakes import FakeDisk


@contextmanager
def unreadable(folder):
    """Make listing `folder` fail with EACCES, an error that `Path.glob` would hide."""
    scandir = os.scandir

    def failing(path):
        if str(path) == str(folder):
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        return scandir(path)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "scandir", failing)
        yield


def test_a_start_keeps_partial_downloads_whose_records_cannot_be_listed(node):
    """An unreadable folder of download records does not make partial downloads count as orphans."""
    node.start()
    cache = node.plugin._cache
    digest = f"sha256:{'a' * 64}"
    cache.digest_records.update(digest, asked_at=node.clock.now(), last_attempt=1)
    with cache.partials.begin(digest, 0) as workspace:
        assert workspace.path.exists()
    node.stop()
    with unreadable(cache.root.digests), suppress(HostError):
        cache.open()
        cache.root.close()
    node.start()
    assert workspace.path.exists()


def test_a_model_is_not_removed_while_the_references_cannot_be_listed(node):
    """A removal fails if the folder that records the Pods' mounts cannot be read.

    Those records are the only sign of a Pod if `gc --remove` does not see the node's mounts.
    """
    digest = node.start_with_mount()
    root = node.plugin._cache.root
    node.stop()
    with unreadable(root.references), pytest.raises(HostError):
        OwnerClient(root.path, set).ask(RemoveTree(digest))
    assert node.tree(digest).exists()


def test_a_view_that_cannot_be_listed_is_not_damaged(node):
    digest = node.start_with_mount()
    node.mount(digest, "u2", layout="HuggingFaceCache")
    (view,) = node.cache.glob("published/*/views/*/published/*/tree")
    check = partial(compare_view, view, node.plugin._cache.trees.manifest(digest))
    with unreadable(view):
        assert judge(check).state is State.UNKNOWN
    assert judge(check).state is State.INTACT


def test_a_cache_whose_trees_cannot_be_listed_is_not_empty(node):
    """`verify` would otherwise report that all is well."""
    node.start_with_mount()
    node.stop()
    with unreadable(node.cache / "published"), pytest.raises(ConfigurationError, match="be read"):
        published_digests(node.cache)


def test_a_partial_download_that_is_gone_or_unreadable_counts_as_empty(tmp_path, caplog):
    root = CacheRoot(tmp_path, FakeDisk())
    digest = f"sha256:{'a' * 64}"
    assert partial_bytes(root, digest) == 0
    assert caplog.text == ""
    with unreadable(root.partial / ("a" * 64)):
        assert partial_bytes(root, digest) == 0
    assert "cannot be measured" in caplog.text
