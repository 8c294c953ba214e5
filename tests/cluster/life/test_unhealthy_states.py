"""Easily overlooked failures are reported or healed, and mistyped Settings can be undone."""

import json
import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from gpustack_delivery.api_types.resources import DRIVER_NAME, GROUP, STORED_VERSION
from gpustack_delivery.decisions.settings import (
    HUGGING_FACE_ENDPOINT,
    SECRET_NAME,
    SIGNATURE_POLICY,
)
from tests import progress
from tests.cluster import nodes
from tests.cluster.cluster import NAMESPACE, RELEASE, Cluster, resolved, restart_node
from tests.cluster.config import ProgramFailed
from tests.cluster.life.test_silent_losses import (
    condition,
    disks,  # noqa: F401 - a fixture
    doctor,
    on_node,
    own,
    store,
)
from tests.cluster.pods import hashes, pod, warnings
from tests.cluster.waiting import eventually

_READ = "sha256sum /model/config.json"
_PLUGINS = f"daemonset/{RELEASE}-model-manager"
_FOLDER = f"/var/lib/kubelet/plugins/{DRIVER_NAME}"


@pytest.fixture
def team(cluster: Cluster) -> Iterator[str]:
    """Yield a namespace with the artifact `model` and the binding `grant` for every node."""
    namespace = cluster.namespace("states")
    resolved(cluster, namespace, "model", "demo/model")
    grant = {"storeRefs": [{"name": namespace}], "quota": {"bytes": "1Gi"}}
    cluster.apply(own("ModelStore", namespace, "", {"nodeSelector": {}}))
    cluster.apply(own("ModelStoreBinding", "grant", namespace, grant))
    yield namespace
    cluster.kubectl("delete", "namespace", namespace, "--wait=false")
    cluster.kubectl("delete", f"modelstores.{GROUP}", namespace)


def prefetch(cluster, namespace, name, artifact="model"):
    placement = {"nodeSelector": {"matchLabels": {"kubernetes.io/hostname": "node-2"}}}
    spec = {"artifactRef": {"name": artifact}, "bindingRef": {"name": "grant"}, "minReady": 1}
    with suppress(ProgramFailed):  # the worker may have run on a node that was stopped
        cluster.apply(own("ModelPrefetch", name, namespace, spec | {"placement": placement}))
        return True
    return False


def until_reason(cluster, namespace, name, kind, reason):
    """Wait until a ModelPrefetch's condition of type `kind` has `reason`, and return the object."""

    def poll():
        found = cluster.get(f"modelprefetches.{STORED_VERSION}.{GROUP}", name, namespace)
        return found if condition(found, kind).get("reason") == reason else None

    return eventually(poll, f"{name} is {kind} with {reason}")


def ready_column(cluster):
    with suppress(ProgramFailed):
        return cluster.kubectl("get", "nms", "node-2", "--no-headers").split()[1]
    return ""


def store_in_secret(cluster, name, value):
    patch = {"data": {name: None}} if value is None else {"stringData": {name: value}}
    cluster.kubectl("patch", "secret", SECRET_NAME, "-n", NAMESPACE, "-p", json.dumps(patch))


def reset(cluster, name):
    where = (name, "-n", NAMESPACE, "--type=merge")
    cluster.kubectl("patch", "settings.gpustack.ai", *where, "-p", '{"spec":{"value":null}}')


def plugin_restarts(cluster: Cluster, node: str) -> tuple[str, int]:
    """Return the UID of a node's plugin Pod, and how often the plugin has restarted in it.

    The registrar is left out, because it may need a restart to see a replaced folder.
    """
    where = ("-n", NAMESPACE, f"--field-selector=spec.nodeName={node}", "-o", "json")
    listed = cluster.kubectl("get", "pods", "-lapp.kubernetes.io/component=model-manager", *where)
    (plugin,) = json.loads(listed)["items"]
    counts = {one["name"]: one["restartCount"] for one in plugin["status"]["containerStatuses"]}
    return plugin["metadata"]["uid"], counts["main"]


