"""views#the-progress-subresource, views#authorization: how far a delivery is, and who may ask."""

import json
import selectors
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from http.client import HTTPSConnection
from typing import Any, Final
from urllib.parse import urlsplit

import pytest

from emulator import services
from emulator.hubs.broken_bodies import Stall
from spec_tests import contract
from spec_tests.access import may_be_refused
from spec_tests.assertions import assert_between
from spec_tests.conditions import healthy, permitted, served, stalled, wait_for_resolution
from spec_tests.judging import WITH_ADDITION, go_on_without, judging
from spec_tests.observe import unverified_context
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.strict_dict import only
from spec_tests.targets import EmulatorOnly, Inapplicable
from spec_tests.targets.loopback import HOST
from spec_tests.warming import PrefetchWorld

pytestmark = pytest.mark.worker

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


def figures(answer: dict[str, Any]) -> dict[str, Any]:
    """Return a progress response's nonzero counts, its failure reasons and its percentage."""
    fields = ("ready", "downloading", "failed", "live", "downloadingBytes", "failureReasons")
    found = {field: answer[field] for field in fields if answer.get(field)}
    if "downloadingPercent" in answer:
        found["downloadingPercent"] = answer["downloadingPercent"]
    return found


def wait_for_figures(warming: PrefetchWorld, artifact: Artifact, **expected: object) -> None:
    """Wait until an artifact's progress has the expected fields, ignoring the field `live`."""

    def read() -> dict[str, Any]:
        return figures(progress(warming.world, artifact) | {"live": 0})

    warming.expect(
        f"the progress of {artifact.namespace}/{artifact.name}", read, expected, within_seconds=10
    )


@pytest.mark.rule("VW-PRG-01", "VW-PRG-02", "VW-PRG-03")
def test_progress_sums_node_statuses(world: World) -> None:
    """Four nodes without reachable plugins report a model as ready, downloading and failed, and
    then report again. Each answer must sum up the current reports of that digest, for any
    namespace's artifact of it, count no node as live, and name none.
    """
    warming = PrefetchWorld(world)
    artifact = warming.model("model", 10_000)
    twin = warming.model("twin-0.5b", 10_000, "team-b")
    other = warming.model("model", 500, "team-b")
    for node in NODES:
        warming.register(node)
    wait_for_figures(warming, artifact)
    warming.report("node-a", warming.entry(other, "Downloading"), warming.entry(artifact))
    warming.report(
        "node-b",
        warming.entry(artifact, "Failed", reason="SourceUnavailable", message="from node-b"),
    )
    for node, received in (("node-c", 1_360), ("node-d", 5_000)):
        warming.report(
            node, warming.entry(artifact, "Downloading", sizeBytes=10_000, downloadedBytes=received)
        )
    warming.expect(
        "downloading", lambda: progress(world, artifact).get("downloading"), 2, within_seconds=10
    )
    answer = progress(world, artifact)
    with judging("VW-PRG-03"):
        named = [node for node in NODES if node in json.dumps(answer)]
        assert named == [], f"the nodes in {answer}"
    with judging("VW-PRG-02"):
        assert answer.get("live", 0) == 0, "live, while no node runs a plugin"
    reasons = [{"reason": "SourceUnavailable", "count": 1}]
    sums = {"downloading": 2, "downloadingBytes": 6_360, "downloadingPercent": 31}
    for each in (artifact, twin):
        wait_for_figures(warming, each, ready=1, failed=1, failureReasons=reasons, **sums)
    wait_for_figures(warming, other, downloading=1, downloadingPercent=0)
    identity = {
        "kind": "ModelArtifactProgress",
        "name": artifact.name,
        "namespace": artifact.namespace,
        "manifestDigest": artifact.digest,
        "sizeBytes": 10_000,
        "reason": "",
    }
    found = {**answer, **answer["metadata"]}
    assert {key: found.get(key, "") for key in identity} == identity, "the progress of team-a/model"
    for node, reason in (("node-c", "AccessDenied"), ("node-d", "SourceUnavailable")):
        warming.report(node, warming.entry(artifact, "Failed", reason=reason))
    reasons = [{"reason": "AccessDenied", "count": 1}, {"reason": "SourceUnavailable", "count": 2}]
    wait_for_figures(warming, artifact, ready=1, failed=3, failureReasons=reasons)
    world.advance(2)
    first = datetime.fromisoformat(answer["timestamp"])
    second = datetime.fromisoformat(progress(world, artifact)["timestamp"])
    assert second > first, "the timestamps of two answers that are seconds apart"


