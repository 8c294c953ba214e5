"""Injected cluster faults, as an HTTPS client sees them."""

import http.client
import threading

import pytest

from emulator import Cluster
from emulator.clock import ManualClock
from emulator.contracts import DeleteOptions, Json
from emulator.errors import ApiError
from emulator.faults import Conflict, Delay, Gone, Hangup, Refuse, Silence
from spec_tests.waiting import eventually
from tests.emulator.csi_plugin import NAME
from tests.emulator.http_client import HttpClient, event
from tests.emulator.kubelet_env import kubelet_env
from tests.emulator.servers import MAPS, MERGE, config_map
from tests.emulator.webhook_server import webhook_server

WATCH = f"{MAPS}?watch=true"


@pytest.fixture
def client(cluster: Cluster) -> HttpClient:
    return HttpClient(cluster.kubeconfig())


def _named(cluster: Cluster, name: str) -> list[Json]:
    return cluster.client.list(
        "v1", "ConfigMap", namespace="default", fields=f"metadata.name={name}"
    )


def test_a_refused_write_is_not_done(cluster: Cluster, client: HttpClient) -> None:
    """A fault rule skips `skip` matching writes and fails the next `times`, which store nothing."""
    rule = cluster.faults.add(
        Refuse(503, retry_after=7), verb="create", resource="configmaps", times=2, skip=1
    )
    assert client.send("POST", MAPS, config_map("a"))[0] == 201
    status, body = client.send("POST", MAPS, config_map("b"))
    assert status == 503
    assert body["reason"] == "ServiceUnavailable"
    assert body["code"] == 503
    assert client.send("GET", f"{MAPS}/a")[0] == 200
    assert client.send("POST", MAPS, config_map("b"))[0] == 503
    assert _named(cluster, "b") == []
    assert client.send("POST", MAPS, config_map("b"))[0] == 201
    assert rule.hits == 2


def test_rules_select_by_user_name_and_verb(cluster: Cluster) -> None:
    """A rule for one user's writes of one object leaves everything else alone."""
    admin = HttpClient(cluster.kubeconfig())
    alice = HttpClient(cluster.kubeconfig("alice"))
    cluster.faults.add(Refuse(500), user="alice", verb="write", name="a")
    assert alice.send("DELETE", f"{MAPS}/a")[0] == 500
    assert alice.send("DELETE", f"{MAPS}/b")[0] == 403
    assert alice.send("GET", f"{MAPS}/a")[0] == 403
    assert admin.send("DELETE", f"{MAPS}/a")[0] == 404
    cluster.faults.clear()
    assert alice.send("DELETE", f"{MAPS}/a")[0] == 403


def test_an_injected_conflict_reads_like_a_real_one(cluster: Cluster, client: HttpClient) -> None:
    """The Status equals the one for an update with a stale resourceVersion."""
    client.send("POST", MAPS, config_map("a"))
    stale = {**config_map("a"), "metadata": {"name": "a", "resourceVersion": "1"}}
    real = client.send("PUT", f"{MAPS}/a", stale)
    cluster.faults.add(Conflict(), verb="patch", resource="configmaps", times=1)
    assert client.send("PATCH", f"{MAPS}/a", {"data": {"k": "v"}}, MERGE) == real
    assert real[0] == 409
    assert client.send("PATCH", f"{MAPS}/a", {"data": {"k": "v"}}, MERGE)[0] == 200


def test_a_delayed_write_uses_the_cluster_clock(cluster: Cluster, client: HttpClient) -> None:
    """A delayed write is stored when its time has come on the manual clock."""
    assert isinstance(cluster.clock, ManualClock)
    cluster.faults.add(Delay(5.0), verb="create")
    responses: list[int] = []
    thread = threading.Thread(
        target=lambda: responses.append(client.send("POST", MAPS, config_map("a"))[0])
    )
    thread.start()
    eventually(lambda: cluster.faults.waiting)
    cluster.clock.advance(4.9)
    assert _named(cluster, "a") == []
    cluster.clock.advance(0.2)
    thread.join(30)
    assert responses == [201]


