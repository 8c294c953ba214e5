"""The plugin's start: invalid cache roots and sockets, and recovery after a kill."""

import logging
import socket
from pathlib import Path
from typing import Any

import pytest

from gpustack_delivery.api_types.resources import NODE_MODEL_STORES
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.peers.options import PeerOptions
from gpustack_delivery.store.layout import LAYOUT
from spec_tests.waiting import eventually
from tests.unit.node.harness import FILES, NODE, NodeHarness


def all_paths(root: Path) -> list[str]:
    """Return every path under a folder."""
    return sorted(str(path.relative_to(root)) for path in root.rglob("*"))


def assert_start_fails(node: NodeHarness, match: str, **options: Any) -> None:
    """Check that the start fails with a one-line message."""
    with pytest.raises(ConfigurationError, match=match) as caught:
        node.start(**options)
    assert "\n" not in str(caught.value)


def test_a_new_cache_root_gets_its_layout_file(node: NodeHarness) -> None:
    """A folder with only `lost+found` and a leftover `layout.tmp` is initialized as a new cache."""
    (node.cache / "lost+found").mkdir(parents=True)
    (node.cache / "layout.tmp").write_text("gpu")
    node.start()
    assert (node.cache / "layout").read_bytes() == LAYOUT
    node.restart()


@pytest.mark.parametrize("content", ["foreign layout", "foreign file", "file"])
def test_a_root_that_holds_something_else_is_refused_untouched(
    node: NodeHarness, content: str
) -> None:
    if content == "file":
        node.cache.write_text("mine")
    else:
        node.cache.mkdir()
        name = "layout" if content == "foreign layout" else "photos"
        (node.cache / name).write_text("gpustack-model-store v9\n")
    before = all_paths(node.root)
    assert_start_fails(node, "cache root")
    assert all_paths(node.root) == before


@pytest.mark.parametrize(
    "name", ["published", "partial", "trash", "ledger", "ledger/refs", "ledger/digests"]
)
def test_a_root_with_a_symlink_is_refused_untouched(node: NodeHarness, name: str) -> None:
    """The plugin does not start if one of the cache's own folders is a symlink.

    Cleanup would follow the symlink and delete other files.
    """
    node.start()
    node.stop()
    precious = node.root / "elsewhere" / ("a" * 64) / "1"
    precious.mkdir(parents=True)
    (node.cache / name).rename(node.root / "was")
    (node.cache / name).symlink_to(node.root / "elsewhere")
    before = all_paths(node.root)
    assert_start_fails(node, "plain directory")
    assert all_paths(node.root) == before


def test_a_root_on_two_filesystems_is_refused(node: NodeHarness) -> None:
    """Publication is a rename, which cannot cross filesystems."""
    node.start()
    node.stop()
    node.disk.devices[node.cache / "partial"] = "8:2"
    assert_start_fails(node, "filesystem of the cache root")


def test_a_socket_path_that_is_too_long_is_refused(node: NodeHarness) -> None:
    """The start fails before any file is created."""
    node.socket = node.kubelet / ("x" * 100) / "csi.sock"
    before = all_paths(node.root)
    with pytest.raises(ConfigurationError, match="bytes long"):
        node.start()
    assert all_paths(node.root) == before


def test_a_regular_file_at_the_socket_path_is_not_removed(node: NodeHarness) -> None:
    node.socket.parent.mkdir(parents=True)
    node.socket.write_text("mine")
    assert_start_fails(node, "is not a socket")
    assert node.socket.read_text() == "mine"


def test_only_a_stale_socket_is_replaced(node: NodeHarness) -> None:
    """The plugin replaces a leftover CSI socket, but does not start if a process listens on it."""
    node.socket.parent.mkdir(parents=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(node.socket))
    listener.listen()
    assert_start_fails(node, "already listens")
    listener.close()
    node.start()
    assert node.socket.parent.stat().st_mode & 0o777 == 0o755


def test_a_port_in_use_is_one_clear_error(node: NodeHarness) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert_start_fails(node, "cannot listen", secure_port=taken.getsockname()[1])
    assert not node.socket.exists()
    node.start()