@pytest.mark.rule("VW-PRG-01")
def test_progress_is_read_only(world: World) -> None:
    """A client reads an artifact's progress, tries to write it, and asks for that of a missing
    artifact. The read must change nothing, the writes must fail, and the last must get 404.
    """
    artifact = world.artifact()
    world.advance(1)

    def stored() -> dict[str, Any]:
        found = world.stored(artifact)  # The worker may write its first node counts at any time.
        marks = {key: found["metadata"].get(key) for key in ("labels", "annotations")}
        return {**marks, "spec": found["spec"], "status": {**found["status"], "nodes": None}}

    before = stored()
    progress(world, artifact)
    world.advance(1)
    assert stored() == before, "the artifact after a request for its progress"
    for method in ("PUT", "PATCH", "DELETE", "POST"):
        code, _ = world.admin.request(method, path_of(artifact), {"ready": 9})
        assert code >= 400, f"the HTTP status of a {method} of the progress"
    for missing in (replace(artifact, name="other"), replace(artifact, namespace="team-b")):
        code, _ = world.admin.request("GET", path_of(missing))
        assert code == 404, f"the HTTP status of GET {path_of(missing)}, whose artifact is missing"


@pytest.mark.rule("VW-PRG-03")
def test_unresolved_and_claim_artifacts_report_zeros_and_a_reason(world: World) -> None:
    """A client asks for the progress of an unresolved artifact and of a resolved claim. Both must
    answer zeros and a reason, and the first must lose its reason when it resolves.
    """
    warming = PrefetchWorld(world)
    locked = warming.locked_model("unresolved")
    spec = {"accessModes": ["ReadOnlyMany"], "resources": {"requests": {"storage": "1Gi"}}}
    metadata = {"name": "weights", "namespace": "team-a"}
    world.api.create(
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}
    )
    source = {"source": {"persistentVolumeClaim": {"claimName": "weights"}}}
    claimed = world.unresolved("claimed", world.default_repository(), spec=source)
    healthy(world, claimed)
    for artifact in (locked, claimed):
        answer = progress(world, artifact)
        what = f"the progress of the artifact {artifact.name}"
        assert figures(answer) == {}, what
        assert answer.get("sizeBytes", 0) == 0, f"sizeBytes in {what}"
        assert answer.get("reason"), f"{what} must have a reason, but is {answer}"
    warming.unlock(locked)
    warming.expect(
        "the reason in its progress", lambda: progress(world, locked).get("reason", ""), ""
    )


@pytest.mark.rule("VW-PRG-03")
def test_an_image_artifact_reports_zeros_and_a_reason(worlds: Worlds, target: Any) -> None:
    """A client asks for the progress of an image, which no plugin downloads. It must answer
    zeros and a reason.
    """
    # A real cluster keeps its own version, so that the test also runs on one after 1.35.
    version = {} if target.kind == "cluster" else {"kubernetes": "1.35"}
    world = served(worlds(nodes=(), worker=True, **version), ROOT)
    source = {"source": {"image": {"reference": f"registry.example/weights@sha256:{'0' * 64}"}}}
    with may_be_refused() as admission:
        artifact = world.unresolved("image", world.default_repository(), spec=source)
    if admission.refused:
        raise Inapplicable("the worker admits no image source, which needs Kubernetes 1.35")
    wait_for_resolution(world, artifact)  # Whether an image resolves is no part of this rule.
    answer = progress(world, artifact)
    assert figures(answer) == {}, "the progress of an image artifact"
    assert answer.get("sizeBytes", 0) == 0, "sizeBytes in the progress of an image artifact"
    assert answer.get("reason"), f"the progress of an image must have a reason, but is {answer}"


@pytest.mark.rule("VW-AUT-01")
def test_progress_requires_its_own_permission(world: World, target: Any) -> None:
    """One user may get artifacts, and another may get their progress in team-a. Each must be able
    to read just that, and the second must be refused the progress in team-b. A grant to a group
    for one artifact must work too. A request that bypasses the API server must get no progress,
    whichever user its headers name.
    """
    artifact = world.artifact()
    theirs = world.artifact(namespace="team-b")
    own = path_of(artifact).removesuffix("/progress")
    for name, resource, allowed, forbidden in (
        ("watcher", "modelartifacts/progress", path_of(artifact), (own, path_of(theirs))),
        ("reader", "modelartifacts", own, (path_of(artifact),)),
    ):
        user = world.as_user(name, {})
        grant = f"only get on {resource} in team-a"
        world.allow(name, resource, "get", "team-a")
        permitted(world, user, allowed, grant)
        for path in forbidden:
            assert user.request("GET", path)[0] == 403, (
                f"the HTTP status of GET {path} with {grant}"
            )
    group = "system:serviceaccounts:team-b"
    world.allow(group, "modelartifacts/progress", "get", "team-b", kind="Group", only=theirs.name)
    member = world.as_user("system:serviceaccount:team-b:dashboard", {})
    permitted(world, member, path_of(theirs), f"a grant for that artifact to the group {group}")
    if target.kind == "cluster":
        go_on_without("a request that bypasses the API server")
        return
    for headers in ({}, {"X-Remote-User": "watcher", "X-Remote-Group": "system:masters"}):
        assert not is_served_directly(world, path_of(artifact), headers), (
            f"the worker's own port served the progress to a client with no certificate and no "
            f"token, but the headers {headers}"
        )