def test_a_lost_response_may_hide_a_write(cluster: Cluster, client: HttpClient) -> None:
    """`Hangup` closes the connection without a response; with `done`, the write is stored first."""
    cluster.faults.add(Hangup(), verb="create", times=1)
    with pytest.raises((http.client.HTTPException, OSError)):
        client.send("POST", MAPS, config_map("a"))
    assert _named(cluster, "a") == []
    cluster.faults.add(Hangup(done=True), verb="create", times=1)
    with pytest.raises((http.client.HTTPException, OSError)):
        client.send("POST", MAPS, config_map("a"))
    assert len(_named(cluster, "a")) == 1


def test_a_restart_breaks_watches_and_keeps_objects(cluster: Cluster, client: HttpClient) -> None:
    """After the restart the address is the same, and a watch goes on from its last version."""
    url = cluster.url
    client.send("POST", MAPS, config_map("a"))
    version = client.send("GET", MAPS)[1]["metadata"]["resourceVersion"]
    with client.watch(f"{WATCH}&resourceVersion={version}") as watch:
        cluster.faults.stop_api_server()
        assert _ended(watch)
    with pytest.raises(OSError, match="refused"):
        client.send("GET", MAPS)
    cluster.client.create(config_map("b"), namespace="default")
    cluster.faults.start_api_server()
    assert cluster.url == url
    with client.watch(f"{WATCH}&resourceVersion={version}") as watch:
        found = event(watch)
        assert found is not None
        assert found["object"]["metadata"]["name"] == "b"


def _ended(watch: http.client.HTTPResponse) -> bool:
    """Return whether a watch has ended: cleanly, or with its connection."""
    try:
        return event(watch) is None
    except http.client.HTTPException, OSError:
        return True


def test_watches_can_be_dropped_by_resource(cluster: Cluster, client: HttpClient) -> None:
    """The watches of one resource are closed or reset, while other watches continue."""
    version = client.send("GET", MAPS)[1]["metadata"]["resourceVersion"]
    with (
        client.watch(f"{WATCH}&resourceVersion={version}") as maps,
        client.watch("/api/v1/namespaces?watch=true") as others,
    ):
        assert cluster.faults.drop_watches("configmaps") == 1
        assert maps.read(1) == b""
        assert event(others) is not None
    with client.watch(f"{WATCH}&resourceVersion={version}") as maps:
        assert cluster.faults.drop_watches("configmaps", reset=True) == 1
        with pytest.raises((http.client.HTTPException, OSError)):
            maps.read(1)


def test_a_silenced_watch_stays_open_without_events(cluster: Cluster, client: HttpClient) -> None:
    """A silenced watch misses a change that a new one sees; clearing the faults ends it."""
    version = client.send("GET", MAPS)[1]["metadata"]["resourceVersion"]
    with client.watch(f"{WATCH}&resourceVersion={version}") as dead:
        assert cluster.faults.silence_watches("configmaps") == 1
        cluster.client.create(config_map("a"), namespace="default")
        with client.watch(f"{WATCH}&resourceVersion={version}") as alive:
            assert event(alive) is not None
        cluster.faults.clear()
        assert event(dead) is None


def test_a_watch_that_starts_silenced_sends_no_initial_events(
    cluster: Cluster, client: HttpClient
) -> None:
    client.send("POST", MAPS, config_map("a"))
    cluster.faults.add(Silence(), verb="watch", resource="configmaps", times=1)
    with client.watch(WATCH) as watch:
        cluster.faults.clear()
        assert event(watch) is None
    with client.watch(WATCH) as watch:
        assert event(watch) is not None


def test_an_expired_resource_version_gets_410(cluster: Cluster, client: HttpClient) -> None:
    """A list gets a 410 Status and a watch an ERROR event, injected or after compaction."""
    cluster.faults.add(Gone(), resource="configmaps", times=2)
    status, body = client.send("GET", f"{MAPS}?resourceVersion=7&resourceVersionMatch=Exact")
    assert status == 410
    assert body["reason"] == "Expired"
    with client.watch(f"{WATCH}&resourceVersion=7") as watch:
        found = event(watch)
        assert found is not None
        assert found["type"] == "ERROR"
        assert found["object"]["code"] == 410
        assert event(watch) is None
    version = client.send("GET", MAPS)[1]["metadata"]["resourceVersion"]
    client.send("POST", MAPS, config_map("a"))
    cluster.faults.forget_history()
    with client.watch(f"{WATCH}&resourceVersion={version}") as watch:
        found = event(watch)
        assert found is not None
        assert found["object"]["reason"] == "Expired"


