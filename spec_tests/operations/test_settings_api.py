"""operations#where-the-configuration-comes-from: Settings as objects, validated when edited."""

import base64
import re
from functools import partial
from typing import Any, Final

import pytest

from spec_tests import contract
from spec_tests.access import PUBLIC_REFUSALS
from spec_tests.conditions import served
from spec_tests.judging import ADDITION, WITH_ADDITION
from spec_tests.scenario import World, Worlds
from spec_tests.warming import PrefetchWorld

pytestmark = pytest.mark.worker

SETTINGS: Final = f"/apis/gpustack.ai/v1/namespaces/{contract.OPERATOR_NAMESPACE}/settings"
MERGE: Final = "application/merge-patch+json"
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


def accepted(world: World, name: str, value: str | None) -> None:
    """Patch a Setting's value, and expect that to succeed."""
    code, answer = patch(world, name, value)
    assert code == 200, f"the HTTP status for the valid {name}={value!r} ({answer.get('message')})"
    world.advance(0)


def refused(world: World, name: str, value: str, when: str = "as invalid") -> str:
    """Patch a Setting's value, expect a refusal, and return its message."""
    code, answer = patch(world, name, value)
    assert code in PUBLIC_REFUSALS, f"{name}={value!r} must be refused {when}, but got HTTP {code}"
    return str(answer.get("message", ""))


def value_of(world: World, name: str) -> str:
    """Return a Setting's effective value."""
    return str(world.admin.read(f"{SETTINGS}/{name}")["status"]["value"])


@pytest.mark.rule("OP-SET-01")
@ADDITION
def test_every_setting_has_its_default(world: World) -> None:
    """The Settings are listed before any edit. Each must show its documented default, unless the
    installation has set another default or stored a value.
    """
    items = world.admin.read(SETTINGS)["items"]
    values = {item["metadata"]["name"]: item["status"]["value"] for item in items}
    endpoint = values.pop("model-artifact-huggingface-endpoint")
    assert endpoint == world.hub.url, "the endpoint of Hugging Face, which the suite has set"
    assert values.get("model-artifact-delivery-mode") in {"Engine", "Node"}, "the delivery mode"
    assert {name: values.get(name) for name in DEFAULTS} == DEFAULTS, "status.value of the Settings"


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
    ("model-store-download-concurrency", "0", "1|positive|than 0"),
    ("model-store-download-concurrency", "1.5", "whole|integer|number"),
    ("model-artifact-https-proxy", "http://user@proxy.example", "credential|user|password"),
    ("model-artifact-https-proxy", "socks5://proxy.example", "http|url|scheme"),
    ("model-artifact-huggingface-endpoint", "https://", "host|url"),
    ("model-artifact-revalidate-interval", "daily", "duration|1m"),
    ("model-artifact-revalidate-interval", "-1h", "1m|minute|60|duration"),
    ("model-artifact-modelscope-endpoint", "httpx://hub.example", "http|url|scheme"),
    ("model-artifact-https-proxy", "proxy.example:3128", "http|url|scheme"),
    ("model-store-high-watermark", "90x", "whole|integer|number"),
    ("model-store-peer-sync", "maybe", "true|bool"),
)


@pytest.mark.rule("OP-SET-01")
def test_a_bad_value_is_refused(world: World) -> None:
    """Settings are patched and replaced with values that fail a documented check. Every edit must
    be refused, and none may be stored.
    """
    secret = partial(
        world.api.get,
        "v1",
        "Secret",
        contract.SETTINGS_SECRET,
        namespace=contract.OPERATOR_NAMESPACE,
    )
    for name, bad, _ in BAD_VALUES:
        if not name.endswith("-ca-bundle"):
            refused(world, name, bad)
            stored = base64.b64decode(secret().get("data", {}).get(name, "")).decode()
            assert stored != bad, f"the stored value of {name} after a refused edit"
    path = f"{SETTINGS}/model-store-download-concurrency"
    code, _ = world.admin.put(path, {**world.admin.read(path), "spec": {"value": "65"}})
    assert code in PUBLIC_REFUSALS, (
        f"a PUT of a concurrency of 65 must be refused, but got HTTP {code}"
    )