def is_served_directly(world: World, path: str, headers: dict[str, str]) -> bool:
    """Return whether the Service behind the public API answers a GET without credentials."""
    registration = f"v1.{contract.GROUP}"
    found = world.api.get("apiregistration.k8s.io/v1", "APIService", registration)
    service = found["spec"]["service"]
    cluster = world.backend.cluster
    host, port = services.resolve(
        cluster.api.store,
        cluster.webhooks.routes,
        service["namespace"],
        service["name"],
        service.get("port") or 443,
    )
    connection = HTTPSConnection(host, port, context=unverified_context(), timeout=30)
    # A server may also end the handshake with a client that has no certificate.
    with closing(connection), suppress(ssl.SSLError, ConnectionError):
        connection.request("GET", path, headers=headers)
        return connection.getresponse().status == 200
    return False


@pytest.mark.rule("VW-PRG-02", "NS-MET-09")
@WITH_ADDITION
def test_live_bytes_come_from_the_plugin_itself(worlds: Worlds, *, addition: bool) -> None:
    """Two downloads on a node stall at different offsets before their progress is stored. Each
    artifact must show its own bytes as live. When the plugin has stopped, only the stored bytes may
    count.
    """
    world = served(worlds(worker=True), ROOT)
    warming = PrefetchWorld(world)
    artifact = world.artifact()
    other = warming.model("other", 700_000)
    stalls = ((artifact, MODEL, 200_000), (other, "model.bin", 600_000))
    for each, path, offset in stalls:
        world.hub.faults.add(Stall(offset=offset), path=path)
        answer = world.node.publish(world.node.call(each, pod=each.name))
        assert answer.code == "ABORTED", f"the first mount of {each.name} {answer}"
    stalled(world)
    for each, _, offset in stalls:
        # Without our addition, some of the bytes may wait in a read buffer.
        buffered = 0 if addition else 100_000
        wait_for_live_bytes(world, each, offset - buffered)
    world.node.stop_plugin()
    size = artifact.tree.size_bytes
    warming.report(
        "node-a", warming.entry(artifact, "Downloading", sizeBytes=size, downloadedBytes=4_000)
    )
    warming.did("the plugin stopped, with 4,000 bytes in its node's status")
    wait_for_figures(warming, artifact, downloading=1, downloadingBytes=4_000, downloadingPercent=1)
    assert progress(world, artifact).get("live", 0) == 0, "live, after the only plugin stopped"


def wait_for_live_bytes(world: World, artifact: Artifact, least_bytes: int) -> None:
    """Wait until progress shows a stalled download's bytes from its plugin; check the percent."""
    size = artifact.tree.size_bytes
    expected = f"live: 1, and downloadingBytes from {least_bytes:,} to below {size:,}"

    def read() -> object:
        found = figures(progress(world, artifact))
        received = found.get("downloadingBytes", 0)
        if found.get("live") != 1 or not least_bytes <= received < size:
            return found
        assert found.get("downloadingPercent") == 100 * received // size, (
            f"downloadingPercent at {received:,} live bytes of {size:,}"
        )
        return expected

    # After 30 seconds the stored bytes would catch up.
    world.expect(f"the progress of {artifact.name} in a stall", read, expected, within_seconds=10)


@contextmanager
def ports(count: int, silent: int) -> Iterator[tuple[list[int], set[int]]]:
    """Give listening loopback ports, and a set with the indexes of those that got a connection.

    The first `silent` ports never answer, and the others close each connection at once.
    """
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


def add_downloading_nodes(
    world: World, artifact: Artifact, stored_bytes: int, host: str, https_ports: list[int]
) -> None:
    """Add, for each port, a Node that reports a download, with a fake plugin Pod at that port."""
    space = contract.OPERATOR_NAMESPACE
    names = {f"at-{port}": port for port in https_ports}
    pod = only(world.api.list("v1", "Pod", namespace=space, fields="spec.nodeName=node-a"), "Pod")
    store = world.until(world.node.store, "the node has a NodeModelStore", within_seconds=60)
    entry = {"digest": artifact.digest, "state": "Downloading", "downloadedBytes": stored_bytes}
    address = {"podIP": host, "podIPs": [{"ip": host}]}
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


