"""Only the holder of a cache's lock changes its trees, and commands can always find that holder."""

import errno
import os
import shutil
import socket
import threading
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from gpustack_delivery.errors import ConfigurationError, HostError, NotReadyError
from gpustack_delivery.store import layout, node_cache
from gpustack_delivery.store.files import try_lock
from gpustack_delivery.store.markers import copy_id
from gpustack_delivery.store.owner import client, server, sockets
from gpustack_delivery.store.owner.client import OwnerClient
from gpustack_delivery.store.owner.handler import Handler
from gpustack_delivery.store.owner.requests import (
    Confirm,
    Ping,
    Publish,
    RemoveTree,
    ReportDamage,
    RestorePermissions,
)
from gpustack_delivery.store.selecting import select_among
from spec_tests.waiting import eventually


@pytest.fixture(autouse=True)
def _quick_polls(monkeypatch):
    monkeypatch.setattr(server, "POLL_SECONDS", 0.02)


def unused_model(node):
    digest = node.start_with_mount()
    node.wait_for_attempts()
    node.unpublish()
    return digest


def test_nothing_changes_without_the_lock(node):
    digest = unused_model(node)
    cache = node.plugin._cache
    directory = node.tree(digest).parent
    trees = cache.trees
    marker = cache.trees.marker(digest)
    node.stop()
    for change in (
        lambda: trees.remove(digest, in_use=lambda _: False),
        lambda: trees.discard_damaged(marker, "wrong"),
        lambda: trees.report_damage(digest, copy_id(directory), "wrong", discard=False),
        lambda: trees.publish_import(cache.root.import_of(digest), marker),
        lambda: trees.empty_trash(node.mounts),
        lambda: cache.partials.remove_idle(digest),
    ):
        with pytest.raises(HostError, match="does not hold the lock"):
            change()
    assert OwnerClient(node.cache).ask(Confirm(digest)).mountable


@pytest.mark.parametrize("case", ["long path", "no socket file", "no ledger", "replaced root"])
def test_a_command_reaches_the_plugin(node, monkeypatch, case):
    """A removal request reaches the plugin even if the socket's path is too long, gone or replaced.

    The removal proves the connection: only the plugin knows which models are pinned.
    """
    if case == "long path":
        node.cache /= "x" * 200
    if case == "no socket file":
        monkeypatch.setattr(server, "file_address", Mock(side_effect=OSError(errno.EROFS, "")))
    digest = unused_model(node)
    if case == "no ledger":
        (node.cache / "ledger").rename(node.root / "old")
    if case == "replaced root":
        disk = node.root / "disk"
        shutil.copytree(node.cache, disk, ignore=shutil.ignore_patterns("ledger"))
        node.stop()
        link = node.root / "link"
        link.symlink_to(node.cache)
        node.cache = link
        node.start()
        (node.root / "next").symlink_to(disk)
        (node.root / "next").replace(link)
        eventually((disk / "ledger/owner.sock").exists, "the new socket")
    assert OwnerClient(node.cache).ask(RemoveTree(digest)).verdicts[0].removed
    assert not node.tree(digest).exists()
    eventually(lambda: not node.model(digest), "the status, at the same time")


def test_a_starting_plugin_waits_for_a_commands_lock(node, monkeypatch):
    node.cache.mkdir()
    with ExitStack() as command:
        command.enter_context(try_lock(node.cache))
        monkeypatch.setattr(node_cache, "plugin_listens", lambda _: command.close())
        node.start()
    assert node.plugin._cache.root.is_owned()


@pytest.mark.parametrize(("holder", "unused"), [("plugin", [1, 2]), ("command", [])])
def test_a_starting_plugin_gives_up_on_a_lock_that_stays(node, monkeypatch, holder, unused):
    node.start()
    if holder == "command":
        node.plugin._requests.stop()
    tries = iter(range(3))
    monkeypatch.setattr(node_cache, "lock_tries", lambda: tries)
    second = node_cache.NodeCache(node.cache, client._ANYWHERE, node.disk, node.clock)
    with pytest.raises(layout.CacheInUseError):
        node_cache.CacheHealth(second, node.mounts, node.clock, None, Mock()).start()
    assert list(tries) == unused


def test_a_lock_whose_holder_takes_no_requests_is_respected(node, monkeypatch):
    """A removal fails if a plugin without a command socket has locked the cache."""
    digest = unused_model(node)
    node.stop()
    monkeypatch.setattr(layout, "LOCK_WAIT_SECONDS", 0.2)
    with try_lock(node.cache), pytest.raises(HostError, match="run this in the plugin's Pod"):
        OwnerClient(node.cache, frozenset).ask(RemoveTree(digest))
    assert node.tree(digest).exists()


def test_a_late_report_of_damage_spares_the_replacement(node):
    digest = unused_model(node)
    owner = OwnerClient(node.cache)
    report = ReportDamage(digest, copy_id(node.tree(digest).parent), "wrong", [], discard=True)
    owner.ask(report)
    assert not node.tree(digest).exists()
    node.mount(digest)
    owner.ask(report)
    assert owner.ask(Confirm(digest)).mountable


def test_a_request_that_is_not_understood_is_refused(node):
    digest = unused_model(node)
    owner = OwnerClient(node.cache)
    newer = {"type": "RemoveTree", "digest": digest, "dryRun": True}
    for request in (newer, {"type": "Other"}, RemoveTree("sha256:../ledger"), "text"):
        with pytest.raises(HostError, match="of another release"):
            owner.ask(request)
    assert owner.ask(Confirm(digest)).mountable


