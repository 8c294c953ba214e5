"""node-store#the-resource: a spec or a CA ConfigMap that fails the plugin's own check."""

from functools import partial
from typing import Final

import pytest

from emulator.certificates import Authority
from spec_tests import contract
from spec_tests.access import may_be_refused
from spec_tests.authorities import trust
from spec_tests.conditions import invalid_request
from spec_tests.judging import WITH_ADDITION, judging
from spec_tests.node_steps import (
    DISK,
    ask,
    expect_answer,
    expect_files,
    model,
    on_disk,
    ready_names,
    requests_since,
    use_once,
)
from spec_tests.scenario import World, Worlds
from spec_tests.targets import Unsupported
from spec_tests.worlds import TINY

SERVING: Final = ("True", "Serving")
INVALID: Final = ("False", "InvalidConfiguration")


def expect_ready(world: World, expected: tuple[str, str], after: str) -> None:
    """Wait for the Ready condition; a plugin may read a ConfigMap only at its periodic report."""
    world.expect(
        f"status and reason of Ready after {after}",
        lambda: tuple(world.node.condition("Ready").get(key) for key in ("status", "reason")),
        expected,
        within_seconds=301,
    )


def require_invalid(world: World) -> None:
    """Raise Unsupported if the plugin accepts the spec as valid."""
    if world.node.condition("Ready").get("status") == "True":
        raise Unsupported("the plugin is ready under a spec whose CA bundle does not exist")


@pytest.mark.rule("NS-RES-22", "NS-RES-23")
def test_an_invalid_spec_stops_downloads(world: World) -> None:
    """The spec begins to name a CA ConfigMap that only a tenant's namespace has, and later the
    plugin restarts. Before and after the restart Ready is False, no download starts, and a
    published tree still mounts.
    """
    held = model(world, "held")
    new = model(world, "new")
    use_once(world, held)
    namesake = {"name": "no-such-bundle", "namespace": held.namespace}
    data = {"ca.crt": Authority("a tenant's authority").certificate_pem}
    world.api.create({"apiVersion": "v1", "kind": "ConfigMap", "metadata": namesake, "data": data})
    world.reconfigure(lambda spec: spec["hub"].update(caBundleConfigMap="no-such-bundle"))
    before = len(world.hub_requests())
    for pod, after in (("first", "the spec became invalid"), ("second", "a restart")):
        if after == "a restart":
            world.node.restart_plugin()
        with judging("NS-RES-22"):
            ask(world, new)
            world.stay_idle(2)
            expect_ready(world, INVALID, after)
            assert requests_since(world, before) == [], f"hub requests after {after}"
        with judging("NS-RES-23"):
            require_invalid(world)
            expect_answer(ask(world, held, pod), "OK", f"a mount of a cached tree after {after}")


@pytest.mark.rule("NS-RES-22", "NS-FR-01")
def test_the_ca_config_map_is_checked_whenever_it_changes(world: World) -> None:
    """While the spec stays the same, its valid CA ConfigMap gets a text that is no certificate,
    loses its key, and is deleted. Each time Ready is False until the ConfigMap is restored, and
    without the ConfigMap a mount fails as InvalidRequest.
    """
    authority = Authority("a private authority")
    space = contract.OPERATOR_NAMESPACE
    name = trust(world, authority)
    artifact = world.artifact()
    world.reconfigure(lambda spec: spec["hub"].update(caBundleConfigMap=name))
    expect_ready(world, SERVING, "the spec named a valid CA ConfigMap")

    def store(text: str | None) -> None:
        world.api.patch("v1", "ConfigMap", name, {"data": {"ca.crt": text}}, namespace=space)

    for text, change in (("not PEM", "was set to 'not PEM'"), (None, "was removed")):
        store(text)
        expect_ready(world, INVALID, f"ca.crt of the CA ConfigMap {change}")
        store(authority.certificate_pem)
        expect_ready(world, SERVING, "ca.crt of the CA ConfigMap was restored")
    world.api.delete("v1", "ConfigMap", name, namespace=space)
    expect_ready(world, INVALID, "the CA ConfigMap was deleted")
    assert invalid_request(world, artifact), (
        f"a mount without the CA ConfigMap must fail as InvalidRequest; {world.node.summary()}"
    )
    trust(world, authority)
    expect_ready(world, SERVING, "the CA ConfigMap was created again")
    expect_files(world.node, world.node.mount(artifact), TINY)