@pytest.mark.rule("OP-SET-01")
@ADDITION
def test_a_bad_value_is_refused_and_the_check_named(world: World) -> None:
    """Settings are patched with invalid values. Each refusal must name the check that failed, and
    status.value must stay as it was. None may be a conflict, which clients try again.
    """
    for name, bad, check in BAD_VALUES:
        before = value_of(world, name)
        code, answer = patch(world, name, bad)
        assert code in PUBLIC_REFUSALS - {409}, f"the HTTP status for {name}={bad!r}"
        message = str(answer.get("message", "")).replace(name, "")
        assert re.search(check, message, re.I), (
            f"the refusal of {name}={bad!r} must mention {check}, but is {message!r}"
        )
        assert value_of(world, name) == before, f"status.value of {name} after {bad!r} was refused"


@pytest.mark.rule("OP-SET-01")
@WITH_ADDITION
def test_an_edit_reaches_the_nodes(world: World, *, addition: bool) -> None:
    """Several Settings are edited in turn, up to their limits. A watermark must be checked against
    the other's current value, and all edits must reach the node within a minute. Beyond the
    contract, null restores the default.
    """
    PrefetchWorld(world).register("node-a")

    def configured() -> dict[str, int]:
        spec = world.node.store()["spec"]
        return {"concurrency": spec["download"]["concurrency"], **spec["watermarks"]}

    assert configured()["concurrency"] == 8, "the node's download concurrency before any edit"
    for interval in ("0.5h", "0m60s", "1m"):
        accepted(world, "model-artifact-revalidate-interval", interval)
    accepted(world, "model-store-download-bandwidth", "100Mi")
    accepted(world, "model-store-download-bandwidth", "0")
    accepted(world, "model-store-download-concurrency", "1")
    accepted(world, "model-store-download-concurrency", "64")
    expected = {"concurrency": 64, "highPercent": 80, "lowPercent": 70}
    for mark, percent in (("high", 95), ("low", 94)):
        world.come_to_rest()
        accepted(world, f"model-store-{mark}-watermark", str(percent))
        expected[f"{mark}Percent"] = percent
        world.expect(f"the node's spec after an edit of the {mark} watermark", configured, expected)
    refused(world, "model-store-high-watermark", "90", "while the low watermark is 94")
    if addition:
        accepted(world, "model-store-download-concurrency", None)
        expected["concurrency"] = 8
        world.expect("the node's spec after the concurrency was set to null", configured, expected)
    for quantity, rate in (("2e8", 2 * 10**8), ("2.5Gi", 5 << 29)):
        accepted(world, "model-store-download-bandwidth", quantity)
        what = f"the node's bytesPerSecond after an edit to {quantity}"
        world.expect(
            what, lambda: world.node.store()["spec"]["download"].get("bytesPerSecond"), rate
        )


@pytest.mark.rule("OP-SET-01")
@WITH_ADDITION
def test_node_delivery_needs_the_driver(world: World, *, addition: bool) -> None:
    """The delivery mode is edited before and after the CSIDriver is deleted. Node must be accepted
    only while the driver exists, and Engine always.
    """
    name = "model-artifact-delivery-mode"
    for mode in ("Engine", "Node"):
        accepted(world, name, mode)
    world.api.delete("storage.k8s.io/v1", "CSIDriver", contract.DRIVER)
    world.advance(1)  # a worker may know the driver from a watch
    accepted(world, name, "Engine")
    message = refused(world, name, "Node", "after the CSIDriver was deleted")
    if addition:
        assert re.search("csi|driver", message, re.I), (
            f"the refusal must name the driver, but is {message!r}"
        )
        assert value_of(world, name) == "Engine", "the delivery mode after Node was refused"