def test_nothing_is_removed_while_the_pins_are_unknown(node, monkeypatch):
    """A removal is retried while the pinned models are unknown, and then fails with that reason."""
    digest = unused_model(node)
    node.stop()
    monkeypatch.setattr(client, "lock_tries", lambda: range(2))
    with pytest.raises(HostError, match="the pins are unknown"):
        OwnerClient(node.cache).ask(RemoveTree(digest))
    assert node.tree(digest).exists()
    assert OwnerClient(node.cache, Mock(side_effect=[None, ()])).ask(RemoveTree(digest)).verdicts
    assert not node.tree(digest).exists()


def test_a_removal_whose_files_stay_is_no_success(node, monkeypatch):
    """Removing a model raises `HostError` if its files cannot be deleted, as no space is freed."""
    digest = unused_model(node)
    monkeypatch.setattr("gpustack_delivery.store.trees.try_delete_tree", Mock(return_value=False))
    with pytest.raises(HostError, match=f"files of {digest} are still in"):
        OwnerClient(node.cache).ask(RemoveTree(digest))


def test_a_stopping_plugin_does_not_report_a_tree_as_unmountable(node):
    """A stopping plugin answers `NotReady` when a command asks whether a model can be mounted.

    It cuts its checks short, so the command must ask the next holder of the cache's lock.
    """
    digest = unused_model(node)
    node.plugin._cache.trees.checker.stop()
    with pytest.raises(NotReadyError, match="is stopping"):
        client._ask_plugin(sockets.connect(node.plugin._cache.root), Confirm(digest))


def test_a_repeated_or_outdated_request_changes_nothing(node):
    """Publishing an import twice, or restoring the modes of a removed model, is harmless."""
    digest = unused_model(node)
    owner = OwnerClient(node.cache)
    copy = copy_id(node.tree(digest).parent)
    assert owner.ask(Publish(digest, copy)).mountable
    assert not owner.ask(RestorePermissions(f"sha256:{'0' * 64}")).error
    assert copy_id(node.tree(digest).parent) == copy


def test_a_request_is_repeated_if_the_plugin_hangs_up(node, monkeypatch):
    digest = unused_model(node)
    monkeypatch.setattr(server, "is_trusted", Mock(side_effect=[False, True]))
    assert OwnerClient(node.cache).ask(Confirm(digest)).mountable


def test_the_plugin_serves_on_after_an_internal_error(node, monkeypatch):
    """The exception's text may hold a secret, so the command does not get it."""
    digest = unused_model(node)
    owner = OwnerClient(node.cache)
    with monkeypatch.context() as patch:
        patch.setattr(Handler, "handle", Mock(side_effect=KeyError("secret")))
        with pytest.raises(HostError, match=r"^the plugin had an internal error: see its log$"):
            owner.ask(Ping())
    assert owner.ask(Confirm(digest)).mountable


def test_a_plugin_whose_cache_has_a_problem_changes_nothing(node, monkeypatch):
    digest = unused_model(node)
    monkeypatch.setattr(node.plugin._requests, "_problem", lambda: "the disk is missing")
    with pytest.raises(HostError, match="the disk is missing"):
        OwnerClient(node.cache).ask(RemoveTree(digest))
    assert node.tree(digest).exists()


def test_a_command_says_that_it_waits_for_a_slow_plugin(node, monkeypatch):
    digest = unused_model(node)
    warned = threading.Event()
    monkeypatch.setattr(client, "LOCK_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(client._log, "warning", lambda _: warned.set())

    def wait_for_warning():
        return "" if warned.wait(60) else "no"

    monkeypatch.setattr(node.plugin._requests, "_problem", wait_for_warning)
    assert OwnerClient(node.cache).ask(Confirm(digest)).mountable


def test_a_user_who_may_not_write_the_cache_is_told(node, monkeypatch):
    digest = unused_model(node)
    owner = OwnerClient(node.cache)
    node.stop()
    monkeypatch.setattr(os, "access", Mock(return_value=False))
    with pytest.raises(ConfigurationError, match="run this as root"):
        owner.ask(RemoveTree(digest))


def test_a_command_does_not_ask_another_users_socket(node, monkeypatch):
    node.start()
    assert sockets.plugin_listens(node.plugin._cache.root)
    monkeypatch.setattr(sockets, "is_trusted", Mock(return_value=False))
    assert sockets.connect(node.plugin._cache.root) is None


@pytest.mark.needs("root")
def test_another_user_gets_no_answer(node, monkeypatch):
    """The plugin hangs up on another user who connects to its socket for cache commands.

    The abstract socket address has no file permissions to protect it.
    """
    monkeypatch.setattr(server, "file_address", Mock(side_effect=OSError(errno.ENOSPC, "")))
    node.start()
    node.plugin._reporter.stop()
    requests = node.plugin._requests
    requests.stop()  # seteuid affects its thread too
    requests._keep_bound()
    address = sockets.abstract_address(node.plugin._cache.root)
    with socket.socket(socket.AF_UNIX) as connection:
        os.seteuid(65534)
        try:
            connection.connect(address)
        finally:
            os.seteuid(0)
        connection.sendall(b'{"type": "Ping"}\n')
        with requests._accept() as accepted:
            requests._serve(accepted)
        with pytest.raises(ConnectionResetError):
            connection.recv(1)


def test_a_short_digest_must_name_one_model():
    known = [f"sha256:{'a' * 12}{digit * 52}" for digit in "12"]
    assert select_among(known, [known[1][:20], known[1]], "") == (known[1],)
    for name, error in ((known[0][:19], "ambiguous"), ("sha256:", "must be"), ("", "must be")):
        with pytest.raises(ConfigurationError, match=error):
            select_among(known, [name], "")
