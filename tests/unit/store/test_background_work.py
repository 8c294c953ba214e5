"""Background checks take bounded work however large the cache is, and delay no mount call."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from gpustack_delivery.store import listings, sharing
from gpustack_delivery.store.checks import comparing, inspection, tree_check
from spec_tests.waiting import eventually
from tests.unit.node.csi.test_waiting_calls import waiting_calls


@pytest.fixture
def digests(node, monkeypatch):
    """Publish three unused trees of five files; return their digests.

    The periodic check of the cache is limited to seven files per pass.
    """
    monkeypatch.setattr(inspection, "FILES_PER_PASS", 7)
    monkeypatch.setattr(sharing, "MEASURED_FILES", 4)
    node.start()
    found = []
    for name in "abc":
        files = {f"{name}{number}": name.encode() for number in range(5)}
        found.append(node.add_artifact(name, repository=f"org/{name}", files=files))
        node.mount(found[-1], name=name)
        node.unpublish()
    node.wait_for_attempts()
    return found


def test_a_start_reads_no_more_listings_than_the_budget_allows(node, digests, monkeypatch):
    node.stop()
    read = []
    read_listing = listings.read_listing

    def recorded_read(folder, digest):
        read.append(digest)
        return read_listing(folder, digest)

    monkeypatch.setattr(listings, "read_listing", recorded_read)
    monkeypatch.delattr(sharing, "used_space")
    node.configure(generation=2)
    node.start()
    eventually(lambda: node.status().get("observedGeneration") == 2, "the report")
    assert len(set(read)) == 1
    assert node.status()["capacity"]["storedBytes"] == 15
    assert not node.plugin._cache.trees.checker.listings._kept


def test_listings_are_dropped_from_memory_after_a_burst_of_mounts(node, digests):
    kept = node.plugin._cache.trees.checker.listings
    assert kept._kept.keys() == set(digests)
    node.clock.advance(300)
    node.advance_until(lambda: not kept._kept, "an inspection")


def test_trees_beyond_the_inspections_budget_are_checked_in_rotation(node, digests):
    for digest in digests:
        next(node.tree(digest).iterdir()).unlink()
    eventually(lambda: node.clock.advance(300) or not node.status().get("models"), "all losses")


def test_a_long_check_holds_no_thread_of_the_server(node, monkeypatch):
    digest = node.start_with_mount()
    pods = [f"p{number}" for number in range(17)] * 2
    node.wait_for_attempts()
    done = threading.Event()

    def compare(*arguments, **more):
        done.wait(60)
        return comparing.compare(*arguments, **more)

    monkeypatch.setattr(tree_check, "compare", compare)
    os.utime(node.tree(digest) / "config.json", (2**32, 2**32))
    node.call_seconds = 60
    with ThreadPoolExecutor(len(pods)) as pool:
        calls = [pool.submit(node.publish, digest, pod) for pod in pods]
        try:
            eventually(lambda: waiting_calls() >= len(pods), "the waits")
            assert node.unpublish() == ("OK", "")
            assert not any(call.done() for call in calls)
        finally:
            done.set()
    assert {call.result() for call in calls} == {("OK", "")}
