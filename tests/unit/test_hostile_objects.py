"""Invalid values in every field of every kind are rejected by name, or reported in a status.

The fields are taken from the schemas in chart/crds, so new ones are covered automatically.
No stored object may cause an unexpected exception in the worker or a plugin.
"""

import itertools
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import pytest

from conformance.embedded import Embedded, host_fault
from emulator.cluster import Cluster
from emulator.errors import ApiError
from gpustack_delivery.api_types.resources import Json, Resource
from gpustack_delivery.decisions.settings import DOWNLOAD_CONCURRENCY, SETTINGS
from gpustack_delivery.errors import InvalidError
from gpustack_delivery.kube.client import KubeClient, connect
from spec_tests.waiting import WAIT_SECONDS, eventually
from tests.unit.wrong_specs import GOOD, ODD, SCHEMAS, FieldPath, names, walk, wrong_specs

SETTING: Final = Resource("gpustack.ai", "v1", "settings", "Setting")
API: Final = "worker.gpustack.ai/v1alpha1"
NAMESPACE: Final = "team-a"
NODE: Final = "node-a"
REPORTS: Final = {
    "ModelArtifact": lambda status: status.get("conditions"),
    "ModelStore": lambda status: status.get("conditions"),
    "ModelStoreBinding": lambda status: status.get("phase"),
    "ModelPrefetch": lambda status: status.get("conditions"),
}
ALWAYS_REFUSED: Final = {
    "ModelPrefetch": {("source",), ("placement", "acceleratorTypes")},
    "ModelStoreBinding": {("sourceMemory",)},
    "ModelDeployment": {("roles", "acceleratorType")},
}
"""Unsupported fields of newer gpustack-operator releases, declared only to be refused."""


@pytest.mark.parametrize("kind", SCHEMAS)
def test_the_good_objects_have_every_field(kind: str) -> None:
    """The sample specs in `GOOD` use every field of their CRD, except those always refused."""
    walked = {
        tuple(step for step in place if isinstance(step, str))
        for good in GOOD[kind]
        for place, _ in walk(SCHEMAS[kind], good)
    }
    assert set(names(SCHEMAS[kind])) <= walked | ALWAYS_REFUSED.get(kind, set())


def wait_long(condition: Callable[[], object], what: str) -> None:
    """Wait for a condition six times as long as usual, as hundreds of objects need a status."""
    eventually(condition, what, timeout_seconds=6 * WAIT_SECONDS)


class RunningCluster:
    """A cluster with a worker, a plugin on one node and both hubs."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.client = cluster.client

    def create_referenced_objects(self) -> None:
        """Create the objects that the valid specs reference, and wait for their statuses."""
        wait_long(self.ready, "the node's first report")
        for kind, name, spec in (
            ("ModelArtifact", "artifact", {"source": {"huggingFace": {"repository": "org/model"}}}),
            ("ModelStore", "store", GOOD["ModelStore"][0]),
            ("ModelStoreBinding", "binding", GOOD["ModelStoreBinding"][0]),
        ):
            scope = {} if kind == "ModelStore" else {"namespace": NAMESPACE}
            metadata = {"name": name} | scope
            self.client.create(
                {"apiVersion": API, "kind": kind, "metadata": metadata, "spec": spec}
            )
            wait_long(partial(self.reported, kind, name), name)

    def reported(self, kind: str, name: str) -> bool:
        """Return whether an object has a status."""
        namespace = "" if kind == "ModelStore" else NAMESPACE
        found = self.client.get(API, kind, name, namespace=namespace)
        return bool(REPORTS[kind](found.get("status", {})))

    def node_spec(self) -> Json:
        """Return the NodeModelStore's spec without kubelet's thresholds, which may arrive late."""
        spec: Json = self.client.get(API, "NodeModelStore", NODE)["spec"]
        return {key: value for key, value in spec.items() if key != "kubelet"}

    def ready(self) -> bool:
        """Return whether the node's plugin reports that it serves."""
        return any(
            (condition["type"], condition["reason"]) == ("Ready", "Serving")
            for store in self.client.list(API, "NodeModelStore")
            for condition in store.get("status", {}).get("conditions", [])
        )


@pytest.fixture(scope="module")
def env() -> Iterator[RunningCluster]:
    """Yield a cluster with a worker, one plugin and emulated hubs, shared by the module's tests."""
    with Cluster(translate=host_fault) as cluster:
        node = cluster.add_node(NODE)
        hub = cluster.add_hub()
        scope = cluster.add_model_scope()
        hub.add_repository("org/model", {"config.json": b"{}"})
        embedded = Embedded(cluster)
        embedded.install()
        settings = {
            "model-artifact-huggingface-endpoint": hub.url,
            "model-artifact-modelscope-endpoint": scope.url,
        }
        place = {"name": "gpustack-settings", "namespace": embedded.namespace}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": place, "stringData": settings}
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}
        cluster.apply([secret, namespace])
        embedded.start_worker()
        try:
            embedded.start_plugin(node)
            made = RunningCluster(cluster)
            made.create_referenced_objects()
            yield made
        finally:
            embedded.close()


