"""However a digest gets published, its download stops and its leftovers are removed."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from gpustack_delivery.__main__ import main
from gpustack_delivery.errors import AttemptError, FailureReason
from gpustack_delivery.node import attempts
from gpustack_delivery.store.layout import LAYOUT, hex_of
from spec_tests.waiting import eventually
from tests.unit.node.fake_hub import manifest_of
from tests.unit.node.harness import FILES, read_files
from tests.unit.store.media.exports import write_export

DIGEST = manifest_of(FILES).digest


def import_into(cache, node):
    export = write_export(node.root / "exports" / hex_of(DIGEST)[:8], FILES)
    assert main(["import", "--cache-root", str(cache), str(export)]) == 0


def sealed_elsewhere(node):
    other = node.root / "other"
    (other / "published").mkdir(parents=True)
    (other / "layout").write_bytes(LAYOUT)
    import_into(other, node)
    return other / "published" / hex_of(DIGEST)


def by_import(node):
    import_into(node.cache, node)


def by_an_earlier_release(node):
    node.stop()
    (node.cache / "imported").mkdir(exist_ok=True)
    sealed_elsewhere(node).rename(node.cache / "imported" / hex_of(DIGEST))
    node.start()


def by_another_process(node):
    sealed_elsewhere(node).rename(node.tree(DIGEST).parent)
    node.collect()


def by_import_without_a_plugin(node):
    node.stop()
    by_import(node)
    assert not (node.cache / "partial" / hex_of(DIGEST)).exists()
    node.start()


def found_at_startup(node):
    node.stop()
    sealed_elsewhere(node).rename(node.tree(DIGEST).parent)
    node.start()


def downloading(node):
    node.start_blocked_download()


def restarting(node):
    downloading(node)
    node.plugin._attempts.note_access_change()


def queued(node):
    first = node.add_artifact("first", repository="org/first", files={"first": b"weights"})
    node.add_artifact()
    node.hub.gate.clear()
    node.start()
    assert node.publish(first, "u0", name="first")[0] == "ABORTED"
    assert "waiting for one of" in node.publish(DIGEST)[1]
    node.unpublish("u0")


def backing_off(node):
    node.add_artifact()
    node.hub.fetch_fault = AttemptError(FailureReason.SOURCE_UNAVAILABLE, "HTTP 503")
    node.start()
    eventually(lambda: "failed, SourceUnavailable" in node.publish(DIGEST)[1], "the failure")
    assert (node.cache / "partial" / hex_of(DIGEST)).is_dir()


def assert_holds_nothing(node):
    plugin = node.plugin
    eventually(lambda: plugin._attempts.find(DIGEST) is None, "the end of the attempt")
    assert DIGEST not in plugin._collector._reservations
    assert not [*node.cache.glob(f"partial/{hex_of(DIGEST)}"), *node.cache.glob("imported/*")]
    record = plugin._cache.digest_records.get(DIGEST)
    assert record.reason is None
    assert record.retry_at is None
    assert record.failures == 0


@pytest.mark.parametrize("state", [downloading, restarting, queued, backing_off])
@pytest.mark.parametrize(
    "way",
    [
        by_import,
        by_an_earlier_release,
        by_another_process,
        by_import_without_a_plugin,
        found_at_startup,
    ],
)
def test_a_publication_ends_the_delivery(node, monkeypatch, state, way):
    monkeypatch.setattr(attempts, "MOST_RUNNING", 1)
    state(node)
    way(node)
    assert_holds_nothing(node)
    assert node.publish(DIGEST) == ("OK", "")
    assert read_files(node.tree(DIGEST)) == FILES


def test_a_repair_by_import_ends_the_repair_by_download(node):
    node.start_with_mount()
    node.wait_for_attempts()
    node.hub.gate.clear()
    (node.tree(DIGEST) / "weights").chmod(0o755)
    (node.tree(DIGEST) / "weights/model.bin").unlink()
    assert node.publish(DIGEST, "u2")[0] == "ABORTED"
    eventually(lambda: node.hub.fetching == 1, "the download")
    by_import(node)
    assert_holds_nothing(node)


def test_a_download_removes_an_interrupted_import(node):
    node.start_blocked_download()
    (node.cache / "imported" / f"{hex_of(DIGEST)}.part" / "state").mkdir(parents=True)
    node.hub.gate.set()
    assert_holds_nothing(node)


def test_a_publication_wakes_a_waiting_mount_call(node, monkeypatch):
    node.start_blocked_download()
    node.call_seconds = 120
    waits = threading.Event()
    wait = attempts.Attempts.wait
    monkeypatch.setattr(attempts.Attempts, "wait", lambda *args: (waits.set(), wait(*args)))
    with ThreadPoolExecutor() as pool:
        call = pool.submit(node.publish, DIGEST)
        assert waits.wait(20)
        by_another_process(node)
        assert call.result() == ("OK", "")