def take_plugins_away(world: World, unready: int, pending: int, gone: int) -> None:
    """Leave the nodes at three ports with an unready Pod, one without an address, and none."""
    space = contract.OPERATOR_NAMESPACE
    pod = world.api.get("v1", "Pod", f"at-{unready}", namespace=space)
    pod["status"]["conditions"] = [{"type": "Ready", "status": "False"}]
    world.api.update_status(pod)
    pod = world.api.get("v1", "Pod", f"at-{pending}", namespace=space)
    world.api.update_status({**pod, "status": {"phase": "Pending"}})
    world.remove_pod(space, f"at-{gone}")
    world.advance(0)


@pytest.mark.rule("VW-PRG-02")
def test_many_nodes_neither_widen_nor_delay_the_answer(worlds: Worlds, target: Any) -> None:
    """Of 68 downloading nodes, 8 never answer and 57 hang up. The plugin's Pod of the others is not
    ready, has no address or is gone. At most 64 may be asked, and the answer must come within 13
    seconds with the stored bytes of all.
    """
    if target.kind == "cluster":
        raise EmulatorOnly("the worker has to reach the test's servers on loopback")
    world = served(worlds(worker=True), ROOT)
    artifact = world.artifact()
    with ports(68, silent=8) as (numbers, called):
        add_downloading_nodes(world, artifact, 1_000, HOST, numbers)
        take_plugins_away(world, *numbers[-3:])
        began = time.monotonic()
        try:
            answer = progress(world, artifact)
        except OSError:
            pytest.fail("progress must answer within 13 s beside 8 silent plugins, but timed out")
        assert time.monotonic() - began <= 13, "seconds until the answer, with 8 silent plugins"
    assert_between(len(called), 1, 64, "the number of the plugins that were asked")
    expected = {"downloading": 68, "downloadingBytes": 68_000, "live": 0}
    assert {key: answer.get(key, 0) for key in expected} == expected, (
        "the progress of 68 nodes that stored 1,000 bytes each and do not answer, of which 3 have "
        "no ready Pod"
    )


@pytest.mark.rule("VW-PRG-02")
def test_a_live_reading_only_raises_the_bytes(worlds: Worlds, target: Any) -> None:
    """A download stalls at 200,003 bytes. A second node has stored 650,011 bytes, but its Pod leads
    to the first node's plugin. That lower live reading must not replace the stored bytes.
    """
    if target.kind == "cluster":
        raise EmulatorOnly("two Pods have to have one address")
    world = served(worlds(worker=True), ROOT)
    artifact = PrefetchWorld(world).model("model", 700_001)
    world.hub.faults.add(Stall(offset=200_003))
    world.node.publish(world.node.call(artifact))
    stalled(world)
    wait_for_live_bytes(world, artifact, 100_000)
    plugin = urlsplit(world.node.url)
    add_downloading_nodes(world, artifact, 650_011, plugin.hostname or "", [plugin.port or 443])
    world.expect("downloading", lambda: progress(world, artifact).get("downloading"), 2)
    assert progress(world, artifact).get("downloadingBytes", 0) >= 750_011, (
        "downloadingBytes of a node with over 100,000 live bytes, and of another whose live "
        "reading is below its 650,011 stored bytes"
    )


@pytest.mark.rule("VW-PRG-02")
def test_live_bytes_of_another_digest_are_not_counted(worlds: Worlds, target: Any) -> None:
    """A node has stored 5,003 bytes of a model, but the plugin that its Pod leads to downloads only
    another model, and has more of that. The first model's progress must keep the stored bytes.
    """
    if target.kind == "cluster":
        raise EmulatorOnly("two Pods have to have one address")
    world = served(worlds(worker=True), ROOT)
    warming = PrefetchWorld(world)
    artifact, other = warming.model("model", 500_009), warming.model("other", 700_001)
    world.hub.faults.add(Stall(offset=200_003))
    world.node.publish(world.node.call(other))
    stalled(world)
    wait_for_live_bytes(world, other, 100_000)
    plugin = urlsplit(world.node.url)
    add_downloading_nodes(world, artifact, 5003, plugin.hostname or "", [plugin.port or 443])
    world.expect("downloading", lambda: progress(world, artifact).get("downloading"), 1)
    assert progress(world, artifact).get("downloadingBytes") == 5003, (
        "downloadingBytes of a node whose plugin has live bytes of another digest only"
    )