INVALID_FIELDS: Final = (
    ("watermarks", "lowPercent", 80),
    ("watermarks", "highPercent", 96),
    ("download", "concurrency", 65),
    ("download", "bytesPerSecond", -1),
    ("hub", "huggingFaceEndpoint", "ftp://hub.test"),
    ("hub", "httpsProxy", "http://"),
)


@pytest.mark.rule("NS-RES-22")
def test_the_plugin_checks_the_spec_itself(world: World) -> None:
    """Invalid watermarks, limits and URLs are written into the spec, one at a time. Unless the API
    server refuses the value, Ready is False until it is corrected.
    """
    world.reconfigure(lambda spec: spec["watermarks"].update(lowPercent=79))
    world.reconfigure(lambda spec: spec["download"].update(concurrency=64))
    valid = world.node.store()["spec"]
    patch = partial(world.api.patch, contract.API, "NodeModelStore", world.node.name)
    for section, key, value in INVALID_FIELDS:
        with may_be_refused() as admission:
            patch({"spec": {section: {key: value}}})
        if admission.refused:
            continue
        expect_ready(world, INVALID, f"spec.{section}.{key} was set to {value!r}")
        patch({"spec": {section: {key: valid[section].get(key)}}})
        expect_ready(world, SERVING, f"spec.{section}.{key} was corrected")


@pytest.mark.rule("NS-RES-22", "NS-GC-08", "NS-GC-09")
@WITH_ADDITION
def test_an_invalid_spec_stops_collection(worlds: Worlds, *, addition: bool) -> None:
    """A valid spec becomes invalid, and the disk fills up. An unused tree stays, and the Ready
    message says "collection skipped". Once the spec is corrected, the tree is collected and the
    message no longer says so.
    """
    world = worlds(disk_bytes=DISK)
    unused = model(world, "unused")
    use_once(world, unused)
    world.reconfigure(lambda spec: spec["hub"].update(caBundleConfigMap="no-such-bundle"))
    world.advance(30)
    require_invalid(world)
    world.node.disk.fill(95)
    world.advance(901)  # the grace period, and a pass after it
    with judging("NS-RES-22", "NS-GC-08", "NS-GC-09"):
        assert on_disk(world, unused) == ["unused"], "trees on a full disk under an invalid spec"
    with judging("NS-GC-08"):
        said = world.node.condition("Ready")["message"]
        assert "collection skipped" in said, f"the Ready message lacks 'collection skipped': {said}"
        world.reconfigure(lambda spec: spec["hub"].pop("caBundleConfigMap"))
        seconds = 10 if addition else 301
        world.expect(
            "Ready trees on a full disk after the spec was corrected",
            lambda: ready_names(world, unused),
            [],
            within_seconds=seconds,
        )
        world.advance(0)  # The status may show a removal before the collection has ended.
        said = world.node.condition("Ready").get("message", "")
        assert "collection skipped" not in said, f"after a collection Ready still says: {said}"


@pytest.mark.rule("NS-GC-08")
def test_nothing_is_collected_before_a_spec_is_applied(worlds: Worlds) -> None:
    """A plugin starts on a full disk while its NodeModelStore does not exist. It does not assume
    default watermarks, so an unused tree stays.
    """
    world = worlds(disk_bytes=DISK)
    unused = model(world, "unused")
    use_once(world, unused)
    world.node.stop_plugin()
    world.api.delete(contract.API, "NodeModelStore", world.node.name)
    world.node.disk.fill(97)
    world.node.start_plugin()
    world.advance(901)
    assert on_disk(world, unused) == ["unused"], "trees after 15 minutes without a NodeModelStore"