@pytest.mark.parametrize(
    "lost",
    [f"{_FOLDER}/csi.sock", _FOLDER, f"/var/lib/kubelet/plugins_registry/{DRIVER_NAME}-reg.sock"],
    ids=["socket", "folder", "registration"],
)
def test_the_plugin_recovers_from_a_deleted_socket_without_a_restart(
    cluster: Cluster, team: str, lost: str
) -> None:
    artifact = resolved(cluster, team, "model", "demo/model")
    cluster.apply(pod("before", artifact, "node-1", _READ))
    good = hashes(cluster, "before", team)
    restarts = plugin_restarts(cluster, "node-1")
    on_node(cluster, 1, f"rm -r {lost}")
    cluster.apply(pod("after", artifact, "node-1", _READ))
    assert hashes(cluster, "after", team) == good
    cluster.kubectl("delete", "pod", "before", "after", "-n", team, "--timeout=5m")
    assert plugin_restarts(cluster, "node-1") == restarts


def test_a_policy_for_a_misspelled_namespace_is_reported(cluster: Cluster) -> None:
    name = SIGNATURE_POLICY.name
    cluster.set_setting(name, "namespaces: [prodution]\nsigners: []")
    try:
        eventually(
            lambda: "prodution" in str(warnings(cluster, SECRET_NAME, NAMESPACE)), "an Event"
        )
        assert (
            "prodution" in cluster.get("settings.gpustack.ai", name, NAMESPACE)["status"]["message"]
        )
        assert "namespaces that do not exist: prodution" in doctor(cluster)
    finally:
        reset(cluster, name)


def test_a_prefetch_reports_the_policy_that_refuses_its_warm_up_pods(
    cluster: Cluster, team: str
) -> None:
    kind = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": team}}
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"]}
    policy = {
        "matchConstraints": {"resourceRules": [rule | {"resources": ["pods"]}]},
        "validations": [{"expression": "false", "message": "Pods need a cost centre"}],
    }
    here = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": team}}}
    binding = {"policyName": team, "validationActions": ["Deny"], "matchResources": here}
    cluster.apply(
        kind | {"kind": "ValidatingAdmissionPolicy", "spec": policy},
        kind | {"kind": "ValidatingAdmissionPolicyBinding", "spec": binding},
    )
    # No other test selects these files. A node that had them would need no warm-up Pod.
    artifact = resolved(cluster, team, "cold", "demo/model", ignorePatterns=["config.json"])

    def is_enforced():
        try:
            body = json.dumps(pod("trial", artifact))
            cluster.kubectl("create", "--dry-run=server", "-f", "-", stdin=body)
        except ProgramFailed:
            return True
        return False

    eventually(is_enforced, "the policy is enforced")
    assert prefetch(cluster, team, "warm", "cold")
    refused = until_reason(cluster, team, "warm", "Degraded", "WarmUpRefused")
    said = doctor(cluster)
    cluster.kubectl("delete", "validatingadmissionpolicy,validatingadmissionpolicybinding", team)
    assert "Pods need a cost centre" in condition(refused, "Degraded")["message"]
    assert "Pods need a cost centre" in said
    assert not refused["status"].get("downloadingNodes")
    until_reason(cluster, team, "warm", "Available", "MinReadyReached")


def test_a_node_stops_counting_when_it_loses_its_plugin_but_not_in_a_rollout(
    cluster: Cluster, team: str
) -> None:
    assert prefetch(cluster, team, "warm")
    before = until_reason(cluster, team, "warm", "Available", "MinReadyReached")
    cluster.kubectl("rollout", "restart", _PLUGINS, "-n", NAMESPACE)
    cluster.kubectl("rollout", "status", _PLUGINS, "-n", NAMESPACE, "--timeout=10m")
    after = until_reason(cluster, team, "warm", "Available", "MinReadyReached")
    assert condition(after, "Available") == condition(before, "Available")

    def select_nodes(value):
        patch = json.dumps({"spec": {"template": {"spec": {"nodeSelector": {"absent": value}}}}})
        cluster.kubectl("patch", _PLUGINS, "-n", NAMESPACE, "--type=merge", "-p", patch)

    select_nodes("true")
    try:
        found = until_reason(cluster, team, "warm", "Degraded", "NodeUnavailable")
        assert condition(found, "Available")["status"] == "False"
        eventually(lambda: ready_column(cluster) == "Unknown", "the node is not shown as ready")
    finally:
        select_nodes(None)
    until_reason(cluster, team, "warm", "Available", "MinReadyReached")


