"""views#the-progress-subresource, views#authorization: how far a delivery is, and who may ask."""

from __future__ import annotations

import json
import selectors
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, Final

import pytest

from emulator.hubs.broken_bodies import Stall
from spec_tests import contract
from spec_tests.conditions import served, stalled
from spec_tests.judging import WITH_ADDITION, judging
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import only
from spec_tests.targets import Unsupported
from spec_tests.targets.loopback import HOST
from spec_tests.warming import PrefetchWorld

ROOT: Final = f"/apis/{contract.GROUP}/v1"
NODES: Final = ("node-a", "node-b", "node-c", "node-d")
MODEL: Final = "model.safetensors"


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a worker that serves the public API, and nodes whose reports the test writes."""
    return served(worlds(nodes=NODES, worker=True, plugins=False), ROOT)


def path_of(artifact: Artifact) -> str:
    """Return where an artifact's progress is served."""
    return f"{ROOT}/namespaces/{artifact.namespace}/modelartifacts/{artifact.name}/progress"


def progress(world: World, artifact: Artifact) -> dict[str, Any]:
    """Request an artifact's progress."""
    return world.admin.read(path_of(artifact))


def counts(answer: dict[str, Any]) -> tuple[Any, ...]:
    """Return the counts of a response."""
    return tuple(answer.get(key, 0) for key in ("ready", "downloading", "failed", "live"))


