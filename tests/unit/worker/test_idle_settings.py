"""A valid Setting that lacks its effect says so."""

import os

import pytest

from gpustack_delivery.api_types.plugin_pods import COMPONENT_SELECTOR, PEER_PORT_NAME
from gpustack_delivery.api_types.resources import EVENTS, MODEL_STORES, PODS, Json
from gpustack_delivery.decisions import settings
from gpustack_delivery.worker.public_api.settings_store import SettingsStore
from tests.unit.emulated_kube import EmulatedKube
from tests.unit.fakes import secret_data
from tests.unit.worker.harness import NAMESPACE, ControllerHarness, set_setting

PROXY = settings.HTTPS_PROXY.name
NO_PROXY = settings.NO_PROXY.name
MODE = settings.DELIVERY_MODE.name
PROXIED = {PROXY: "http://proxy.example:3128"}


@pytest.fixture(autouse=True)
def _without_this_machines_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


def messages(kube: EmulatedKube, values: dict[str, str]) -> dict[str, str]:
    """Return the messages in the Settings' statuses, by name."""
    store = SettingsStore(kube, NAMESPACE, {})
    secret = {"metadata": {"resourceVersion": "1"}, "data": secret_data(values)}
    statuses = {
        name: one["status"] for name, one in store.objects(store.state(secret, "1")).items()
    }
    return {name: status["message"] for name, status in statuses.items() if "message" in status}


@pytest.mark.parametrize(
    ("values", "environment", "idle"),
    [
        ({}, {"HTTPS_PROXY": "http://injected.example", "NO_PROXY": "*"}, set()),
        ({NO_PROXY: ".corp"}, {}, {NO_PROXY}),
        ({NO_PROXY: ".corp"}, {"ALL_PROXY": "http://injected.example"}, {NO_PROXY}),
        ({NO_PROXY: ".corp"}, {"https_proxy": "http://injected.example"}, set()),
        (PROXIED | {NO_PROXY: ".corp"}, {"NO_PROXY": "*"}, set()),
        (PROXIED | {NO_PROXY: "*"}, {}, {PROXY}),
        (PROXIED | {settings.HUGGING_FACE_ENDPOINT.name: "http://mirror.example"}, {}, {PROXY}),
        (PROXIED | {settings.S3_ENDPOINTS.name: "lake=http://minio.example"}, {}, {PROXY}),
        ({MODE: "Node"}, {}, {MODE}),
    ],
)
def test_a_setting_without_effect_says_so(
    values: dict[str, str],
    environment: dict[str, str],
    idle: set[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    found = messages(EmulatedKube(), values)
    assert found.keys() == idle
    assert all("has no effect" in message for message in found.values())


def test_a_setting_names_the_pools_that_override_it() -> None:
    kube = EmulatedKube()
    spec = {"nodeSelector": {}, "download": {"bytesPerSecond": 0}}
    pool = {"apiVersion": MODEL_STORES.api_version, "kind": MODEL_STORES.kind, "spec": spec}
    kube.create(MODEL_STORES, pool | {"metadata": {"name": "fast"}})
    limit = settings.DOWNLOAD_BANDWIDTH.name
    found = messages(kube, {limit: "100Mi", settings.DOWNLOAD_CONCURRENCY.name: "4"})
    assert found == {limit: f"{limit} has no effect on the nodes of the ModelStore fast"}


@pytest.mark.parametrize("ports", [[], [{"name": PEER_PORT_NAME, "containerPort": 32445}]])
def test_peer_sync_says_if_no_plugin_has_a_peer_port(ports: list[Json]) -> None:
    kube = EmulatedKube()
    labels = dict(term.split("=") for term in COMPONENT_SELECTOR.split(","))
    metadata = {"name": "plugin", "namespace": NAMESPACE, "labels": labels}
    spec = {"containers": [{"name": "main", "image": "x", "ports": ports}]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    kube.create(PODS, pod, NAMESPACE)
    assert bool(messages(kube, {settings.PEER_SYNC.name: "true"})) == (not ports)


def test_an_event_says_it_without_the_public_api() -> None:
    kube = EmulatedKube()
    with ControllerHarness(kube) as run:
        set_setting(kube, settings.NO_PROXY, ".corp")
        run.settle()
        assert "SettingWithoutEffect" in {event["reason"] for event in kube.all(EVENTS)}