@pytest.fixture
def no_defects(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fail if an unexpected exception was logged."""
    caplog.set_level(logging.INFO)
    yield
    found = [
        record.getMessage() + str(record.exc_info or "")
        for record in caplog.get_records("call")
        if record.exc_info or "failed with an internal error" in record.getMessage()
    ]
    assert found == []


def assert_names_field(error: ApiError, place: FieldPath, value: object) -> None:
    """Assert a 4xx that names the innermost field; a webhook may name an enclosing one."""
    assert 400 <= error.code < 500, error
    message = str(error)
    fields = ["spec", *(step for step in place if isinstance(step, str))]
    if "admission webhook" in message:
        expected = fields[1:]
    else:
        expected = fields[-1:]
    assert any(field in message for field in expected), (place, str(value)[:60], message[:600])


@pytest.mark.usefixtures("no_defects")
@pytest.mark.parametrize("kind", REPORTS)
def test_a_wrong_field_is_refused_or_reported(env: RunningCluster, kind: str) -> None:
    client = env.client
    counter = itertools.count()
    namespace = "" if kind == "ModelStore" else NAMESPACE
    stored: list[str] = []
    refused = 0
    for place, value, spec in wrong_specs(kind):
        scope = {"namespace": NAMESPACE} if namespace else {}
        metadata = {"name": f"o{next(counter)}"} | scope
        body = {"apiVersion": API, "kind": kind, "metadata": metadata, "spec": spec}
        try:
            client.create(body)
        except ApiError as error:
            refused += 1
            assert_names_field(error, place, value)
            continue
        stored.append(str(metadata["name"]))
    assert refused > 20

    def without_status() -> list[str]:
        return [
            found["metadata"]["name"]
            for found in client.list(API, kind, namespace=namespace)
            if not REPORTS[kind](found.get("status", {}))
        ]

    wait_long(lambda: not without_status(), f"a status of each of {len(stored)} objects")
    for name in stored:
        client.delete(API, kind, name, namespace=namespace)
    kept = {"artifact", "store", "binding"}

    def remaining() -> set[str]:
        return {o["metadata"]["name"] for o in client.list(API, kind, namespace=namespace)} - kept

    wait_long(lambda: not remaining(), "that all of them are gone")


@pytest.mark.usefixtures("no_defects")
@pytest.mark.parametrize("kind", ["ModelDeployment", "Instance", "InstanceType"])
def test_a_wrong_field_of_a_consumer_is_refused_or_gets_an_event(
    env: RunningCluster, kind: str
) -> None:
    client = env.client
    counter = itertools.count()
    namespace = "" if kind == "InstanceType" else NAMESPACE
    invalid_templates: set[str] = set()
    stored: list[str] = []
    for place, value, spec in wrong_specs(kind):
        name = f"c{next(counter)}"
        scope = {"namespace": namespace} if namespace else {}
        metadata = {"name": name} | scope
        try:
            client.create({"apiVersion": API, "kind": kind, "metadata": metadata, "spec": spec})
        except ApiError as error:
            assert_names_field(error, place, value)
            continue
        stored.append(name)
        if place[-2:] in (("spec", "volumes"), ("metadata", "labels")) and value in ("x", 5):
            invalid_templates.add(name)

    def all_reported() -> bool:
        events = client.list("v1", "Event", namespace=NAMESPACE)
        reported = {e["involvedObject"]["name"] for e in events if e["reason"] == "InvalidTemplate"}
        return invalid_templates <= reported

    assert kind == "InstanceType" or len(invalid_templates) == 4
    wait_long(all_reported, f"an event for each of {sorted(invalid_templates)}")
    for name in stored:
        client.delete(API, kind, name, namespace=namespace)


@pytest.mark.usefixtures("no_defects")
def test_a_wrong_field_of_a_node_store_is_refused_or_tolerated_by_the_plugin(
    env: RunningCluster,
) -> None:
    refused = 0
    for place, value, spec in wrong_specs("NodeModelStore"):
        try:
            env.client.patch(API, "NodeModelStore", NODE, {"spec": spec})
        except ApiError as error:
            refused += 1
            assert_names_field(error, place, value)
    assert refused > 20
    env.client.delete(API, "NodeModelStore", NODE)
    wait_long(env.ready, "that the node serves with a store made again")


def is_invalid(kube: KubeClient, name: str) -> bool:
    """Return whether a Setting's status reports its stored value as invalid."""
    setting = kube.get(SETTING, name, "gpustack-system")
    message = setting["status"].get("message", "")
    if "policy" in name:
        return "no artifact is resolved" in message
    return "the last valid value stays in force" in message or "contacts no source" in message


@pytest.mark.usefixtures("no_defects")
def test_a_wrong_setting_is_refused_and_a_stored_one_changes_nothing(env: RunningCluster) -> None:
    """The API rejects an invalid value; one written to the Secret is reported and ignored."""
    kube = connect(str(env.cluster.kubeconfig()))
    place = "gpustack-system"
    spec = env.node_spec()
    wrongs: tuple[object, ...] = (5, True, [], {}, ODD, "x" * 70_000)
    for setting, wrong in itertools.product(SETTINGS, wrongs):
        with pytest.raises(InvalidError) as caught:
            kube.merge_patch(SETTING, setting.name, {"spec": {"value": wrong}}, place)
        assert "value" in caught.value.detail, (setting.name, str(wrong)[:60])
    secret = {"stringData": {setting.name: ODD for setting in SETTINGS}}
    before = env.client.get("v1", "Secret", "gpustack-settings", namespace=place)
    env.client.patch("v1", "Secret", "gpustack-settings", secret, namespace=place)
    for setting in SETTINGS:
        wait_long(partial(is_invalid, kube, setting.name), setting.name)
    assert env.node_spec() == spec
    # One valid change proves that the worker has written the spec with the invalid values stored.
    valid = {"stringData": {DOWNLOAD_CONCURRENCY.name: "7"}}
    env.client.patch("v1", "Secret", "gpustack-settings", valid, namespace=place)
    wait_long(lambda: env.node_spec() != spec, "the valid change")
    spec["download"]["concurrency"] = 7
    assert env.node_spec() == spec
    data: Json = dict.fromkeys(setting.name for setting in SETTINGS) | before["data"]
    env.client.patch("v1", "Secret", "gpustack-settings", {"data": data}, namespace=place)
    kube.close()
    wait_long(env.ready, "that the node still serves")
