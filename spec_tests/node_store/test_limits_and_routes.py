"""node-store: download limits, proxies and CAs, watermarks, and the size of the status."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import pytest

from emulator.certificates import Authority
from emulator.hubs.broken_bodies import Stall
from emulator.hubs.hub import NAME
from emulator.hubs.huggingface import HuggingFaceHub
from emulator.hubs.proxy import Proxy
from spec_tests.authorities import trust
from spec_tests.conditions import stalled
from spec_tests.contract import ExpectedFile, ExpectedTree, pseudo_random
from spec_tests.judging import WITH_ADDITION
from spec_tests.pods import Artifact
from spec_tests.scenario import World
from spec_tests.worlds import TINY, HubRepository

GIBIBYTE: Final = 1 << 30


def shards(count: int, size_bytes: int) -> ExpectedTree:
    """Return a tree of equally large weights."""
    return ExpectedTree(
        tuple(
            ExpectedFile(f"{number}.bin", pseudo_random(size_bytes, seed=number), lfs=True)
            for number in range(count)
        )
    )


def ready(world: World, artifact: Artifact) -> bool:
    """Return whether the node holds an artifact's digest Ready."""
    return bool(world.node.entry(artifact.digest).get("state") == "Ready")


# requests and bytes


@pytest.mark.rule("NS-DL-12")
def test_the_concurrency_limit_is_shared_by_all_downloads(world: World) -> None:
    """With a concurrency of two, no third file is asked for meanwhile, over three downloads."""
    world.reconfigure(lambda spec: spec["download"].update(concurrency=2))
    world.hub.faults.add(Stall(offset=1000), path="*.bin")
    artifacts = [
        world.artifact(name, repository=world.repository(f"acme/{name}", tree))
        for name, tree in (
            ("one", shards(3, 100_000)),
            ("two", shards(3, 120_000)),
            ("three", shards(3, 140_000)),
        )
    ]
    for artifact in artifacts:
        world.node.publish(world.node.call(artifact, pod=artifact.name))
    stalled(world)
    world.advance(2)
    assert world.hub.faults.gate.waiting <= 2, "a third request ran"
    world.hub.faults.clear()
    world.hub.faults.release()
    for artifact in artifacts:
        world.node.mount(artifact, pod=artifact.name)


@pytest.mark.rule("NS-DL-13")
@WITH_ADDITION
def test_the_bandwidth_limit_is_shared_by_all_downloads(world: World, *, addition: bool) -> None:
    """Two downloads share what the limit lets through; it can be lifted without a restart."""

    def limit(bytes_per_second: int) -> None:
        world.reconfigure(lambda spec: spec["download"].update(bytesPerSecond=bytes_per_second))

    limit(100_000)
    artifacts = [
        world.artifact(name, repository=world.repository(f"acme/{name}", tree))
        for name, tree in (("one", shards(1, 1_500_000)), ("two", shards(2, 750_000)))
    ]
    for artifact in artifacts:
        world.node.publish(world.node.call(artifact))
    world.advance(20)
    assert not all(ready(world, artifact) for artifact in artifacts), "faster than the limit"
    limit(0)
    if not addition:  # a request that is under way may keep its limit
        repository = world.repository("acme/later", shards(1, 3_000_000))
        artifacts = [world.artifact("later", repository=repository)]
        world.node.publish(world.node.call(artifacts[0]))
    world.until(
        lambda: all(ready(world, artifact) for artifact in artifacts),
        "the downloads end without a limit",
        within_seconds=5,
    )


# proxies and CAs


@pytest.mark.rule("NS-REQ-05")
def test_a_node_without_peers_downloads_from_the_hub(world: World) -> None:
    """Every file of the mounted tree was requested from the hub."""
    world.node.mount(world.artifact())
    missing = [f.path for f in TINY.files if f.content and not world.hub_requests(f"*/{f.path}")]
    assert missing == []


def add_tiny_repository(hub: HuggingFaceHub) -> HubRepository:
    """Put the usual repository on another hub than the world's."""
    found = hub.add_repository("acme/tiny", TINY.contents())
    commit = found.resolve("main")
    assert commit is not None
    return HubRepository("acme/tiny", commit.id, TINY, found)


def behind_a_proxy(world: World, hub: HuggingFaceHub, hub_settings: Mapping[str, str]) -> Artifact:
    """Create an artifact on a hub whose host name only the proxy resolves."""
    port = hub.url.rpartition(":")[2]
    repository = add_tiny_repository(hub)
    endpoint = f"https://{NAME}:{port}"
    world.reconfigure(
        lambda spec: spec.update(hub={"huggingFaceEndpoint": endpoint, **hub_settings})
    )
    return world.artifact("proxied", repository=repository)