def test_leftovers_of_a_kill_are_deleted(node: NodeHarness) -> None:
    digest = node.add_artifact()
    other = node.add_artifact("other", repository="org/o", files={"a": b"other"})
    node.hub.gate.clear()
    node.start()
    eventually(lambda: node.publish(other, "u2", name="other")[0] == "ABORTED")
    eventually(lambda: node.hub.fetching == 1)
    node.unpublish("u2")  # or the next plugin resumes the download
    node.stop()
    node.hub.gate.set()
    node.start()
    node.mount(digest)
    node.stop()
    (node.cache / "trash" / "old").mkdir()
    published = node.tree(digest).parent
    (published / "state").mkdir()
    stray = node.cache / "published" / ("0" * 64)
    stray.mkdir()
    partial = node.cache / "partial" / other.removeprefix("sha256:")
    newest = max(int(path.name) for path in partial.iterdir())
    (partial / str(newest + 1)).mkdir()
    for name in ("f" * 64, "not-a-digest"):
        (node.cache / "partial" / name / "1").mkdir(parents=True)
    node.start()
    assert list((node.cache / "trash").iterdir()) == []
    assert not (published / "state").exists()
    assert not stray.exists()
    assert [path.name for path in partial.iterdir()] == [str(newest + 1)]
    assert [path.name for path in (node.cache / "partial").iterdir()] == [partial.name]
    eventually(lambda: node.model(digest).get("state") == "Ready")


def test_a_start_corrects_a_reference_that_disagrees_with_the_mount_table(
    node: NodeHarness,
) -> None:
    digest = node.add_artifact()
    other = node.add_artifact("other", repository="org/o", files={"a": b"other"})
    node.start()
    node.mount(digest)
    node.mount(other, "u2", name="other")
    node.stop()
    mount = node.mounts.at(node.target("u1"))[0]
    node.mounts.unmount(mount.target)
    node.mounts.bind_read_only(node.tree(other), mount.target)
    node.start()
    eventually(lambda: node.model(digest) and not node.model(digest).get("referenced"))
    assert node.model(other)["referenced"]


def test_an_unreadable_mount_table_delays_mounts_until_it_can_be_read(node: NodeHarness) -> None:
    """No mount succeeds before the references are rebuilt, which the plugin retries."""
    digest = node.add_artifact()
    node.mounts.fail = "table"
    node.start(wait=False)
    assert node.publish(digest)[0] == "UNAVAILABLE"
    eventually(lambda: "collection skipped" in node.condition("Ready").get("message", ""))
    assert node.https("/readyz")[0] == 503
    node.mounts.fail = ""
    assert node.publish(digest)[0] == "UNAVAILABLE"
    node.advance_until(node.is_ready, "readiness")
    node.mount(digest)


def test_publication_syncs_before_it_renames(node: NodeHarness) -> None:
    digest = node.start_with_mount()
    name = digest.removeprefix("sha256:")
    synced = (path for path in node.disk.synced if path.is_relative_to(node.cache))
    order = [str(path.relative_to(node.cache)) for path in synced]
    attempt = next(p for p in order if p.startswith(f"partial/{name}/") and p.count("/") == 2)
    folders = [order.index(f"{attempt}/tree{path}") for path in ("/weights", "")]
    files = [at for at, path in enumerate(order) if path.endswith(".part")]
    assert len(files) == sum(map(bool, FILES.values()))
    steps = [max(files), order.index(f"{attempt}/manifest.json.tmp"), min(folders), max(folders)]
    steps.append(order.index(f"{attempt}/marker.tmp"))
    steps.append(len(order) - 1 - order[::-1].index("published"))
    assert steps == sorted(steps)


def test_a_missing_kubelet_folder_is_not_created(node: NodeHarness) -> None:
    """The start fails if `--kubelet-dir` does not exist, so that a mistyped path is noticed."""
    node.kubelet = node.root / "kubelte"
    before = all_paths(node.root)
    assert_start_fails(node, "--kubelet-dir .*/kubelte is not a folder")
    assert all_paths(node.root) == before


def test_a_missing_store_is_logged_once_per_interval(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    node.kube.remove(NODE_MODEL_STORES, NODE)
    caplog.set_level(logging.INFO)

    def levels() -> list[int]:
        return [r.levelno for r in caplog.records if f"no NodeModelStore {NODE}" in r.getMessage()]

    node.start()
    eventually(levels, "the first log line")
    node.plugin._reporter._reconcile()
    assert levels() == [logging.INFO]
    node.advance_until(lambda: logging.WARNING in levels(), "the warning")


def test_a_missing_peer_token_is_logged_at_the_start(
    node: NodeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """The plugin starts anyway, and the log says why peers will refuse it."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.93", 0))  # an address that no other test takes ports from
        port = unused.getsockname()[1]
    peers = PeerOptions(port, service_account="a", token_file=node.root / "none", host="127.0.0.93")
    node.start(peer_sync=peers)
    assert "--peer-sync-token-file cannot be read: [Errno 2]" in caplog.text