def test_the_copy_on_a_powered_off_node_makes_no_prefetch_available(
    cluster: Cluster, team: str
) -> None:
    assert prefetch(cluster, team, "old")
    until_reason(cluster, team, "old", "Available", "MinReadyReached")
    nodes.stop(cluster.config, 2)
    try:
        until_reason(cluster, team, "old", "Available", "NotEnoughNodes")
        eventually(lambda: prefetch(cluster, team, "new"), "the webhook admits a prefetch")
        found = until_reason(cluster, team, "new", "Degraded", "NodeUnavailable")
        assert condition(found, "Degraded")["message"] == "node-2: the node is not ready"
        assert not found["status"].keys() & {"readyNodes", "downloadingNodes"}
        eventually(lambda: ready_column(cluster) == "Unknown", "the node is not shown as ready")
        assert "node-2: the node is not ready" in doctor(cluster)
    finally:
        restart_node(cluster, 2)
    until_reason(cluster, team, "new", "Available", "MinReadyReached")


@pytest.mark.usefixtures("disks")
def test_a_full_disk_is_reported_with_the_size_of_the_other_data(
    cluster: Cluster, team: str
) -> None:
    on_node(cluster, 2, "fallocate -l 900M /run/disk/other")
    try:
        cluster.apply(pod("reader", resolved(cluster, team, "model", "demo/model"), "node-2"))
        other_data = "MiB of the 1.0 GiB are other data"
        eventually(lambda: other_data in str(warnings(cluster, "reader", team)), "the Pod is told")
        full = eventually(
            lambda: condition(store(cluster, 2), "CapacityLow").get("message"), "the node is full"
        )
        assert other_data in full
    finally:
        on_node(cluster, 2, "rm /run/disk/other")
        cluster.kubectl("delete", "pod", "reader", "-n", team, "--ignore-not-found")


def test_mistyped_settings_can_be_undone(cluster: Cluster, team: str) -> None:

    def artifact(kind):
        return condition(cluster.get(f"modelartifacts.{GROUP}", "model", team), kind)

    store_in_secret(cluster, SIGNATURE_POLICY.name, "namespace: [production]\nsigners: []")
    eventually(lambda: artifact("Resolved")["status"] == "False", "everything is refused")
    store_in_secret(cluster, SIGNATURE_POLICY.name, None)
    resolved(cluster, team, "model", "demo/model")

    name, program = HUGGING_FACE_ENDPOINT.name, Path(sys.executable).with_name("gpustack-delivery")
    try:
        store_in_secret(cluster, name, "http://127.0.0.1:9")
        source = {"huggingFace": {"repository": "demo/model"}}
        where = (f"modelartifacts.{GROUP}", "typo", team)
        eventually(lambda: "127.0.0.1:9" in str(store(cluster, 1)["spec"]), "the typo is in force")
        cluster.apply(own("ModelArtifact", "typo", team, {"source": source}))
        eventually(lambda: "SourceUnavailable" in str(cluster.get(*where)), "no hub is reached")
        store_in_secret(cluster, name, None)
        flags = ["doctor", "--output=json", f"--kubeconfig={cluster.config.kubeconfig}"]
        findings = json.loads(progress.run("doctor", [str(program), *flags]).stdout)
        (command,) = (c for one in findings if one["check"] == "Settings" for c in one["commands"])
        assert "127.0.0.1" not in command
        # A dry run, because the default would send the worker to the public hub.
        shown = cluster.kubectl(*shlex.split(command)[2:], "--dry-run=server", "-o", "json")
        assert json.loads(shown)["status"]["value"] == HUGGING_FACE_ENDPOINT.default
    finally:
        cluster.serve_models()