@pytest.mark.rule("NS-DL-11", "NS-REQ-05")
@pytest.mark.parametrize(
    ("no_proxy", "delivered"),
    [("", True), ("other.test", True), (NAME, False)],
    ids=["empty noProxy", "another host in noProxy", "the hub in noProxy"],
)
def test_requests_use_the_proxy_unless_no_proxy_matches(
    world: World, no_proxy: str, *, delivered: bool
) -> None:
    """A name that only the proxy can resolve is reached through it, and not past noProxy."""
    authority = Authority("a private authority")
    bundle = trust(world, authority)
    with world.another_hub(authority=authority) as hub:
        port = int(hub.url.rpartition(":")[2])
        route = {f"{NAME}:{port}": (world.address, port)}
        with Proxy(clock=world.backend.clock, host=world.address, routes=route) as proxy:
            settings = {
                "httpsProxy": proxy.url,
                "noProxy": no_proxy,
                "caBundleConfigMap": bundle,
            }
            artifact = behind_a_proxy(world, hub, settings)
            call = world.node.call(artifact)
            world.node.publish(call)
            entry = world.until(
                lambda: (
                    found
                    if (found := world.node.entry(artifact.digest)).get("state")
                    in {"Ready", "Failed"}
                    else None
                ),
                "the attempt has ended",
                within_seconds=30,
            )
            tunnels = proxy.requests.entries(f"{NAME}:{port}", method="CONNECT")
    if delivered:
        assert entry["state"] == "Ready", world.node.summary()
        assert tunnels
        assert world.node.publish(call).ok
    else:
        assert (entry["state"], entry.get("reason")) == ("Failed", "SourceUnavailable")
        assert not tunnels


@pytest.mark.rule("NS-DL-11")
def test_an_unconfigured_ca_is_not_trusted(world: World) -> None:
    """The same hub without its CA bundle is unavailable, and nothing is downloaded from it."""
    authority = Authority("a private authority")
    with world.another_hub(authority=authority) as hub:
        repository = add_tiny_repository(hub)
        world.reconfigure(lambda spec: spec.update(hub={"huggingFaceEndpoint": hub.url}))
        artifact = world.artifact("untrusted", repository=repository)
        world.node.publish(world.node.call(artifact))
        entry = world.until(
            lambda: found if (found := world.node.entry(artifact.digest)).get("reason") else None,
            "the attempt has failed",
            within_seconds=30,
        )
        assert entry["reason"] == "SourceUnavailable"
        assert hub.requests.entries() == []


# watermarks


def collects_above(world: World, cap: int, artifact: Artifact) -> None:
    """Check that an unused tree survives just below a cap and is collected just above it."""
    world.node.unpublish(world.node.mount(artifact))
    world.node.disk.fill(cap - 0.5)
    world.advance(901)  # the grace period, and a pass after it
    assert ready(world, artifact), f"collected below {cap}%"
    world.node.disk.fill(cap + 0.5)
    world.advance(301)
    world.until(lambda: not ready(world, artifact), f"it is collected above {cap}%")


CAPS_DISK_BYTES: Final = 125 << 20
CAPS: Final = (
    ({"nodefsAvailable": "5%", "imagefsAvailable": "25%", "imageGCHighThresholdPercent": 90}, 70),
    ({"nodefsAvailable": "5%", "imagefsAvailable": "8%", "imageGCHighThresholdPercent": 90}, 85),
    ({"imagefsAvailable": "1%", "imageGCHighThresholdPercent": 99}, 85),
    ({"nodefsAvailable": "1%", "imageGCHighThresholdPercent": 99}, 80),
    ({"nodefsAvailable": "1%", "imagefsAvailable": "1%"}, 80),
    ({"nodefsAvailable": "25Mi", "imagefsAvailable": "1%", "imageGCHighThresholdPercent": 99}, 75),
    ({"nodefsAvailable": "30%", "imagefsAvailable": "8%", "imageGCHighThresholdPercent": 90}, 65),
)
"""Kubelet's thresholds on a filesystem of 125 MiB, and the cap that they make of 95%."""


def apply_thresholds(world: World, kubelet: Mapping[str, Any] | None, high: int = 95) -> str:
    """Set kubelet's thresholds and the high watermark, and return the Ready message."""

    def change(spec: dict[str, Any]) -> None:
        spec["watermarks"] = {"highPercent": high, "lowPercent": high - 5}
        spec.pop("kubelet", None)
        if kubelet:
            spec["kubelet"] = kubelet

    world.reconfigure(change)
    world.until(world.node.observed, "the spec is applied", within_seconds=30)
    reported = world.node.condition("Ready")
    assert (reported["status"], reported["reason"]) == ("True", "Serving")
    return str(reported.get("message", ""))


@pytest.mark.rule("NS-GC-10", "OP-CAP-02")
def test_the_high_watermark_stays_below_kubelets_thresholds(world: World) -> None:
    """On kubelet's filesystem the watermarks are capped by its thresholds, without a restart."""
    world.node.share_with_kubelet()
    world.node.disk.resize(CAPS_DISK_BYTES)
    artifact = world.artifact()
    call = world.node.mount(artifact)
    for kubelet, cap in CAPS:
        # Each step changes the spec, so that most plugins measure without a wait of five minutes.
        for used, high, low_on_capacity in ((cap + 0.5, 94, "True"), (cap - 0.5, 95, "False")):
            world.node.disk.fill(used)
            apply_thresholds(world, kubelet, high)
            world.expect(
                f"CapacityLow at {used}% under {kubelet}",
                lambda: world.node.condition("CapacityLow").get("status"),
                low_on_capacity,
                within_seconds=301,
            )
    world.node.unpublish(call)
    collects_above(world, cap, artifact)


