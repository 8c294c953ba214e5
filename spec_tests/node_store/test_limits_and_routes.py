"""node-store: proxies and CAs, watermarks, and the size of the status."""

import re
import threading
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import pytest

from emulator.certificates import Authority
from emulator.hubs.hub import NAME
from emulator.hubs.huggingface import HuggingFaceHub
from emulator.hubs.proxy import Proxy
from spec_tests import contract
from spec_tests.authorities import trust
from spec_tests.contract import ExpectedFile, ExpectedTree, one_file
from spec_tests.judging import WITH_ADDITION, go_on_without
from spec_tests.node_steps import (
    DISK,
    MEGABYTE,
    ask,
    ended,
    expect_answer,
    expect_delivery,
    expect_failure,
    expect_files,
    model,
    ready_names,
    requests_since,
    unmount,
    use_once,
)
from spec_tests.pods import Artifact
from spec_tests.scenario import World, Worlds
from spec_tests.targets import Inapplicable
from spec_tests.worlds import TINY, HubRepository, system_authority

GIBIBYTE: Final = 1 << 30


# proxies and CAs


@pytest.mark.rule("NS-REQ-05")
def test_a_node_without_peers_downloads_from_the_hub(world: World) -> None:
    """A node without peers mounts a model. Every file is requested from the hub."""
    world.node.mount(world.artifact())
    paths = [file.path for file in TINY.files if file.content]
    missing = [path for path in paths if not world.hub_requests(f"*/{path}")]
    assert missing == [], "mounted files that the hub was not asked for"


def model_on(world: World, hub: HuggingFaceHub, name: str) -> Artifact:
    """Create an artifact of one small file, on another hub than the world's."""
    tree = one_file(f"{name}.bin", name.encode())
    found: Any = hub.add_repository(f"acme/{name}", tree.contents())
    repository = HubRepository(f"acme/{name}", found.resolve("main").id, tree, found)
    return world.artifact(name, repository=repository)


def set_hub(world: World, **fields: str) -> None:
    """Change some fields of spec.hub."""
    world.reconfigure(lambda spec: spec["hub"].update(fields))


@pytest.mark.rule("NS-DL-11", "NS-REQ-05")
def test_requests_use_the_proxy_unless_no_proxy_matches(world: World) -> None:
    """Only a proxy can resolve the hub's name, and httpsProxy and noProxy change one at a time
    under a running plugin. A download succeeds exactly when the proxy is set and noProxy does not
    list the hub or its domain, and the hub's certificate is for the name in the endpoint.
    """
    authority = Authority("a private authority")
    bundle = trust(world, authority)
    with world.another_hub(authority=authority) as hub:
        route = {f"{name}:{hub.port}": (world.address, hub.port) for name in (NAME, f"eu.{NAME}")}
        endpoint = f"https://{NAME}:{hub.port}{hub.endpoint_path}"
        set_hub(world, huggingFaceEndpoint=endpoint, caBundleConfigMap=bundle)
        with Proxy(clock=world.backend.clock, host=world.address, routes=route) as proxy:
            steps = (
                ({"httpsProxy": proxy.url}, True),
                ({"noProxy": f"other.test,{NAME}"}, False),
                ({"noProxy": ".test"}, False),
                ({"noProxy": f"other.test,{NAME[1:]},{NAME}.other"}, True),
                ({"huggingFaceEndpoint": endpoint.replace(NAME, f"eu.{NAME}")}, False),
                ({"huggingFaceEndpoint": endpoint, "httpsProxy": ""}, False),
            )
            for number, (change, arrives) in enumerate(steps):
                set_hub(world, **change)
                artifact = model_on(world, hub, f"model-{number}")
                what = f"a download from {NAME} after spec.hub got {change}"
                if arrives:
                    expect_delivery(world, artifact, what)
                else:
                    expect_failure(world, artifact, "SourceUnavailable", what)
                unmount(world, artifact)


@pytest.mark.rule("NS-DL-11")
def test_only_the_current_ca_bundle_is_trusted(world: World) -> None:
    """A hub has a private CA. The node first has no bundle, then a ConfigMap with another CA, to
    which the hub's CA is added and from which it is removed again while the spec stays the same.
    Downloads succeed only while the bundle holds the hub's CA.
    """
    own = Authority("the hub's authority")
    other = Authority("another authority")
    bundle = trust(world, other)

    def store(*authorities: Authority) -> None:
        data = {"ca.crt": "".join(each.certificate_pem for each in authorities)}
        world.api.patch(
            "v1", "ConfigMap", bundle, {"data": data}, namespace=contract.OPERATOR_NAMESPACE
        )
        world.advance(301)  # a plugin may read the ConfigMap only at its periodic report

    def expect_distrust(name: str, what: str) -> None:
        artifact = model_on(world, hub, name)
        expect_failure(world, artifact, "SourceUnavailable", what)
        sent = [entry.path for entry in hub.requests.entries(f"*{name}*")]
        assert sent == [], f"requests that reached the hub in {what}"
        unmount(world, artifact)

    with world.another_hub(authority=own) as hub:
        set_hub(world, huggingFaceEndpoint=hub.url)
        expect_distrust("first", "a download without a CA bundle")
        set_hub(world, caBundleConfigMap=bundle)
        store(other, own)
        expect_delivery(world, model_on(world, hub, "second"), "a download after ca.crt got the CA")
        store(other)
        hub.stop()  # a connection that was verified before may stay open
        hub.start()
        expect_distrust("third", "a download after the CA was removed from ca.crt")