def test_tokens_expire_and_rotate(cluster: Cluster) -> None:
    """Rotation keeps the old token valid; an expired token gets 401."""
    account = "system:serviceaccount:default:default"
    file = cluster.kubeconfig(account)
    old = file.read_text("utf-8")
    client = HttpClient(file)
    review = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
    document = {"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}
    cluster.faults.rotate_token(file)
    assert file.read_text("utf-8") != old
    assert file.stat().st_mode & 0o777 == 0o600
    other = file.with_name("old")
    other.write_text(old, "utf-8")
    for each in (file, other):
        status, body = HttpClient(each).send("POST", review, document)
        assert status == 201
        assert body["status"]["userInfo"]["username"] == account
    cluster.faults.expire_token(file)
    assert client.send("POST", review, document)[0] == 401
    assert HttpClient(other).send("POST", review, document)[0] == 201
    cluster.faults.rotate_token(file)
    assert client.send("POST", review, document)[0] == 201
    with pytest.raises(LookupError, match="not a kubeconfig of this cluster"):
        cluster.faults.rotate_token(other)


def test_writes_fail_while_a_webhooks_service_is_cut(cluster: Cluster) -> None:
    with webhook_server("hook.default.svc") as hook:
        cluster.webhooks.routes["default", "hook"] = ("127.0.0.1", hook.server.port)
        service = {"namespace": "default", "name": "hook", "path": "/allow"}
        cluster.apply(hook.configuration(clientConfig=hook.config({"service": service})))
        with pytest.raises(LookupError, match="there is no route for service"):
            cluster.faults.cut_service("default", "nothing")
        cluster.client.create(config_map("a"), namespace="default")
        cluster.faults.cut_service("default", "hook")
        with pytest.raises(ApiError, match="connection refused"):
            cluster.client.create(config_map("b"), namespace="default")
        cluster.faults.restore_service("default", "hook")
        cluster.client.create(config_map("b"), namespace="default")
        assert len(hook.requests) == 2
        cluster.faults.cut_service("default", "hook")  # stop() must close its socket


def test_a_flickering_driver_leaves_the_csinode_and_registers_again() -> None:
    with kubelet_env() as env:
        watch = env.cluster.client.watch("storage.k8s.io/v1", "CSINode")
        seen: list[list[str]] = []

        def follow() -> None:
            for _, found in watch:
                drivers = [one["name"] for one in found["spec"]["drivers"] or ()]
                if not seen or seen[-1] != drivers:
                    seen.append(drivers)

        thread = threading.Thread(target=follow)
        thread.start()
        env.plugin.forget()
        env.node.flicker_drivers()
        env.advance(1.0)
        watch.close()
        thread.join(30)
        assert seen == [[NAME], [], [NAME]]
        assert [call.method for call in env.plugin.calls][:2] == ["GetInfo", "NodeGetInfo"]


def test_a_timed_out_mount_is_unpublished_when_its_pod_is_deleted() -> None:
    with kubelet_env() as env:
        env.add_driver()
        held = threading.Event()

        def publish(_: Json) -> None:
            held.wait(30)

        env.plugin.script.publish = publish
        env.node.shorten_deadline("NodePublishVolume", 1.0)
        env.add_pod("p")
        env.advance(1.1)
        assert len(env.plugin.named("NodePublishVolume")) == 1
        failed = env.events("p", "FailedMount")
        assert "code = DeadlineExceeded" in failed[0]["message"]
        options = DeleteOptions(grace_period_seconds=0)
        env.cluster.client.delete("v1", "Pod", "p", namespace="n1", options=options)
        held.set()
        env.advance(5.0)
        assert len(env.plugin.named("NodeUnpublishVolume")) >= 1
