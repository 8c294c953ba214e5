"""node-store#download-and-verification: the limits on a node's requests and bandwidth."""

import math
from operator import attrgetter

import pytest

from emulator.hubs.broken_bodies import Close, Flip, HubHangup, Stall
from emulator.hubs.faults import Fault
from emulator.hubs.wrong_answers import Status
from spec_tests.assertions import assert_between
from spec_tests.conditions import stalled
from spec_tests.hops import HOPS, Hop, private_model
from spec_tests.judging import ADDITION, WITH_ADDITION, go_on_without_waiting, judging
from spec_tests.node_steps import (
    MEGABYTE,
    ask,
    ended,
    expect_delivery,
    model,
    ready_names,
    use_once,
)
from spec_tests.peers import FakePeer
from spec_tests.scenario import World, Worlds
from spec_tests.targets.loopback import free_port


def fail_at(world: World, hop: Hop, fault: Fault, name: str) -> None:
    """Request a new model whose download meets a fault, and wait until its attempt has ended."""
    artifact = private_model(world, name)
    with hop.failing(world, fault):
        ask(world, artifact)
        ended(world, artifact)


@pytest.mark.rule("NS-DL-12")
@pytest.mark.parametrize("hop", HOPS, ids=attrgetter("name"))
def test_a_request_that_has_failed_no_longer_counts(world: World, hop: Hop) -> None:
    """With a concurrency of one, one kind of request is refused, gets a server error or no answer,
    breaks off, and has a wrong byte. After each of these attempts, the next model arrives.
    """
    world.reconfigure(lambda spec: spec["download"].update(concurrency=1))
    faults: dict[str, Fault] = {
        "HTTP 403": Status(403),
        "HTTP 503": Status(503),
        "a closed connection": HubHangup(),
        "a body that ends early": Close(offset=20),
        "a wrong byte": Flip(offset=0),
    }
    for number, (name, fault) in enumerate(faults.items()):
        fail_at(world, hop, fault, f"unlucky-{number}")
        what = f"a download under concurrency=1, after {name} for {hop.name}"
        expect_delivery(world, model(world, f"next-{number}"), what)


@pytest.mark.rule("NS-DL-12")
def test_the_concurrency_limit_is_shared_by_all_downloads(world: World) -> None:
    """The concurrency is lowered to two, and downloads fail at every kind of request. Then three
    namespaces download small and large files, while another part of the spec changes. At most two
    requests run at once. A higher and a lower limit then hold for the downloads that are under way,
    and every model arrives.
    """
    use_once(world, model(world, "earlier"))
    world.reconfigure(lambda spec: spec["download"].update(concurrency=2))
    for number, hop in enumerate(HOPS):
        fail_at(world, hop, Status(403), f"unlucky-{number}")
    fail_at(world, HOPS[-1], Close(offset=20), "retried")
    world.hub.faults.add(Stall(offset=5))
    models = [
        model(world, "b", 70_001, 100_003, 130_007, namespace="team-b"),
        model(world, "c", 900, 20_011, 450_001, namespace="team-c"),
        world.artifact(),
    ]
    for number, artifact in enumerate(models, 1):
        ask(world, artifact)
        stalled(world)
        world.advance(2)
        running = world.hub.faults.waiting
        assert running <= 2, f"requests at once for {number} downloads under concurrency=2"
        if number == 2:
            world.reconfigure(lambda spec: spec["watermarks"].update(lowPercent=60))
    world.reconfigure(lambda spec: spec["download"].update(concurrency=3))
    models.append(model(world, "d", 1001, 2001, 3001, 4001))
    ask(world, models[-1])
    world.advance(2)
    assert world.hub.faults.waiting <= 3, "requests at once after the concurrency rose from 2 to 3"
    world.reconfigure(lambda spec: spec["download"].update(concurrency=1))
    world.hub.faults.release()
    world.advance(2)
    assert world.hub.faults.waiting <= 1, "new requests at once after the concurrency fell to 1"
    world.hub.faults.clear()
    for artifact in models:
        expect_delivery(world, artifact, "a download that had to wait for its turn")