def report(world: World, artifact: Artifact) -> int:
    """Have one node hold the digest, one fail and two download a tenth and a half of it."""
    warming = PrefetchWorld(world)
    for node in NODES:
        warming.register(node)
    size = sum(len(file.content) for file in artifact.tree.files)
    entry = {"digest": artifact.digest, "sizeBytes": size}
    other = {"digest": "sha256:" + "ab" * 32, "state": "Ready", "sizeBytes": 1}
    failed = {"state": "Failed", "reason": "SourceUnavailable", "message": "HTTP 503"}
    warming.report("node-a", {**entry, "state": "Ready"}, other)
    warming.report("node-b", {**entry, **failed})
    warming.report("node-c", {**entry, "state": "Downloading", "downloadedBytes": size // 10})
    warming.report("node-d", {**entry, "state": "Downloading", "downloadedBytes": size // 2})
    world.until(
        lambda: counts(progress(world, artifact))[:3] == (1, 2, 1),
        "every report is counted",
        within_seconds=10,
    )
    return size


@pytest.mark.rule("VW-PRG-01", "VW-PRG-02", "VW-PRG-03")
def test_progress_sums_node_statuses(world: World) -> None:
    """Progress sums the nodes' statuses; nodes without a reachable plugin are not live."""
    artifact = world.artifact()
    assert counts(progress(world, artifact)) == (0, 0, 0, 0), "counts before any node reported"
    size = report(world, artifact)
    answer = progress(world, artifact)
    with judging("VW-PRG-03"):
        assert not [node for node in NODES if node in json.dumps(answer)]
    assert answer["kind"] == "ModelArtifactProgress"
    assert answer["metadata"]["name"] == artifact.name
    assert answer["metadata"]["namespace"] == artifact.namespace
    assert answer["manifestDigest"] == artifact.digest
    assert answer["sizeBytes"] == size
    with judging("VW-PRG-02"):
        assert counts(answer) == (1, 2, 1, 0)
    assert answer["downloadingBytes"] == size // 10 + size // 2
    assert answer["downloadingPercent"] == int(
        (size // 10 * 100 / size + size // 2 * 100 / size) / 2
    )
    assert answer["failureReasons"] == [{"reason": "SourceUnavailable", "count": 1}]
    assert answer["timestamp"].endswith("Z")
    assert not answer.get("reason")


@pytest.mark.rule("VW-PRG-01")
def test_progress_is_read_only(world: World) -> None:
    """Asking changes no object, and no other verb is served."""
    artifact = world.artifact()
    before = world.stored(artifact)
    progress(world, artifact)
    world.advance(1)
    assert world.stored(artifact) == before
    admin = world.admin
    for method in ("PUT", "PATCH", "DELETE", "POST"):
        code, _ = admin.request(method, path_of(artifact), {"ready": 9})
        assert code >= 400, method
    assert admin.request("GET", path_of(artifact).replace(artifact.name, "other"))[0] == 404


@pytest.mark.rule("VW-PRG-03")
def test_unresolved_and_claim_artifacts_report_zeros_and_a_reason(world: World) -> None:
    """An artifact that is not resolved, and one of a claim, say why; nothing downloads."""
    repository = world.repository("acme/hidden", private=True)
    hidden = world.unresolved("hidden", replace(repository, token="hf_nobody"), spec={})
    claim = {"source": {"persistentVolumeClaim": {"claimName": "weights"}}}
    world.api.create(
        {
            "apiVersion": contract.API,
            "kind": "ModelArtifact",
            "metadata": {"name": "claimed", "namespace": "team-a"},
            "spec": claim,
        }
    )
    for name in (hidden.name, "claimed"):
        path = f"{ROOT}/namespaces/team-a/modelartifacts/{name}/progress"
        answer = world.admin.read(path)
        assert counts(answer) == (0, 0, 0, 0), name
        assert (answer.get("downloadingBytes", 0), answer.get("sizeBytes", 0)) == (0, 0), name
        assert answer.get("reason"), name
        assert "downloadingPercent" not in answer, name


@pytest.mark.rule("VW-AUT-01")
def test_progress_requires_its_own_permission(world: World) -> None:
    """Progress needs `get` on modelartifacts/progress; access to artifacts is not enough."""
    artifact = world.artifact()
    reader = world.as_user("reader", {})
    world.allow("reader", "modelartifacts", "get")
    own = path_of(artifact).removesuffix("/progress")
    assert reader.request("GET", own)[0] == 200
    code, refused = reader.request("GET", path_of(artifact))
    assert (code, refused.get("reason")) == (403, "Forbidden")
    watcher = world.as_user("watcher", {})
    world.allow("watcher", "modelartifacts/progress", "get")
    assert watcher.request("GET", path_of(artifact))[0] == 200
    assert watcher.request("GET", own)[0] == 403


@pytest.mark.rule("VW-PRG-02", "NS-MET-09")
@WITH_ADDITION
def test_live_bytes_come_from_the_plugin_itself(worlds: Worlds, *, addition: bool) -> None:
    """Between status writes, progress is read from the plugin while that is reachable."""
    world = served(worlds(worker=True), ROOT)
    artifact = world.artifact()
    world.hub.faults.add(Stall(offset=200_000), path=MODEL)
    assert world.node.publish(world.node.call(artifact)).code == "ABORTED"
    stalled(world)
    warming_entry = world.until(
        lambda: world.node.entry(artifact.digest) or None, "it is reported", within_seconds=60
    )
    assert warming_entry["state"] == "Downloading"
    world.until(
        lambda: progress(world, artifact).get("live") == 1, "the plugin answers", within_seconds=60
    )
    live = progress(world, artifact)
    arrived = 200_000 if addition else 100_000  # the rest may be in a read buffer
    assert live["downloadingBytes"] >= max(arrived, warming_entry.get("downloadedBytes", 0))
    world.node.stop_plugin()
    entry = {"digest": artifact.digest, "sizeBytes": 300_000, "downloadedBytes": 1_000}
    PrefetchWorld(world).report(world.node.name, {**entry, "state": "Downloading"})
    world.until(
        lambda: progress(world, artifact)["downloadingBytes"] == 1_000,
        "the stored bytes alone count",
        within_seconds=10,
    )
    assert progress(world, artifact).get("live", 0) == 0


@contextmanager
def ports(count: int, silent: int) -> Iterator[tuple[list[int], set[int]]]:
    """Give loopback ports, and those that were called; the first never answer, the rest hang up."""
    called: set[int] = set()
    done = threading.Event()
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server((HOST, 0))) for _ in range(count)]
        selector = stack.enter_context(selectors.DefaultSelector())
        for number, server in enumerate(servers):
            selector.register(server, selectors.EVENT_READ, number)

        def accept() -> None:
            while not done.is_set():
                for key, _ in selector.select(0.05):
                    connection = stack.enter_context(servers[key.data].accept()[0])
                    called.add(key.data)
                    if key.data >= silent:
                        connection.close()

        thread = threading.Thread(target=accept)
        thread.start()
        try:
            yield [server.getsockname()[1] for server in servers], called
        finally:
            done.set()
            thread.join()


def add_downloading_nodes(world: World, artifact: Artifact, https_ports: list[int]) -> None:
    """Add Nodes that report 1,000 bytes, each with a copy of the plugin's Pod on another port."""
    space, names = contract.OPERATOR_NAMESPACE, {f"at-{port}": port for port in https_ports}
    pod = only(world.api.list("v1", "Pod", namespace=space, fields="spec.nodeName=node-a"), "Pod")
    store = world.until(world.node.store, "the node's object", within_seconds=60)
    entry = {"digest": artifact.digest, "state": "Downloading", "downloadedBytes": 1_000}
    address = {"podIP": HOST, "podIPs": [{"ip": HOST}]}
    for name in names:
        world.api.create({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
    world.advance(0)  # a worker may remove the object of a Node that it does not know
    for name, port in names.items():
        own = world.api.create({**store, "metadata": {"name": name}})
        world.write_node_status(own, models=[entry])
        metadata = {"name": name, "namespace": space, "labels": pod["metadata"].get("labels")}
        container = {
            "name": "main",
            "image": "plugin",
            "ports": [{"name": "https", "containerPort": port}],
        }
        spec = {"nodeName": name, "containers": [container]}
        made = world.api.create({**pod, "metadata": metadata, "spec": spec})
        status = {"phase": "Running", "conditions": pod["status"]["conditions"], **address}
        world.api.update_status({**made, "status": status})
    world.advance(0)


@pytest.mark.rule("VW-PRG-02")
def test_many_nodes_neither_widen_nor_delay_the_answer(worlds: Worlds, target: Any) -> None:
    """Of 65 downloading nodes at most 64 are asked, and 8 silent ones are not awaited in turn."""
    if target.kind == "cluster":
        raise Unsupported(
            "the test runs a server on loopback, which a worker in a cluster cannot reach"
        )
    world = served(worlds(worker=True), ROOT)
    artifact = world.artifact()
    with ports(65, silent=8) as (numbers, called):
        add_downloading_nodes(world, artifact, numbers)
        began = time.monotonic()
        try:
            answer = progress(world, artifact)
        except OSError:
            pytest.fail("plugins that never answer hold the answer up")
        assert time.monotonic() - began <= 13, "seconds until the answer"
    assert 0 < len(called) <= 64, f"{len(called)} plugins were asked"
    assert (counts(answer), answer["downloadingBytes"]) == ((0, 65, 0, 0), 65_000)
