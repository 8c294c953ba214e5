"""Tests that share a cluster's worker see neither each other's objects nor each other's hubs."""

import ast
import json
from contextlib import ExitStack
from http.client import RemoteDisconnected
from unittest.mock import Mock

import pytest

from emulator.hubs import HuggingFaceHub
from emulator.hubs.wrong_answers import Status
from spec_tests import hub_names
from spec_tests.conftest import WorldFactory
from spec_tests.contract import HUB_ENDPOINT_SETTING
from spec_tests.observe import fetch
from spec_tests.targets.cluster.aliases import Aliases
from spec_tests.targets.cluster.hub import ClusterHub, ClusterModelScope
from spec_tests.targets.cluster.hub_router import register, routers
from tests.repository.tree import sources


@pytest.fixture
def aliases():
    aliases = Aliases("gw1")
    for kind, name in ("Namespace", "team-a"), ("ModelStore", "pool"), ("Secret", "token"):
        aliases.learn({"kind": kind, "metadata": {"name": name}})
    return aliases


def test_only_whole_names_that_lanes_could_share_get_an_alias(aliases):
    sent = {"namespace": "team-a", "repository": "a/b", "pool": ["pool", "gpu-pool", "token", 1]}
    stored = aliases.outgoing(sent)
    assert stored == {
        "namespace": "team-a-gw1",
        "repository": "a/b-gw1",
        "pool": ["pool-gw1", "gpu-pool", "token", 1],
    }
    assert aliases.incoming(stored) == sent
    path = "/namespaces/team-a{0}/pods/pool-1?labelSelector=store%3Dpool{0}"
    assert aliases.path(path.format("")) == path.format("-gw1")


def test_a_name_that_the_worker_derived_from_an_alias_stays(aliases):
    """Parallel tests store `pool` as `pool-gw1`, but `warm-pool-gw1` is read back unchanged."""
    assert aliases.incoming({"name": "warm-pool-gw1"}) == {"name": "warm-pool-gw1"}


def test_a_list_hides_the_objects_of_other_lanes(aliases):
    items = [{"metadata": {"name": name}} for name in ("pool-gw1", "pool-gw11", "installed")]
    items.append({"metadata": {"name": "model", "namespace": "team-a-gw2"}})
    found = aliases.incoming({"items": items})["items"]
    assert [item["metadata"]["name"] for item in found] == ["pool", "installed"]


@pytest.fixture
def lanes(tmp_path):
    """Yield a router's URL and two hubs behind it, each with its own version of `acme/tiny`."""
    with ExitStack() as stack:
        url = stack.enter_context(routers("127.0.0.1", tmp_path))[HUB_ENDPOINT_SETTING]
        hubs = [stack.enter_context(HuggingFaceHub()) for _ in range(2)]
        for number, hub in enumerate(hubs):
            hub_names.place(hub, named=False)
            content = json.dumps({"lane": number}).encode()
            hub.add_repository("acme/tiny", {"config.json": content})
            register(tmp_path, HUB_ENDPOINT_SETTING, f"gw{number}", hub.url)
        yield url, *hubs


def test_a_request_reaches_only_the_lanes_own_hub(lanes):
    url, first, second = lanes
    assert fetch(f"{url}/acme/tiny-gw1/resolve/main/config.json") == (200, b'{"lane": 1}')
    assert second.requests.entries("/acme/tiny/resolve/main/config.json")
    assert first.requests.entries() == []


def test_the_clusters_own_artifacts_meet_an_outage_and_no_refusal(lanes):
    url, *_ = lanes
    assert fetch(f"{url}/api/models/their/model")[0] == 503


def test_an_outage_of_one_tests_hub_does_not_affect_a_parallel_test(lanes):
    url, first, _ = lanes
    first.faults.add(Status(503), at="any")
    assert fetch(f"{url}/api/models/acme/tiny-gw0")[0] == 503
    first.stop()
    with pytest.raises(RemoteDisconnected):
        fetch(f"{url}/api/models/acme/tiny-gw0")
    assert fetch(f"{url}/api/models/acme/tiny-gw1")[0] == 200


def test_no_test_marked_overlaps_stops_the_worker_or_changes_a_setting():
    """Spec tests marked `OVERLAPS` share one worker in parallel, so none may disturb it."""
    marked = {
        node.name: ast.unparse(node)
        for source in sources("spec_tests")
        for node in source.nodes
        if isinstance(node, ast.FunctionDef) and "OVERLAPS" in map(ast.unparse, node.decorator_list)
    }
    calls = ("restart_worker(", "worker_stopped(", "set_setting(")
    assert marked
    assert [name for name, code in marked.items() if any(call in code for call in calls)] == []


def test_the_hub_of_the_serial_tests_revokes_no_artifact_of_the_cluster():
    """The suite's hub answers 503 for the repositories of artifacts that the cluster already has.

    The 401 that it gives for other unknown repositories would revoke those artifacts.
    """
    hub = ClusterHub("127.0.0.1", [{"spec": {"source": {"huggingFace": {"repository": "a/old"}}}}])
    with hub.empty():
        found = [fetch(f"{hub.url}/api/models/a/{name}")[0] for name in ("old", "unknown")]
    assert found == [503, 401]


def test_the_model_scope_of_the_serial_tests_revokes_no_artifact_of_the_cluster():
    """The suite's ModelScope answers 503 for the repositories of the cluster's own artifacts.

    A 404 would revoke those artifacts. Their requests are left out of the request log.
    """
    artifact = {"spec": {"source": {"modelScope": {"repository": "a/old"}}}}
    paths = "/api/v1/models/a/old/commits", "/a/old.git/info/refs", "/api/v1/models/a/new/commits"
    with ClusterModelScope("127.0.0.1", [artifact]) as hub:
        assert [fetch(hub.url + path)[0] for path in paths] == [503, 503, 404]
    assert [entry.path for entry in hub.requests.entries()] == [paths[-1]]


def test_a_test_without_the_marker_cannot_start_the_worker(request) -> None:
    worlds = WorldFactory(Mock(), ExitStack(), request.node)
    with pytest.raises(RuntimeError, match=r"give it `pytest\.mark\.worker`"):
        worlds(worker=True)