@pytest.mark.rule("NS-DL-11")
def test_a_ca_bundle_adds_to_the_systems_authorities(world: World, target: Any) -> None:
    """The endpoint changes to a hub whose CA is in SSL_CERT_FILE, where the suite sets that
    variable, and then an unrelated CA bundle is configured. The bundle does not change whether that
    hub is trusted, and the earlier endpoint gets no more requests.
    """
    use_once(world, world.artifact())
    before = len(world.hub_requests())
    states = []
    bundle = trust(world, Authority("an unrelated authority"))
    with world.another_hub(authority=system_authority()) as hub:
        for name, config_map in (("without", ""), ("with", bundle)):
            set_hub(world, huggingFaceEndpoint=hub.url, caBundleConfigMap=config_map)
            artifact = model_on(world, hub, name)
            ask(world, artifact)
            states.append(ended(world, artifact)["state"])
    assert states[1] == states[0], "a download's state with an unrelated bundle, against without"
    assert requests_since(world, before) == [], "requests to the earlier endpoint"
    if states[0] != "Ready":  # Two failures prove nothing about the bundle.
        if target.kind != "cluster":  # A plugin may have its system's authorities built in.
            raise Inapplicable("the plugin does not trust the authority in SSL_CERT_FILE")
        go_on_without("a hub that the system's authorities vouch for")


# watermarks


def collects_above(world: World, cap: int, artifact: Artifact) -> None:
    """Check that an unused tree stays just below `cap` percent of disk usage, and goes above it."""
    use_once(world, artifact)
    what = f"Ready unused trees under an effective high watermark of {cap}%"
    world.node.disk.fill(cap - 0.5)
    world.advance(901)  # the grace period, and a pass after it
    assert ready_names(world, artifact) == [artifact.name], f"{what}, at {cap - 0.5}% usage"
    world.node.disk.fill(cap + 0.5)
    world.advance(301)
    world.expect(f"{what}, at {cap + 0.5}% usage", lambda: ready_names(world, artifact), [])


CAPS_DISK_BYTES: Final = 125 << 20
CAPS: Final = (
    ({"nodefsAvailable": "5%", "imagefsAvailable": "24.9%", "imageGCHighThresholdPercent": 90}, 70),
    ({"nodefsAvailable": "5%", "imagefsAvailable": "8%", "imageGCHighThresholdPercent": 90}, 85),
    ({"imagefsAvailable": "1%", "imageGCHighThresholdPercent": 99}, 85),
    ({"nodefsAvailable": "1%", "imageGCHighThresholdPercent": 99}, 80),
    ({"nodefsAvailable": "1%", "imagefsAvailable": "1%"}, 80),
    ({"nodefsAvailable": "25M", "imagefsAvailable": "1%", "imageGCHighThresholdPercent": 99}, 75),
    (
        {"nodefsAvailable": "1%", "imagefsAvailable": "34.1Mi", "imageGCHighThresholdPercent": 99},
        67,
    ),
    ({"nodefsAvailable": "5%", "imagefsAvailable": "8%", "imageGCHighThresholdPercent": 77}, 72),
    ({"nodefsAvailable": "29.9%", "imagefsAvailable": "8%", "imageGCHighThresholdPercent": 90}, 65),
)
"""Kubelet's thresholds on a filesystem of 125 MiB, and the cap that they make of 95%.

The quantities are 19.1% and 27.3%. Floating point could round an exact share up by a whole percent.
A percentage is just below a whole one, so that a plugin may round it up or keep its fraction.
"""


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
    assert reported["status"] == "True", f"Ready with spec.kubelet {kubelet}"
    assert reported["reason"] == "Serving", f"the reason of Ready with spec.kubelet {kubelet}"
    return str(reported.get("message", ""))


@pytest.mark.rule("NS-GC-10", "OP-CAP-02")
def test_the_high_watermark_stays_below_kubelets_thresholds(world: World) -> None:
    """The cache shares kubelet's filesystem, and kubelet's thresholds change under a running
    plugin. CapacityLow, reservations and collections follow the capped high watermark, and a
    watermark below the cap stays as it is.
    """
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
                f"CapacityLow at {used}% usage, where {kubelet} makes a cap of {cap}%",
                lambda: world.node.condition("CapacityLow").get("status"),
                low_on_capacity,
                within_seconds=301,
            )
    for name, high in (("below-the-cap", 60), ("capped", 95)):
        world.node.disk.fill(min(high, cap) - 0.5)
        apply_thresholds(world, kubelet, high)
        crowded = model(world, name, 2 * MEGABYTE)
        what = f"a model that would pass {min(high, cap)}%, with highPercent {high} and cap {cap}"
        expect_failure(world, crowded, "InsufficientCapacity", what)
        unmount(world, crowded)
    world.node.unpublish(call)
    collects_above(world, cap, artifact)


