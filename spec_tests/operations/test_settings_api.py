"""operations#where-the-configuration-comes-from: Settings as objects, validated when edited."""

from __future__ import annotations

import re
from typing import Any, Final

import pytest

from spec_tests import contract
from spec_tests.conditions import served
from spec_tests.judging import ADDITION, WITH_ADDITION
from spec_tests.scenario import World, Worlds
from spec_tests.warming import PrefetchWorld

SETTINGS: Final = f"/apis/gpustack.ai/v1/namespaces/{contract.OPERATOR_NAMESPACE}/settings"
MERGE: Final = "application/merge-patch+json"
REFUSED: Final = (400, 403, 422)
DEFAULTS: Final = {
    "model-artifact-modelscope-endpoint": "https://www.modelscope.cn",
    "model-artifact-https-proxy": "",
    "model-artifact-no-proxy": "",
    "model-artifact-ca-bundle": "",
    "model-artifact-revalidate-interval": "24h",
    "model-store-high-watermark": "80",
    "model-store-low-watermark": "70",
    "model-store-download-concurrency": "8",
    "model-store-download-bandwidth": "0",
    "model-store-peer-sync": "true",
    "model-prefetch-warmup-image": "gpustack/mirrored-python:3.12-alpine",
}


@pytest.fixture
def world(worlds: Worlds) -> World:
    """Give a worker that serves the Settings, and a node without a plugin."""
    return served(worlds(worker=True, plugins=False), SETTINGS)


def patch(world: World, name: str, value: str | None) -> tuple[int, dict[str, Any]]:
    """Patch a Setting's value as the admin; return the status and the body."""
    body = {"spec": {"value": value}}
    return world.admin.request("PATCH", f"{SETTINGS}/{name}", body, content_type=MERGE)


def value_of(world: World, name: str) -> str:
    """Return a Setting's effective value."""
    return str(world.admin.read(f"{SETTINGS}/{name}")["status"]["value"])


@pytest.mark.rule("OP-SET-01")
@ADDITION
def test_every_setting_has_its_default(world: World) -> None:
    """All of them are listed, with the documented defaults where neither value nor seed is."""
    items = world.admin.read(SETTINGS)["items"]
    values = {item["metadata"]["name"]: item["status"]["value"] for item in items}
    endpoint = values.pop("model-artifact-huggingface-endpoint")
    assert endpoint == world.hub.url  # the suite has set this one, to keep off the real hub
    assert values.get("model-artifact-delivery-mode") in {"Engine", "Node"}  # a chart seeds Node
    assert {name: values.get(name) for name in DEFAULTS} == DEFAULTS  # there may be more


# A Setting, an invalid value, and a pattern for the ways to name the check that it fails.
BAD_VALUES: Final = (
    ("model-artifact-delivery-mode", "node", "engine"),
    ("model-artifact-huggingface-endpoint", "ftp://hub.example", "http|url|scheme"),
    ("model-artifact-modelscope-endpoint", "hub.example", "http|url|scheme"),
    ("model-artifact-https-proxy", "http://user:word@proxy.example", "credential|user|password"),
    ("model-artifact-ca-bundle", "Not A Name", "name|dns|1123"),
    ("model-artifact-revalidate-interval", "59s", "1m|minute|60"),
    ("model-store-high-watermark", "96", "95"),
    ("model-store-high-watermark", "70", "low"),
    ("model-store-low-watermark", "0", "1|positive|than 0"),
    ("model-store-low-watermark", "80", "high"),
    ("model-store-download-concurrency", "65", "64"),
    ("model-store-download-bandwidth", "-1", "negative|0|zero"),
    ("model-store-download-bandwidth", "fast", "quantit|number|bytes"),
    ("model-store-peer-sync", "maybe", "true|bool"),
)


@pytest.mark.rule("OP-SET-01")
def test_a_bad_value_is_refused(world: World) -> None:
    """An edit that fails a documented check is refused."""
    undocumented = ("-endpoint", "-ca-bundle", "-peer-sync")
    for name, bad, _ in BAD_VALUES:
        if not name.endswith(undocumented):
            assert patch(world, name, bad)[0] in REFUSED, f"{name}={bad!r} was not refused"


@pytest.mark.rule("OP-SET-01")
@ADDITION
def test_a_bad_value_is_refused_and_the_check_named(world: World) -> None:
    """The edit is refused at admission, the message names the check, nothing is stored."""
    for name, bad, check in BAD_VALUES:
        before = value_of(world, name)
        code, answer = patch(world, name, bad)
        assert code in REFUSED, f"{name}={bad!r} was not refused"
        message = answer["message"].replace(name, "")
        assert re.search(check, message, re.I), f"the check of {name} is not named: {message}"
        assert value_of(world, name) == before, (name, bad)


@pytest.mark.rule("OP-SET-01")
@WITH_ADDITION
def test_an_edit_reaches_the_nodes(world: World, *, addition: bool) -> None:
    """A stored value is in force within a minute; with our addition, null restores the default."""
    PrefetchWorld(world).register("node-a")

    def concurrency() -> int:
        return int(world.node.store()["spec"]["download"]["concurrency"])

    assert concurrency() == 8
    assert patch(world, "model-store-download-concurrency", "6")[0] == 200
    world.until(lambda: concurrency() == 6, "the new value", within_seconds=60)
    if addition:
        assert patch(world, "model-store-download-concurrency", None)[0] == 200
        world.until(lambda: concurrency() == 8, "the default again", within_seconds=60)


@pytest.mark.rule("OP-SET-01")
@WITH_ADDITION
def test_node_delivery_needs_the_driver(world: World, *, addition: bool) -> None:
    """Without the CSIDriver, Node is refused; Engine is not."""
    name = "model-artifact-delivery-mode"
    assert patch(world, name, "Engine")[0] == 200
    world.api.delete("storage.k8s.io/v1", "CSIDriver", contract.DRIVER)
    if not addition:
        world.advance(1)  # a worker may know the driver from a watch
    code, answer = patch(world, name, "Node")
    assert code in REFUSED
    if addition:
        assert re.search("csi|driver", answer["message"], re.I), "the check is not named"
        assert value_of(world, name) == "Engine"