@pytest.mark.rule("NS-DL-12", "NS-DL-13")
def test_waiting_for_a_limit_is_no_failure(world: World) -> None:
    """Three models share one request and 200 bytes a second, and nobody asks for the third again.
    The other two arrive after half an hour without a failure. Afterwards the node still runs
    exactly one request at a time.

    Neither the wait for a turn nor that for bandwidth is a stall, and an attempt has no deadline.
    """
    minutes = 32
    if not math.isinf(world.backend.max_advance_seconds):
        go_on_without_waiting("the time after the first eight minutes")
        minutes = 8
    size = minutes * 60 * 200
    wanted = [model(world, "first", size), model(world, "second", 10_001)]
    world.reconfigure(lambda spec: spec["download"].update(concurrency=1, bytesPerSecond=200))
    for artifact in (*wanted, model(world, "abandoned", MEGABYTE)):
        ask(world, artifact)
        world.advance(1)
    for minute in range(4, minutes + 17, 4):
        world.advance(240)
        for artifact in wanted:
            reason = world.node.entry(artifact.digest).get("reason") or None
            assert reason is None, f"the failure of the {artifact.name} model at minute {minute}"
            ask(world, artifact)
        if len(ready_names(world, *wanted)) == 2:
            break
    assert ready_names(world, *wanted) == ["first", "second"], f"Ready models at minute {minute}"
    world.hub.faults.add(Stall(offset=5))
    ask(world, model(world, "last", 101, 202, 303))
    stalled(world)
    world.advance(2)
    assert world.hub.faults.waiting == 1, "requests at once after a waiting download was canceled"


@pytest.mark.rule("NS-DL-13")
@WITH_ADDITION
def test_the_bandwidth_limit_is_shared_by_all_downloads(world: World, *, addition: bool) -> None:
    """A bandwidth limit is lowered to 100,000 bytes a second, and after an idle minute two
    namespaces download 1.7 and 1.3 MB. They have not both finished after 20 seconds. When the limit
    is set to 0, downloads run at full speed without a restart.
    """

    def limit(bytes_per_second: int) -> None:
        world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=bytes_per_second))

    limit(MEGABYTE)
    use_once(world, model(world, "earlier"))
    limit(100_000)
    world.advance(60)
    models = [
        model(world, "one", 1_700_000),
        model(world, "two", *range(90_000, 340_001, 50_000), namespace="team-b"),
    ]
    for artifact in models:
        ask(world, artifact)
    world.advance(20)
    finished = len(ready_names(world, *models))
    assert finished < 2, "models of 3 MB in all that arrived within 20 s at 100,000 bytes a second"
    limit(0)
    if not addition:  # a request that is under way may keep its limit
        models = [model(world, "later", 3 * MEGABYTE)]
        ask(world, models[0])
    world.expect(
        "Ready models once bytesPerSecond is 0",
        lambda: ready_names(world, *models),
        [artifact.name for artifact in models],
        within_seconds=5,
    )


@pytest.mark.rule("NS-DL-13")
def test_a_raised_bandwidth_limit_applies(world: World) -> None:
    """A limit of 10,000 bytes a second is used, and then raised to 500,000. A model of 6 MB then
    takes at least five seconds and at most a minute, because the limit counts bytes and not bits.
    """
    world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=10_000))
    use_once(world, model(world, "earlier"))
    world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=500_000))
    artifact = model(world, "later", 4_100_003, 1_900_001)
    began = world.now()
    expect_delivery(world, artifact, "6 MB at 500,000 bytes a second")
    assert_between(world.now() - began, 5, 60, "seconds that 6 MB took at 500,000 bytes a second")


@pytest.mark.rule("NS-DL-12", "NS-DL-13")
@pytest.mark.peers
@pytest.mark.feature("peer-sync")
@ADDITION
def test_a_download_from_a_peer_shares_both_limits(worlds: Worlds) -> None:
    """With two requests and 100,000 bytes a second, 1.7 MB come from a peer and 1.3 MB from the
    hub. While both hold back their files, at most two requests run at once. Once they send, either
    model would fit into 20 seconds, but they have not both arrived by then.
    """
    world = worlds(peer_port=free_port())
    world.reconfigure(lambda spec: spec["download"].update(concurrency=2, bytesPerSecond=100_000))
    shared = model(world, "shared", 1001, 2001, 1_700_000)
    other = model(world, "other", 3001, 1_300_000)
    world.hub.faults.add(Stall(offset=5))
    with FakePeer(world, "slow", shared.tree, held=True) as peer:
        ask(world, shared)
        world.until(lambda: peer.gate.waiting, "the peer is asked for a file", within_seconds=5)
        ask(world, other)
        world.advance(1)
        with judging("NS-DL-12"):
            running = peer.gate.waiting + world.hub.faults.waiting
            assert running <= 2, "requests at once to a peer and the hub under concurrency=2"
        peer.gate.open()
        world.hub.faults.clear()
        world.advance(20)
        with judging("NS-DL-13"):
            assert len(ready_names(world, shared, other)) < 2, (
                "models that arrived within 20 s at 100,000 bytes a second, of a peer's 1.7 MB and "
                "the hub's 1.3 MB"
            )