@pytest.mark.rule("NS-GC-10", "NS-RES-21")
@WITH_ADDITION
def test_the_ready_message_tells_of_a_cap(world: World, *, addition: bool) -> None:
    """The message changes when a cap lowers the watermark; with our addition it names the cap."""
    world.node.share_with_kubelet()
    world.node.disk.resize(CAPS_DISK_BYTES)
    for kubelet, cap in CAPS:
        uncapped = apply_thresholds(world, kubelet, high=60)
        message = apply_thresholds(world, kubelet)
        assert message not in {"", uncapped}, f"the Ready message under {kubelet}"
        if addition:
            assert f"{cap}" in message, f"the Ready message under {kubelet}"


@pytest.mark.rule("NS-GC-10")
def test_watermarks_are_not_capped_on_a_separate_filesystem(world: World) -> None:
    """On a separate filesystem kubelet's thresholds do not cap the watermark."""
    world.node.disk.place(world.node.cache_root, "259:9", GIBIBYTE // 8)
    world.reconfigure(lambda spec: spec.update(watermarks={"highPercent": 95, "lowPercent": 90}))
    # Which filesystem the cache lies on is looked at when the plugin starts.
    world.node.restart_plugin()
    collects_above(world, 95, world.artifact())


@pytest.mark.rule("NS-REQ-03", "NS-GC-10")
@WITH_ADDITION
def test_unknown_kubelet_thresholds_fall_back_to_defaults(world: World, *, addition: bool) -> None:
    """A node whose kubelet was never read is capped at eighty percent, and its message says why."""
    world.node.share_with_kubelet()
    defaults = {
        "nodefsAvailable": "10%",
        "imagefsAvailable": "15%",
        "imageGCHighThresholdPercent": 85,
    }
    when_read = apply_thresholds(world, defaults)
    message = apply_thresholds(world, None)
    assert message not in {"", when_read}, "the Ready message without spec.kubelet"
    if addition:
        assert "80" in message
        assert "default" in message
    collects_above(world, 80, world.artifact())


@pytest.mark.rule("OP-CAP-01", "NS-GC-01")
def test_usage_counts_everything_on_the_filesystem(world: World) -> None:
    """The watermarks apply to the whole filesystem's usage, other files included."""
    collects_above(world, 80, world.artifact())


# referenced trees


@pytest.mark.rule("NS-REF-02")
def test_a_tree_being_mounted_is_not_collected(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A collection that runs while a mount is being made does not take its tree away."""
    artifact = world.artifact()
    world.node.unpublish(world.node.mount(artifact))
    bind = world.node.mounts.bind_read_only
    world.advance(601)
    collections: list[threading.Thread] = []

    def bind_late(source: Path, target: Path) -> None:
        world.node.disk.fill(95)
        collection = threading.Thread(target=world.advance, args=(301,))
        collection.start()
        collections.append(collection)
        # Long enough for a collection that is free to run; one that must wait is waited for later.
        collection.join(2)
        bind(source, target)

    monkeypatch.setattr(world.node.mounts, "bind_read_only", bind_late)
    call = world.node.call(artifact)
    answer = world.node.publish(call)
    for collection in collections:
        collection.join()
    assert collections, "the tree was to be mounted, not delivered again"
    assert answer.ok, answer
    assert world.node.read_all(call) == TINY.contents()


@pytest.mark.rule("NS-RES-20")
def test_a_truncated_status_keeps_referenced_and_recent_entries(world: World) -> None:
    """Of 260 digests 256 are listed: the mounted old one stays, three idle old ones do not."""
    tree = ExpectedTree(
        tuple(ExpectedFile(f"{n:03}.json", f"{n}\n".encode(), lfs=False) for n in range(259))
    )
    repository = world.repository("acme/many", tree)

    def take(number: int) -> Artifact:
        path = f"{number:03}.json"
        artifact = world.unresolved(
            f"part-{number:03}",
            repository,
            spec={"allowPatterns": [path]},
            tree=tree.only(path),
        )
        world.stand_in.resolve(artifact, repository.commit)
        return artifact

    # The mounted one is the last by its digest, so that no other order keeps it by chance.
    old = sorted((take(n) for n in range(4)), key=lambda artifact: artifact.digest, reverse=True)
    world.advance(0)
    world.node.mount(old[0], pod="holder")
    for artifact in old[1:]:
        world.node.unpublish(world.node.mount(artifact, pod=artifact.name))
    world.advance(7200)
    recent = [take(number) for number in range(4, 259)]
    world.advance(0)
    for artifact in recent:
        world.node.publish(world.node.call(artifact, pod=artifact.name))
    kept = {old[0].digest, *(artifact.digest for artifact in recent)}

    def listed() -> set[str]:
        return {model["digest"] for model in world.node.store()["status"]["models"]}

    world.until(lambda: listed() == kept, "the list is full and settled", within_seconds=30)
    assert len(kept) == 256
    assert "3" in world.node.condition("Ready")["message"]