@pytest.mark.rule("NS-GC-10", "NS-RES-21")
@WITH_ADDITION
def test_the_ready_message_tells_of_a_cap(world: World, *, addition: bool) -> None:
    """The cache shares kubelet's filesystem, and the high watermark is set below and then above
    each cap. The Ready message changes to say that it is capped; beyond the contract, it names the
    cap.
    """
    world.node.share_with_kubelet()
    world.node.disk.resize(CAPS_DISK_BYTES)
    for kubelet, cap in CAPS:
        uncapped = apply_thresholds(world, kubelet, high=60)
        message = apply_thresholds(world, kubelet)
        tells = message not in {"", uncapped}
        assert tells, (
            f"the Ready message must say that 95% is capped at {cap}%, but it is empty or the same "
            f"as for an uncapped 60%: {message!r}"
        )
        if addition:
            assert f"{cap}" in message, f"the Ready message under {kubelet}"


@pytest.mark.rule("NS-GC-10")
def test_watermarks_are_not_capped_on_a_separate_filesystem(world: World) -> None:
    """The cache has a filesystem of its own, and a high watermark of 95%. kubelet's thresholds do
    not cap it, so an unused tree is collected only above 95%.
    """
    world.node.disk.place(world.node.cache_root, "259:9", GIBIBYTE // 8)
    apply_thresholds(world, CAPS[0][0])
    # Which filesystem the cache lies on is looked at when the plugin starts.
    world.node.restart_plugin()
    collects_above(world, 95, world.artifact())


@pytest.mark.rule("NS-REQ-03", "NS-GC-10")
@WITH_ADDITION
def test_unknown_kubelet_thresholds_fall_back_to_defaults(world: World, *, addition: bool) -> None:
    """The cache shares kubelet's filesystem, and spec.kubelet is removed. The high watermark is
    capped at 80%, and the Ready message says that kubelet's defaults are assumed.
    """
    world.node.share_with_kubelet()
    defaults = {
        "nodefsAvailable": "10%",
        "imagefsAvailable": "15%",
        "imageGCHighThresholdPercent": 85,
    }
    when_read = apply_thresholds(world, defaults)
    apply_thresholds(world, CAPS[0][0])  # a cap that must not outlast its thresholds
    message = apply_thresholds(world, None)
    tells = message not in {"", when_read}
    assert tells, (
        "without spec.kubelet, the Ready message must say that kubelet's defaults are assumed, but "
        f"it is empty or the same as with spec.kubelet: {message!r}"
    )
    if addition:
        assert "80" in message, "the Ready message without spec.kubelet"
        assert "default" in message, "the Ready message without spec.kubelet"
    collects_above(world, 80, world.artifact())


@pytest.mark.rule("OP-CAP-01", "NS-GC-01")
def test_usage_counts_everything_on_the_filesystem(worlds: Worlds) -> None:
    """Other data brings the filesystem just below the high watermark, and then just above it, while
    nothing else happens. A small unused tree stays at first, and is then collected within five
    minutes.
    """
    world = worlds(disk_bytes=DISK)
    collects_above(world, 80, world.artifact())


# referenced trees


@pytest.mark.rule("NS-REF-02")
def test_a_tree_being_mounted_is_not_collected(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A collection on a full disk runs between a mount's check of a long-unused tree and its bind.
    The tree stays, and the mount shows its files.
    """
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
    assert collections, f"the cached tree must be bound at once, but the plugin {answer}"
    expect_answer(answer, "OK", "a mount during a collection")
    expect_files(world.node, call, TINY)


@pytest.mark.rule("NS-RES-20")
def test_a_truncated_status_keeps_referenced_and_recent_entries(world: World) -> None:
    """A node holds 300 trees: an old mounted one, three old unused ones and 296 recent ones. The
    status lists the mounted one and 255 recent ones, and the Ready message counts the others.
    """
    tree = ExpectedTree(
        tuple(ExpectedFile(f"{n:03}.json", f"{n}\n".encode(), lfs=False) for n in range(300))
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
    recent = [take(number) for number in range(4, 300)]
    world.advance(0)
    for artifact in recent:
        world.node.publish(world.node.call(artifact, pod=artifact.name))
    kinds = {artifact.digest: "recent" for artifact in recent}
    kinds |= {artifact.digest: "old-unused" for artifact in old[1:]}
    kinds[old[0].digest] = "old-mounted"

    def listed() -> Counter[str]:
        digests = (model["digest"] for model in world.node.store()["status"]["models"])
        return Counter(kinds.get(digest, digest) for digest in digests)

    kept = {"old-mounted": 1, "recent": 255}
    world.expect("the number of trees in status.models, by kind", listed, kept, within_seconds=30)
    world.until(
        lambda: re.search(r"\b44\b", world.node.condition("Ready")["message"]),
        "the Ready message counts 44 omitted entries",
        within_seconds=30,
    )
